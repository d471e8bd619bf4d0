"""Decides whether services can move with their local volume, and changes their specs and tasks.

Does no I/O.

A move changes the home of the volumes (`manager/volume_rules/`). It replaces a constraint that
names the old node, and adds one only for volumes that have no home.
"""

import datetime as dt
from collections.abc import Container, Iterable

import msgspec
from msgspec.structs import replace

from common.errors import Conflict
from common.model.node import Availability, Node, NodeDescription, NodeState
from common.model.service import (
    Service,
    ServiceSpec,
    VolumeMove,
)
from common.model.task import Placement, Task
from common.model.volume import CopyState
from manager.audit.storage import current_author
from manager.control.chunked_iteration import by_age
from manager.orchestrator.reconcile_state import has_exited
from manager.queries import sidecars
from manager.queries.nodes import hostname_or_id, node_removal_commands
from manager.specs import constraint, local_volumes, revisions
from manager.specs.local_volumes import NamedVolume, VolumeScope, first_slot_mounting
from manager.specs.outdated_tasks import constraints, is_task_outdated
from manager.store.view import Tx, View
from manager.volume_operations.backup_restore_jobs import is_backup_job
from manager.volume_operations.change_types import Change
from manager.volume_rules import consumers, homes, record_updates, records, sharing
from manager.volume_rules.sharing import SharingMode

# A paused rollback is no obstacle: it has no way back, and may be failing because of the files.
_UNFINISHED = {
    "updating": "is under way; let it finish, or run: shoal service rollback {}",
    "paused": "is paused; correct its spec, or run: shoal service rollback {}",
    "rollback_started": "is being rolled back; let it finish, or run: shoal service scale {}=0",
}


class MoveGroup(msgspec.Struct, frozen=True):
    """Everything that has to move together with one volume."""

    volumes: tuple[NamedVolume, ...]  # the other volumes of the tasks that move
    services: tuple[Service, ...]
    is_of_one_slot: bool  # True: no service moves as a whole


def check_node_usable(node: Node, *, is_new: bool) -> None:
    """Raise Conflict if `node` cannot take part in the move of a volume.

    `is_new` says whether `node` is the destination, which has to accept tasks.
    """
    name = hostname_or_id(node)
    if node.status.state is not NodeState.READY:
        raise Conflict(f"node {name} is {node.status.state.value}, not ready; start it first")
    if is_new and node.spec.availability is not Availability.ACTIVE:
        raise Conflict(
            f"node {name} accepts no tasks: its availability is {node.spec.availability.value}; "
            f"run: shoal node update --availability active {name}"
        )


def services_using(view: View, volume: str, source: Node) -> list[Service]:
    """Return the services that use the local `volume` on `source`, now or with their next task.

    Jobs are left out, and keep their constraints.
    """
    named = (*view.find(Service, volume=volume), *view.find(Service, volume_template=True))
    return [
        service
        for service in sorted({one.id: one for one in named}.values(), key=by_age)
        if not service.pending_delete
        and not service.spec.mode.is_job
        and (slot := first_slot_mounting(service, volume, source)) is not None
        and (
            is_pinned_to(service.spec, source)
            or source.id in _nodes(view, service, volume, source)
            or _home_id(view, service, volume) == source.id
            or any(
                (found.volume, found.node_id) == (volume, source.id)
                for found in homes.locate_all(view, service, slot)
            )
        )
    ]


def other_affected_services(
    view: View, volume: str, node: Node, known: Container[str]
) -> list[Service]:
    """Return the services, apart from the ids `known`, whose files a swap on `node` replaces.

    They have to stop, too. Raises Conflict as `check_services_movable` does.
    """
    found = [service for service in services_using(view, volume, node) if service.id not in known]
    check_services_movable(view, found, volume, node)
    return found


