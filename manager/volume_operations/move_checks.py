"""Checks whether volumes can move to a node and their services run there, before anything stops."""

import contextlib
import datetime as dt
from collections.abc import Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from common.errors import Conflict, NotFound, ShoalError, Unavailable
from common.model.extension_labels import STACK
from common.model.node import Node
from common.model.service import Service
from common.model.volume import ClusterVolume, is_bind_record_name
from common.protocol.local_volumes import LocalVolume
from common.reason_codes import DEPENDENCIES, NO_SUITABLE_NODE, Reason
from manager.dry_run.planner import Planner, SlotChange
from manager.queries import sidecars
from manager.queries.nodes import hostname_or_id, unique_name_or_id, unmet_constraints
from manager.specs import defaults
from manager.specs.local_volumes import (
    HOME,
    NamedVolume,
    VolumeScope,
    bind_record_names,
    data_bind_mounts,
    task_volumes,
    volume_mounts,
)
from manager.store.view import Tx, View
from manager.volume_operations import change_state, move_plan
from manager.volume_operations.change_types import Change, Move
from manager.volume_rules import colocation, consumers, homes, record_updates, records, sharing

PlannedChange = tuple[Sequence[Service], Change, Node]  # the node is the destination


async def check_placement(
    planner: Planner,
    services: Sequence[Service],
    change: Change,
    old: Node,
    new: Node,
    now: dt.datetime,
    emptied: Mapping[str, bool] | None = None,
) -> None:
    """Raise Conflict if the scheduler would not place `services` on the new node.

    For `emptied`, see `PreparedChange`.
    """
    for service in services:
        move_plan.check_constraints(service, old, new)
    await check_placements(planner, [(services, change, new)], old, now, emptied)


async def check_placements(
    planner: Planner,
    checked: Sequence[PlannedChange],
    old: Node,
    now: dt.datetime,
    emptied: Mapping[str, bool] | None = None,
    earlier: Sequence[PlannedChange] = (),
) -> None:
    """Do the dry run of `check_placement` for several changes together.

    The changes in `earlier` need their room, too. If the dry run takes too long, a single change
    passes, and several raise Unavailable, so that the caller tries fewer.
    """
    changes = [*earlier, *checked]

    def write(tx: Tx) -> None:
        for users, each, node in checked:
            if isinstance(each, Move):
                check_partners(tx, users, node)
        for users, each, _ in changes:
            calm = [replace(service, update_status=None) for service in users]
            for service in calm:
                change_state.stop_tasks(tx, service, each)
            record_updates.start_empty(tx, emptied or {}, old.id)
            move_plan.repin_services(tx, calm, each, now)

    # If the room is not enough for all that go there, the scheduler may leave out any of them.
    ids = {node.id for _, _, node in checked}
    arriving: dict[str, list[tuple[Change, Node]]] = {}
    for users, each, node in changes:
        for service in users if node.id in ids else ():
            arriving.setdefault(service.spec.name, []).append((each, node))
    services = {service.spec.name: service for users, _, _ in changes for service in users}
    has_services = any(users for users, _, _ in checked)
    skipped = (Unavailable,) if len(checked) == 1 else ()
    with contextlib.suppress(*skipped):
        steps = (await planner.plan(write)).steps if has_services else ()
        placed = [step for step in steps if step.to_node]
        for step in steps:
            if step.service not in arriving:
                continue
            change, new = arriving[step.service][-1]
            if _is_surplus(services[step.service], step, change, placed):
                continue
            if step.reason_code in NO_SUITABLE_NODE:
                # matches text: only to shorten it, as the volumes are not there yet
                reason = (
                    step.reason.rpartition(f"; {hostname_or_id(new)} has its")[0] or step.reason
                )
                raise Conflict(
                    f"service {step.service} cannot run on {hostname_or_id(new)}: {reason}"
                )
            # A restore goes ahead, because the dependency may be the next one to be restored.
            is_stopped = step.action == "wait" and step.from_node and isinstance(change, Move)
            if is_stopped and step.reason_code in (*DEPENDENCIES, Reason.SECOND_WRITER):
                raise Conflict(
                    f"service {step.service} would not start again: a new task {step.reason}. "
                    f"Correct that first, or stop it: shoal service scale {step.service}=0"
                )
            hostnames = [hostname_or_id(node) for _, node in arriving[step.service]]
            if step.leaves_volumes and step.to_node not in hostnames:
                raise Conflict(
                    f"service {step.service} cannot run on {hostname_or_id(new)}: the node lacks "
                    "something that its tasks need, such as resources or a port"
                )


