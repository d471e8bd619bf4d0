"""Decides on which node volumes are restored, and what stays behind. Does no I/O."""

from collections.abc import Collection, Iterable, Iterator

from msgspec.structs import replace

from common.errors import Conflict
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskSpec
from manager.api.nodes import find_node
from manager.backups import coverage
from manager.local_volumes import move_plan
from manager.local_volumes.move_checks import staying_notes
from manager.local_volumes.prepared import Prepared
from manager.queries import nodes
from manager.queries.nodes import name_of, obstacle
from manager.restores.request import RestoreRequest
from manager.specs import local_volumes
from manager.specs.backup_template import template_of
from manager.specs.local_volumes import NamedVolume, Scope
from manager.specs.node_release import LOCAL_VOLUMES, VOLUME_HOMES, check_managers, check_release
from manager.store.store import View
from manager.volume_backups.backup_spec import driver_of
from manager.volume_rules import homes, records


def nodes_for(
    view: View, service: Service, request: RestoreRequest, home: str = ""
) -> tuple[Node, Node]:
    """Return the node that has the volumes of `service`, and the one that gets the restored ones.

    The first is `home`, if given, and may be down or removed. Raises Conflict and NotFound.
    """
    to, elsewhere = request.to, replace(request, to="NODE", path="").command
    found = homes.locate_all(view, service, local_volumes.slots_of(service)[0])
    tasks = [task for task in view.find(Task, service_id=service.id) if task.node_id]
    places = [each.node_id for each in found] if found else [t.node_id for t in reversed(tasks)]
    places += [records.get(view, each.volume).home for each in found if each.doubt]
    old_id, name = next(filter(None, (home, *places)), ""), service.spec.name
    if not to and not old_id:
        raise Conflict(f"the volumes of service {name} are on no node; choose one with --to NODE")
    if not to and (why := obstacle(view, old_id, TaskSpec())):
        old = name_of(move_plan.source_of(view, old_id))
        raise Conflict(
            f"the volumes of service {name} are on {old}, which {why}; correct that, or restore "
            f"them elsewhere: {elsewhere}"
        )
    new = find_node(view, to or old_id)
    check_release(new, LOCAL_VOLUMES)
    move_plan.check_node(new, is_new=True)
    if old_id not in ("", new.id):
        check_managers(view, VOLUME_HOMES, "restores on another node")
    return move_plan.source_of(view, old_id or new.id), new


def is_mounted(view: View, service: Service, volume: str, node: Node) -> bool:
    """Whether `volume` has options or a driver on `node`, or would get them from `service`."""
    if records.get(view, volume).on(node.id) is None:
        return driver_of(service, volume, node) is not None
    return records.is_mounted(view, volume, node.id)


def check_nothing_stays(
    view: View, services: Iterable[Service], restored: Collection[str], old: Node
) -> None:
    """Raise Conflict if a service that shares a restored volume needs another one on `old`."""
    for service in services:
        for found in homes.locate_all(view, service, local_volumes.slots_of(service)[0]):
            if found.node_id == old.id and found.volume not in restored:
                raise Conflict(
                    f"service {service.spec.name} also needs {found.volume}, "
                    f"which would stay on {name_of(old)}; move the volumes first: shoal volume "
                    f"move {found.volume} NODE"
                )


def mounted_notes(view: View, prepared: Prepared) -> Iterator[str]:
    """Yield a note for each volume with options. Raises Conflict if the new node would lack it."""
    old, new, services = prepared.source, prepared.destination, prepared.services
    names = {name for service in services for name in local_volumes.names_of(service)}
    mounted = sorted(name for name in names if records.is_mounted(view, name, old.id))
    staying = (NamedVolume(name, Scope.SERVICE, is_plain=False) for name in mounted)
    return staying_notes(view, staying, services, old, new)


def left_behind(view: View, prepared: Prepared) -> list[str]:
    """Return a note for each other volume on the lost node for which a service will still wait.

    Raises Conflict for one that no restore brings back.
    """
    old, new, notes = prepared.source, prepared.destination, {}
    for service in prepared.users:
        for at in homes.locate_all(view, service, local_volumes.slots_of(service)[0]):
            if at.node_id != old.id or at.volume in prepared.change.names:
                continue
            needs = f"service {service.spec.name} also needs {at.volume} from {at.hostname}"
            if coverage.is_left_out(view, at.volume) and not template_of(view, service):
                raise Conflict(
                    f"{needs}, which has no backups; to let that volume start empty, first run: "
                    f"shoal volume forget {at.volume}"
                )
            command = RestoreRequest(name=at.volume, to=nodes.to_type(view, new.id)).command
            notes[at.volume] = f"{needs}, and waits until you run: {command}"
    return [*notes.values()]