def find_move_group(view: View, volume: str, source: Node) -> MoveGroup:
    """Return the services that move with `volume`, their other volumes, and so on."""
    services: dict[str, Service] = {}
    found: dict[str, NamedVolume] = {}
    names, is_of_one_slot = [volume], True
    for name in names:
        for service in services_using(view, name, source):
            services[service.id] = service
            is_whole = _moves_whole(service, (name,), source)
            is_of_one_slot &= not is_whole
            own = _companions(view, service, name, source, is_whole=is_whole)
            for other in (*own, *_volumes_of_partners(view, service, source)):
                is_elsewhere = _home_id(view, service, other.name) not in (None, source.id)
                if other.name != volume and other.name not in found and not is_elsewhere:
                    found[other.name] = other
                    names += [other.name] if is_movable(other) else []
    return MoveGroup(
        tuple(found.values()), tuple(services.values()), is_of_one_slot and bool(services)
    )


def _volumes_of_partners(view: View, service: Service, source: Node) -> list[NamedVolume]:
    """Return the volumes that would keep a sidecar or the owner of `service` on `source`."""
    return [
        volume
        for partner in sidecars.partners(view, service.spec)
        for volume in local_volumes.task_volumes(partner, 1, node=source)
        if _home_id(view, partner, volume.name) == source.id
    ]


def _home_id(view: View, service: Service, volume: str) -> str | None:
    """Return the node of a volume's stored home: "" if it was forgotten, None if there is none."""
    record, slot = records.get(view, volume), first_slot_mounting(service, volume)
    if not record.key or slot is None or volume not in sharing.pinned_volumes(view, service, slot):
        return None
    own = (
        c
        for c in record.copies_in_state(CopyState.USED)
        if consumers.consumer_name(service) in c.users
    )
    first = min(own, key=lambda copy: copy.node_id != record.home, default=None)
    return first.node_id if first is not None else None if record.home else ""


def is_movable(volume: NamedVolume) -> bool:
    """Whether tasks on another node would use a copy of `volume`."""
    return volume.is_plain and volume.scope in (VolumeScope.SERVICE, VolumeScope.SLOT)


def _companions(
    view: View, service: Service, name: str, source: Node, *, is_whole: bool
) -> list[NamedVolume]:
    """Return the volumes of those tasks of `service` that move with the volume `name`."""
    slot = first_slot_mounting(service, name, source) or 0
    own = local_volumes.task_volumes(service, slot, node=source)
    if not is_whole:  # the other slots keep the volumes that all slots on a node share
        with_homes = sharing.pinned_volumes(view, service, slot)
        own = [v for v in own if v.name in with_homes or v.scope is not VolumeScope.SERVICE]
    elif any(volume.scope is VolumeScope.SLOT for volume in own):
        # Slots that are empty now may have left volumes, too.
        there = [record.id for record in records.list_on_node(view, source.id)]
        slots = {
            *local_volumes.initial_slots(service),
            *(first_slot_mounting(service, n, source) for n in there),
        }
        for other in sorted(filter(None, slots)):
            own += local_volumes.task_volumes(service, other, node=source)
    return [
        replace(
            volume,
            is_plain=volume.is_plain
            and not records.has_driver_or_options(view, volume.name, source.id),
        )
        for volume in own
        if volume.scope is not VolumeScope.TASK
    ]


def _moves_whole(service: Service, names: Iterable[str], source: Node) -> bool:
    """Whether all tasks of `service` move with these volumes, and not only those of one slot."""
    return is_pinned_to(service.spec, source) or any(
        scope is not VolumeScope.SLOT for scope in _scopes(service, names, source)
    )


def _scopes(service: Service, names: Iterable[str], source: Node) -> list[VolumeScope]:
    slots = ((name, first_slot_mounting(service, name, source)) for name in names)
    return [
        volume.scope
        for name, slot in slots
        if slot is not None
        for volume in local_volumes.task_volumes(service, slot, node=source)
        if volume.name == name
    ]