def _is_surplus(
    service: Service, step: SlotChange, change: Change, placed: Iterable[SlotChange]
) -> bool:
    """Whether a pending replica exceeds the maximum per node, wherever its volumes are."""
    limit = defaults.replicas_per_node(service.spec)
    if step.from_node or step.to_node or not limit:
        return False

    def changed_volumes(slot: int) -> set[str]:
        return {volume.name for volume in task_volumes(service, slot)} & {*change.volume_names}

    own = changed_volumes(step.slot)
    slots = (one.slot for one in placed if one.service == step.service)
    return sum(bool(own & changed_volumes(slot)) for slot in slots) >= limit


def check_partners(view: View, services: Sequence[Service], new: Node) -> None:
    """Raise Conflict if a sidecar or the owner of one of `services` could not follow to `new`."""
    moving = {service.id for service in services}
    for service in services:
        for partner in sidecars.partners(view, service.spec):
            needs = unmet_constraints(new, partner.spec.task_template)
            rights = colocation.required_rights(partner.spec) - {*new.description.service_rights}
            needs += [f"{right} in service_rights" for right in sorted(rights)]
            needs += [
                f"its files in {at.volume.partition(':')[2]} on {at.hostname}"
                for at in homes.locate_all(view, partner, 1)
                if is_bind_record_name(at.volume) and at.node_id not in ("", new.id)
                if sharing.service_policy(view, partner) == HOME
            ]
            if needs and partner.id not in moving:
                raise Conflict(
                    f"service {service.spec.name} cannot run on {hostname_or_id(new)}: it shares "
                    f"its network with {partner.spec.name}, which needs {needs[0]}; change that "
                    "first, or choose another node"
                )


def check_copyable(volume: LocalVolume, asked: str, node: Node) -> None:
    """Raise Conflict if `volume` cannot be copied. It may be one that has to move with `asked`."""
    name = volume.name if volume.name == asked else f"{volume.name}, which has to go with {asked},"
    if volume.obstacle:
        raise Conflict(f"volume {name} cannot be moved: {volume.obstacle}; copy it by hand")
    if volume.containers:
        raise Conflict(
            f"container {volume.containers[0]} on {hostname_or_id(node)} has volume "
            f"{volume.name} too, "
            "and does not move with it; remove the container first"
        )


def check_source_unambiguous(view: View, volume: str, node: Node) -> None:
    """Raise Conflict if a move from `node` would also choose among files, without saying so."""
    record = records.get(view, volume)
    copy, home = record.find_copy(node.id), record.find_copy(record.home)
    if record.is_outdated:
        why = "has newer files than the cluster's backup knew"
    elif copy is not None and copy.is_lost:
        why = f"has lost its files on {hostname_or_id(node)}"
    elif copy and home and copy != home and not set(copy.users).isdisjoint(home.users):
        why = f"has its home on {home.hostname}, with other files"
    else:
        return
    if copy is None or copy.is_missing:
        raise Conflict(f"volume {volume} {why}; see: shoal why")
    raise Conflict(
        f"volume {volume} {why}; see: shoal why. To go on with the files on "
        f"{hostname_or_id(node)}, first "
        f"run: shoal volume set-home {volume} {unique_name_or_id(view, node.id)}"
    )


def uncopied_volume_warnings(
    view: View, volumes: Iterable[NamedVolume], services: Sequence[Service], old: Node, new: Node
) -> Iterator[str]:
    """Yield a note for each volume that is not copied. Raises Conflict if `new` would lack it."""
    with_options = {
        mount.source
        for service in services
        for mount in volume_mounts(service.spec.task_template)
        if mount.volume_options is not None and mount.volume_options.driver_config is not None
    }
    for volume in volumes:
        if volume.is_plain:
            yield f"volume {volume.name} is named after {hostname_or_id(old)}, and stays there"
        elif volume.name in with_options or records.has_driver_or_options(
            view, volume.name, new.id
        ):
            yield (
                f"volume {volume.name} is not copied: {hostname_or_id(new)} mounts it by its "
                "options"
            )
        else:
            raise Conflict(
                f"the services also need volume {volume.name}, which has options or a driver; "
                f"create it on {hostname_or_id(new)} first, as it is on {hostname_or_id(old)}"
            )


