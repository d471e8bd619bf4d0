"""Decides on which node volumes are restored, and what stays behind. Does no I/O."""

from collections.abc import Collection, Iterable, Iterator

from msgspec.structs import replace

from common.errors import Conflict
from common.model.node import Node
from common.model.remedy import command
from common.model.service import Service
from common.model.task import Task, TaskSpec
from common.model.volume import is_bind_record_name
from manager.api.nodes import find_node
from manager.backups.jobs.job_specs import volume_driver
from manager.backups.restore import recovery_groups
from manager.backups.restore.request import RestoreRequest
from manager.queries import nodes
from manager.queries.nodes import hostname_or_id, placement_blocker
from manager.specs import local_volumes
from manager.specs.local_volumes import NamedVolume, VolumeScope
from manager.store.store import View
from manager.volume_operations import move_plan
from manager.volume_operations.move_checks import uncopied_volume_warnings
from manager.volume_operations.prepared_change import PreparedChange
from manager.volume_rules import homes, records, remedies


def source_and_target_nodes(
    view: View, service: Service, request: RestoreRequest, home: str = ""
) -> tuple[Node, Node]:
    """Return the node that has the volumes of `service`, and the one that gets the restored ones.

    The first is `home`, if given, and may be down or removed. Raises Conflict and NotFound.
    """
    to, elsewhere = request.to, replace(request, to="NODE", path="").advised_command
    found = homes.locate_all(view, service, local_volumes.initial_slots(service)[0])
    tasks = [task for task in view.find(Task, service_id=service.id) if task.node_id]
    places = [each.node_id for each in found] if found else [t.node_id for t in reversed(tasks)]
    places += [records.get(view, each.volume).home for each in found if each.doubt]
    old_id, name = next(filter(None, (home, *places)), ""), service.spec.name
    if not to and not old_id:
        raise Conflict(f"the volumes of service {name} are on no node; choose one with --to NODE")
    if not to and (why := placement_blocker(view, old_id, TaskSpec())):
        old = hostname_or_id(move_plan.source_node(view, old_id))
        raise Conflict(
            f"the volumes of service {name} are on {old}, which {why}; correct that, or restore "
            f"them elsewhere: {elsewhere}"
        )
    new = find_node(view, to or old_id)
    move_plan.check_node_usable(new, is_new=True)
    return move_plan.source_node(view, old_id or new.id), new


def has_driver_or_options(view: View, service: Service, volume: str, node: Node) -> bool:
    """Whether `volume` has options or a driver on `node`, or would get them from `service`."""
    if records.get(view, volume).find_copy(node.id) is None:
        return volume_driver(service, volume, node) is not None
    return records.has_driver_or_options(view, volume, node.id)


def check_no_stranded_volumes(
    view: View, services: Iterable[Service], restored: Collection[str], old: Node
) -> None:
    """Raise Conflict if a service that shares a restored volume needs another one on `old`."""
    for service in services:
        for found in homes.locate_all(view, service, local_volumes.initial_slots(service)[0]):
            if found.node_id == old.id and found.volume not in restored:
                raise Conflict(
                    f"service {service.spec.name} also needs {found.volume}, "
                    f"which would stay on {hostname_or_id(old)}; move the volumes first: shoal "
                    "volume "
                    f"move {found.volume} NODE"
                )


def driver_volume_warnings(view: View, prepared: PreparedChange) -> Iterator[str]:
    """Yield a note for each volume with options. Raises Conflict if the new node would lack it."""
    old, new, services = prepared.source, prepared.destination, prepared.services
    names = {name for service in services for name in local_volumes.volume_record_names(service)}
    mounted = sorted(name for name in names if records.has_driver_or_options(view, name, old.id))
    staying = (NamedVolume(name, VolumeScope.SERVICE, is_plain=False) for name in mounted)
    return uncopied_volume_warnings(view, staying, services, old, new)


def disposable_volumes(view: View, services: Iterable[Service], old: Node) -> list[str]:
    """Return the volumes that need no backup, but would keep `services` on the lost node."""
    names = (name for service in services for name in _volumes_at(view, service, old))
    return [name for name in dict.fromkeys(names) if recovery_groups.is_disposable(view, name)]


def stranded_volume_warnings(
    view: View, prepared: PreparedChange, request: RestoreRequest
) -> list[str]:
    """Return a note for each other volume on the lost node for which a service will still wait."""
    old, notes = prepared.source, {}
    to = nodes.unique_name_or_id(view, prepared.destination.id)
    settled = (*prepared.change.volume_names, *prepared.given_up, *prepared.emptied)
    for service in prepared.affected_services:
        for name in _volumes_at(view, service, old):
            if name in settled:
                continue
            needs = f"service {service.spec.name} also needs {name} from {hostname_or_id(old)}"
            if remedies.can_restore(view, service, name) and not is_bind_record_name(name):
                flags = request.old_home_flags
                restore = RestoreRequest(name=name, to=to, old_home_flags=flags).advised_command
                notes[name] = f"{needs}, and waits until you run: {restore}"
            else:
                forget = command("volume", "forget", name)
                notes[name] = f"{needs}, which has no backup; to let it start empty: {forget!s}"
    return [*notes.values()]


def _volumes_at(view: View, service: Service, node: Node) -> list[str]:
    found = homes.locate_all(view, service, local_volumes.initial_slots(service)[0])
    return [at.volume for at in found if at.node_id == node.id]