def check_services_movable(
    view: View, services: Iterable[Service], volume: str, source: Node
) -> None:
    """Raise Conflict, with the remedy, if a service or a running job prevents the move."""
    name = hostname_or_id(source)
    for service in services:
        own = service.spec.name
        state = service.update_status.state if service.update_status is not None else ""
        nodes = _nodes(view, service, volume, source)
        if service.spec.mode.global_ is not None:
            raise Conflict(
                f"service {own} is global: it runs on every node, with a volume {volume} on each. "
                f"Its volume on {name} cannot go elsewhere"
            )
        if service.volume_move is not None:
            busy = service.volume_move.volume_names[0]
            raise Conflict(
                f"volume {busy} of service {own} is being moved or restored; "
                f"{unfinished_move_hint(view, service.volume_move)}"
            )
        # An update whose task waits for its home can only finish after the move.
        if state in _UNFINISHED and nodes:
            raise Conflict(f"the update of service {own} {_UNFINISHED[state].format(own)}")
        if nodes - {source.id}:
            raise Conflict(
                f"service {own} also has tasks on other nodes, each node with its own volume "
                f"{volume}, and a constraint is for all tasks. Keep them on {name} first: shoal "
                f"service update --constraint-add node.hostname=={name} {own}"
            )
    for job in (*view.find(Service, mode="replicated-job"), *view.find(Service, mode="global-job")):
        if is_backup_job(job):  # it is stopped instead
            continue
        if source.id in _nodes(view, job, volume, source):
            raise Conflict(
                f"job {job.spec.name} runs with volume {volume} on {name}; wait until it ends"
            )


def unfinished_move_hint(view: View, move: VolumeMove) -> str:
    """Return the remedy for a command that is refused until `move` has ended."""
    node = view.get(Node, move.destination if move.blocks_tasks else move.source)
    if node is None or node.status.state is not NodeState.DOWN:
        return f"wait until that is done: shoal volume wait {move.volume_names[0]}"
    return (
        f"that waits for {hostname_or_id(node)}, which is down. Start it; or, if it is gone for "
        "good: "
        f"{node_removal_commands(node)}"
    )


def check_name_not_per_node(services: Iterable[Service], volume: str, source: Node) -> None:
    """Raise Conflict if a service would look for `volume` under another name on another node."""
    for service in services:
        if VolumeScope.NODE in _scopes(service, (volume,), source):
            raise Conflict(
                f"service {service.spec.name} names volume {volume} after its node, so it would "
                "not use it on another one; give the volume a name without {{.Node}}"
            )


def check_constraints(service: Service, source: Node, destination: Node) -> None:
    """Raise Conflict if `service` may not run on `destination` after its move from `source`."""
    spec = _bound(service.spec, source, destination, add=False)
    for text in constraints(spec.task_template):
        if not constraint.are_satisfied((text,), destination):
            raise Conflict(
                f"service {spec.name} may not run on {hostname_or_id(destination)}: its "
                f"constraint {text} "
                "is not met there; change the constraint, or the node's labels"
            )


def spec_after_move(
    view: View, service: Service, move: Change, source: Node, destination: Node
) -> ServiceSpec:
    """Return the spec with which `service` runs on `destination` after `move`.

    This also serves for earlier specs. They are changed only if their tasks could have used a
    volume on `source`, but even if another constraint does not hold on `destination`. After a
    rollback, the tasks would then wait.
    """
    spec = service.spec
    slots = {name: first_slot_mounting(service, name, source) for name in move.volume_names}
    used = {name: slot for name, slot in slots.items() if slot is not None}
    could_run = is_pinned_to(spec, source) or constraint.are_satisfied(
        constraints(spec.task_template), source
    )
    if not used or not could_run or source.id == destination.id:
        return spec
    has_home = any(
        sharing.sharing_mode(view, service, records.get(view, name)) is SharingMode.ONE
        for name in used
    )
    return _bound(spec, source, destination, add=not has_home)


def repin_services(tx: Tx, services: Iterable[Service], move: Change, now: dt.datetime) -> None:
    """Make the new node the home of the volumes, and correct the constraints of `services`."""
    source, destination = source_node(tx, move.source), tx.get(Node, move.destination)
    if destination is None:
        return
    for name in move.volume_names:
        record_updates.relocate(tx, name, destination, key=move.id, source=move.source, is_new=True)
    for service in services:
        _respecify(tx, service, move, source, destination, now)