def bind_mount_warnings(services: Iterable[Service], old: Node, new: Node) -> Iterator[str]:
    """Yield a note for each bind mount whose files the services leave behind."""
    for service in services if old.id != new.id else ():
        for path in bind_record_names(service):
            yield (
                f"{service.spec.name} starts without the files of {path.partition(':')[2]}, which "
                f"stay on {hostname_or_id(old)}: bind mounts are not copied"
            )
        for mount in data_bind_mounts(service.spec.task_template, read_only=True):
            yield (
                f"{service.spec.name} needs {mount.source} on {hostname_or_id(new)}, too: bind "
                "mounts "
                "are not copied"
            )


def job_warnings(view: View, change: Change, new: Node) -> Iterator[str]:
    """Yield a note for each constraint or volume that keeps a job away from its moved files."""
    names = change.volume_names if change.source != new.id else ()
    found = (one for name in names for one in consumers.services_mounting(view, name))
    for job in {one.id: one for one in found if one.spec.mode.is_job}.values():
        there = [at.volume for at in homes.locate_all(view, job, 1) if at.node_id == change.source]
        if set(there).isdisjoint(names):
            continue
        own = job.spec.name
        for text in unmet_constraints(new, job.spec.task_template):
            yield f"job {own} cannot follow to {hostname_or_id(new)}: change its constraint {text}"
        for name in (name for name in there if name not in names):
            yield (
                f"job {own} also needs volume {name}, which stays; before its next run: "
                f"shoal volume move {name} {unique_name_or_id(view, new.id)}"
            )


def shared_volume_warnings(
    services: Iterable[Service], change: Change, old: Node, new: Node
) -> Iterator[str]:
    """Yield a note for each volume that a moving replica has shared with those that stay."""
    for service in services if change.is_of_one_slot else ():
        for volume in task_volumes(service, 1, node=old):
            if (
                volume.is_plain
                and volume.scope is VolumeScope.SERVICE
                and volume.name not in change.volume_names
            ):
                yield (
                    f"volume {volume.name} stays on {hostname_or_id(old)} for the other "
                    "replicas of "
                    f"{service.spec.name}; on {hostname_or_id(new)}, this one does not have "
                    "those files"
                )


def volume_lookup_error(
    view: View, volume: str, found: list[Node], failed: list[str]
) -> ShoalError:
    """Return the error for a volume that cannot be moved.

    No node has it, several nodes have it, or only the destination of the move has it. `found`: the
    nodes that have it. `failed`: the nodes on which the search failed, with the errors.
    """
    names = " and ".join(map(hostname_or_id, found))
    if len(found) == 1:
        return Conflict(f"volume {volume} is on {names} already")
    if len(found) > 1:
        return Conflict(f"volume {volume} is on {names}; choose one with --from NODE")
    if view.find(ClusterVolume, name=volume.lower()):
        return Conflict(
            f"{volume} is a cluster volume: its plugin attaches it to each node that needs it"
        )
    unknown = f"; these nodes could not be searched: {'; '.join(failed)}" if failed else ""
    return NotFound(f"no ready node has a local volume {volume}{unknown}")


def constraint_warnings(services: Iterable[Service], old: Node, new: Node) -> Iterator[str]:
    """Yield a note for each service of a stack with a constraint that names `old`.

    An earlier move may have written that constraint, so the compose file need not have it.
    """
    for service in services:
        stack = service.spec.labels.get(STACK, "")
        if stack and old.id != new.id and move_plan.is_pinned_to(service.spec, old):
            yield (
                f"if the compose file of stack {stack} keeps {service.spec.name} on "
                f"{hostname_or_id(old)}, remove that constraint, or name {hostname_or_id(new)} "
                "in it"
            )