def _respecify(
    tx: Tx, service: Service, move: Change, source: Node, destination: Node, now: dt.datetime
) -> None:
    def follow(spec: ServiceSpec) -> ServiceSpec:
        return spec_after_move(tx, replace(service, spec=spec), move, source, destination)

    changed, spec = service, follow(service.spec)
    if spec != service.spec:
        cause = f"{move.noun} of volume {move.volume_names[0]}"
        changed = revisions.with_new_revision(service, spec, cause, now, current_author())
        # Remove tasks with the old spec; the orchestrator creates new ones
        for task in _waiting(tx, service):
            tx.delete(Task, task.id)
        _keep_results(tx, service, spec.task_template.placement)
    # After a rollback, the tasks must not look for their files on the old node
    changed = revisions.map_previous_specs(changed, follow)
    before = follow(service.previous_spec) if service.previous_spec is not None else None
    tx.put(replace(changed, previous_spec=before))


def _keep_results(tx: Tx, service: Service, placement: Placement | None) -> None:
    """Keep ended tasks up to date. Otherwise, an update would repeat a migration, for example."""
    for task in tx.find(Task, service_id=service.id):
        node = source_node(tx, task.node_id)
        if has_exited(task) and not is_task_outdated(service, task, node):
            tx.put(replace(task, spec=replace(task.spec, placement=placement)))


def source_node(view: View, node_id: str) -> Node:
    """Return the node with this id. If it was removed, return what the records still know of it."""
    if (node := view.get(Node, node_id)) is not None:
        return node
    names = (
        copy.hostname
        for one in records.list_on_node(view, node_id)
        if (copy := one.find_copy(node_id))
    )
    return Node(id=node_id, description=NodeDescription(hostname=next(names, "")))


def _nodes(view: View, service: Service, volume: str, source: Node) -> set[str]:
    """Return the ids of the nodes on which tasks of `service` have a volume of this name now."""
    return {
        task.node_id
        for task in view.find(Task, service_id=service.id)
        if may_still_write(view, task)
        and any(
            found.name == volume
            for found in local_volumes.task_volumes(service, task.slot, task.spec, source)
        )
    }


def may_still_write(view: View, task: Task) -> bool:
    """Whether `task` may still write on a node that is not down."""
    node = view.get(Node, task.node_id) if task.status.state.on_node else None
    return node is not None and node.status.state is not NodeState.DOWN


def _waiting(view: View, service: Service) -> list[Task]:
    tasks = view.find(Task, service_id=service.id)
    return [t for t in tasks if t.desired_state.to_run and not t.status.state.has_node]


def _bound(spec: ServiceSpec, source: Node, destination: Node, *, add: bool) -> ServiceSpec:
    """Replace `source` by `destination` in the constraints. With `add`, one has to name it."""
    texts = tuple(_moved(text, source, destination) for text in constraints(spec.task_template))
    if add and not any(_pin(text, destination) for text in texts):
        texts = (*texts, f"node.id=={destination.id}")
    if texts == constraints(spec.task_template):
        return spec
    placement = replace(spec.task_template.placement or Placement(), constraints=texts)
    return replace(spec, task_template=replace(spec.task_template, placement=placement))


def is_pinned_to(spec: ServiceSpec, node: Node) -> bool:
    """Whether a placement constraint in `spec` binds the tasks to `node`."""
    return any(_pin(text, node) for text in constraints(spec.task_template))


def _pin(text: str, node: Node) -> str:
    """Return the field by which the constraint `text` binds tasks to `node`.

    This is "node.id" or "node.hostname", or "" if the constraint does not bind them.
    """
    key, sign, value = (part.strip().lower() for part in text.partition("=="))
    own = {"node.id": node.id, "node.hostname": node.description.hostname}.get(key, "")
    return key if sign and own and own.lower() == value else ""


def _moved(text: str, source: Node, destination: Node) -> str:
    key = _pin(text, source)
    if not key:
        return text
    value = destination.id if key == "node.id" else destination.description.hostname
    return f"{key}=={value}" if value else f"node.id=={destination.id}"
