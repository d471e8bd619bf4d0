"""Places a task where its files are: at the home of its volumes, or on its slot's last node."""

import datetime as dt
from collections.abc import Iterable, Iterator

from common.model.extension_labels import VOLUMES
from common.model.node import Node, NodeState
from common.model.service import Service
from common.model.task import Task, TaskSpec, TaskState
from common.model.volume import CopyState, VolumeRecord, is_bind_record_name
from common.reason_codes import NO_CAUSE, Cause, Reason
from manager.queries import group_majority
from manager.queries.nodes import (
    constraints_allow,
    hostname_or_id,
    is_placed,
    placement_blocker,
    was_ever_placed,
)
from manager.scheduler.nodeinfo import NodeInfo, service_version_key
from manager.scheduler.nodeset import NodeSet, is_ready
from manager.scheduler.placement import is_replacement_unplaceable, place_tasks, room_for_task
from manager.scheduler.stack_rules import StackRules
from manager.specs import local_volumes, update_order
from manager.specs.local_volumes import ANYWHERE, HOME, VolumeScope
from manager.store.view import Tx, View
from manager.volume_rules import (
    colocation,
    consumers,
    homes,
    record_updates,
    records,
    sharing,
    stack_boundaries,
    unwritten_volumes,
)
from manager.volume_rules.homes import VolumeLocation
from manager.volume_rules.nodes_with_copies import is_moved_by_constraints


def choose_node_with_data(
    tx: Tx, nodes: NodeSet, stacks: StackRules, service: Service, task: Task, now: dt.datetime
) -> tuple[str, Cause] | None:
    """Return the id of a node for `task`, or "" and the reason why the task has to wait.

    The homes of its volumes are written in `tx`. Return None if nothing ties the task to a node.
    """
    if cause := _waits_for_move(tx, service, task) or _waits_anywhere(tx, service, task):
        return "", cause
    before = homes.locate_all(tx, service, task.slot, task.spec)
    found = [at for at in before if not _is_dispensable(tx, service, task, at, before)]
    tracked = sharing.volume_records_for_slot(tx, service, task.slot, task.spec)
    writers = homes.writer_conflicts(tx, service, task)
    # Tasks that any node will do for are placed later and together, so twins would miss each other.
    if not (found or tracked or writers or homes.has_duplicate_service(tx, service, task)):
        if (result := _place_with_own_files(tx, nodes, stacks, service, task, now)) is not None:
            return result
        last = _last_node(tx, nodes, task, now)
        return _place_as_before(tx, nodes, service, task, last, now)
    cause, node_id = _waits_for_home(tx, found, task.spec), ""
    twins = {id: _waits_for_writer(*writer) for id, writer in writers.items()}
    if not cause and (at := next((f.node_id for f in found if f.node_id in twins), "")):
        return "", twins[at]
    if not cause and not (_is_rebalanced(tx, task) and sharing.service_policy(tx, service) != HOME):
        unfit = _unfit(tx, service, task, found, [record for record, _ in tracked]) | twins
        node_id, cause = _place_at_home(tx, nodes, stacks, service, task, found, unfit, now)
    if not node_id and _may_leave(tx, nodes, service, task, found, cause):
        node_id, cause = _place_elsewhere(tx, nodes, task, found, twins, now)
    if (node := tx.get(Node, node_id)) is not None:
        record_updates.record_placement(tx, service, task, node, before)
    return node_id, cause


def volume_writer_conflict(view: View, task: Task, node_id: str) -> Cause:
    """Return why `task` has to wait, if its volume on this node has a writer or is on its way."""
    service = view.get(Service, task.service_id)
    if service is None or not local_volumes.has_local_data(task.spec):
        return NO_CAUSE
    if cause := _waits_anywhere(view, service, task):
        return cause
    if cause := _waits_for_arrival(view, service, task, node_id):
        return cause
    writer = homes.writer_conflicts(view, service, task).get(node_id)
    return _waits_for_writer(*writer) if writer is not None else NO_CAUSE


def _is_dispensable(
    view: View, service: Service, task: Task, at: VolumeLocation, found: list[VolumeLocation]
) -> bool:
    """Whether `task` would wait for the volume of `at`, although that has no data."""
    unwritten = local_volumes.unwritten_names(service)
    if at.volume not in unwritten or sharing.service_policy(view, service) != HOME:
        return False
    if not at.node_id or not unwritten_volumes.is_unwritten(view, at.volume):
        return False
    node = view.get(Node, at.node_id)
    if node is None or node.status.state is NodeState.DOWN:
        return True
    if node.status.state is not NodeState.READY:
        return False  # the leader is new
    if unwritten_volumes.is_being_closed(view, service, at.volume):
        return False
    others = {other.node_id for other in found if other.volume not in unwritten}
    return bool(placement_blocker(view, node.id, task.spec) or others - {"", node.id})


def _unfit(
    view: View,
    service: Service,
    task: Task,
    found: list[VolumeLocation],
    tracked: list[VolumeRecord],
) -> dict[str, Cause]:
    """Return node id -> why `task` must not run there."""
    # A node with files that the user has given up would not let the task start empty.
    unfit = {
        copy.node_id: Cause(
            text=f"{copy.hostname} would not start it with a new, empty {location.volume}"
        )
        for location in found
        if not location.node_id
        for copy in location.copies
    }
    if not any(location.node_id for location in found):
        unfit |= _kept_for_members(view, service)
    for record in tracked if not found and sharing.service_policy(view, service) == HOME else ():
        if (home := record.find_copy(record.home)) is not None and home.is_lost:
            text = f"volume {record.id} is gone from {home.hostname}"
            unfit[home.node_id] = Cause(text=text, subject=record.id)
    first = view.find(Task, slot=(service.id, 1)) if task.slot > 1 and not found else ()
    if any(t.desired_state.to_run and not t.node_id for t in first):
        for record in tracked if sharing.colocation_blocker(view, service, ()) else ():
            unfit[record.home] = Cause(text=f"slot 1 needs the home of volume {record.id}")
    # Slot 1 would take a copy on its last node for its own, though the user has chosen another.
    before = next(filter(was_ever_placed, reversed(first)), None)
    for record in tracked:
        own = [
            c.node_id
            for c in records.copies_in_use(view, record)
            if consumers.consumer_name(service) in c.users
        ]
        if before is not None and own and before.node_id not in own:
            text = f"slot 1 has to start at the home of volume {record.id} first"
            unfit[before.node_id] = Cause(text=text, subject=record.id)
    return unfit


def _kept_for_members(view: View, service: Service) -> dict[str, Cause]:
    """Return the nodes that are reserved for unscheduled replicas whose volumes are there.

    This applies to `shoal.replicated`. A replica with an empty volume could otherwise take the only
    node on which one with data can run.
    """
    group = group_majority.find_group(view, service)
    kept = {}
    for member in group.members if group is not None else ():
        if any(map(is_placed, view.find(Task, slot=(member.service.id, member.slot)))):
            continue
        for at in homes.locate_all(view, member.service, member.slot):
            if at.node_id:
                kept[at.node_id] = Cause(text=f"{member.name} has to start on {at.hostname} first")
    return kept


def _place_at_home(
    view: View,
    nodes: NodeSet,
    stacks: StackRules,
    service: Service,
    task: Task,
    found: list[VolumeLocation],
    unfit: dict[str, Cause],
    now: dt.datetime,
) -> tuple[str, Cause]:
    known = [location for location in found if location.node_id]
    preferences: list[list[NodeInfo]] = []
    if not known:
        last = [info for info in _last_node(view, nodes, task, now) if info.id not in unfit]
        if (result := _place_as_before(view, nodes, service, task, last, now)) is not None:
            return result
        preferences += _with_sharers(view, nodes, stacks, service) if found else ()
        preferences += _with_files_of_replicas(view, nodes, service, task)
    for preferred in preferences:
        among = [info for info in preferred if info.id not in unfit]
        if among and (placed := _place(view, nodes, task, now, among)[0]):
            return placed[task.id], NO_CAUSE
    allowed = None
    if known or unfit:
        infos = _infos(nodes, {known[0].node_id}) if known else nodes.all()
        allowed = [info for info in infos if info.id not in unfit]
    placed, cause = _place(view, nodes, task, now, allowed)
    if placed:
        return placed[task.id], NO_CAUSE
    if known:
        text = f"{known[0].hostname} has its {homes.format_volume_names(known)}"
        cause = _add_note(cause, [Cause(text=text)])
    return "", _add_note(cause, unfit.values())


def _may_leave(
    view: View,
    nodes: NodeSet,
    service: Service,
    task: Task,
    found: list[VolumeLocation],
    cause: Cause,
) -> bool:
    """Whether `task` may run away from its home, which cannot take it now for `cause`."""
    ids = {location.node_id for location in found if location.node_id}
    are_paths = all(is_bind_record_name(at.volume) for at in found if at.node_id or at.doubt)
    if are_paths and any(is_moved_by_constraints(view, id, task) for id in ids):
        return True
    if sharing.service_policy(view, service) == HOME:
        return False
    for at in (at for at in found if at.doubt):  # it would choose for the others, too
        if any(
            sharing.service_policy(view, one) == HOME
            for one in consumers.services_mounting(view, at.volume)
        ):
            return False
    at_home = [node for id in ids if (node := view.get(Node, id)) is not None]
    if any(node.status.state is NodeState.UNKNOWN for node in at_home):
        return False  # the leader is new
    if len(ids) != 1 or _is_rebalanced(view, task) or placement_blocker(view, min(ids), task.spec):
        return True
    if _has_replica_at(view, service, task, ids):
        return False  # their files would be split
    # `cause` comes from `nodes`, which may lag behind `view`. The unread event brings a retry.
    if not any(info.node is not None and is_ready(info.node) for info in _infos(nodes, ids)):
        return False
    if cause.reason is Reason.NODES_FULL:
        return False  # an estimate is no reason to start without the files
    if cause.reason is Reason.NODES_UNFIT or is_replacement_unplaceable(view, nodes, task):
        return True
    if local_volumes.has_only_image_volumes(service):
        return False  # an update rather makes room than leaves the files behind
    # What the home lacks may be held by the task before this one, which stops first.
    before = view.find(Task, slot=(service.id, task.slot))
    starts_first = update_order.is_start_first(service)
    return not any(
        other.node_id in ids
        and (other.status.state.on_node or nodes.has_task(other.id))
        and not (starts_first and other.desired_state.to_run)
        for other in before
    )


def _has_replica_at(view: View, service: Service, task: Task, ids: set[str]) -> bool:
    """Whether another slot runs on one of these nodes with a volume that `task` has to share."""
    own = set(sharing.pinned_volumes(view, service, task.slot, task.spec))
    return task.slot > 1 and any(
        not own.isdisjoint(sharing.pinned_volumes(view, service, other.slot, other.spec))
        for other in view.find(Task, service_id=service.id)
        if other.slot != task.slot and other.node_id in ids and is_placed(other)
    )


def _place_elsewhere(
    view: View,
    nodes: NodeSet,
    task: Task,
    found: list[VolumeLocation],
    unfit: dict[str, Cause],
    now: dt.datetime,
) -> tuple[str, Cause]:
    """Choose any node, but rather one with an earlier copy of the files than one without."""
    wanted = [records.get(view, at.volume) for at in found if at.node_id or at.doubt]
    copies = {copy.node_id for record in wanted for copy in records.existing_copies(record)}
    copies = set() if _is_rebalanced(view, task) else copies
    for among in (_last_node(view, nodes, task, now), _infos(nodes, copies), nodes.all()):
        placed, cause = _place(view, nodes, task, now, [i for i in among if i.id not in unfit])
        if placed:
            return placed[task.id], NO_CAUSE
    cause = _add_note(cause, unfit.values())
    homes_ = [
        at
        for at in found
        if not is_bind_record_name(at.volume) or constraints_allow(view, at.node_id, task.spec)
    ]
    return "", _waits_for_home(view, homes_, task.spec) or cause


def _place(
    view: View, nodes: NodeSet, task: Task, now: dt.datetime, among: list[NodeInfo] | None
) -> tuple[dict[str, str], Cause]:
    return place_tasks(nodes, [task], now, among=among, room=room_for_task(view, nodes, task))


def _before(view: View, task: Task) -> Task | None:
    """Return the task whose place `task` takes."""
    earlier = reversed(view.find(Task, slot=(task.service_id, task.slot)))
    placed = filter(was_ever_placed, earlier)
    if task.resumes:  # the attempts of an update are younger, and may have been elsewhere
        return max(placed, key=lambda old: (old.was_stopped, old.spec == task.spec), default=None)
    return next(placed, None)


def _is_rebalanced(view: View, task: Task) -> bool:
    return (last := _before(view, task)) is not None and last.leaving


def _last_node(view: View, nodes: NodeSet, task: Task, now: dt.datetime) -> list[NodeInfo]:
    """Return the node of the task before `task`, unless that should move or keeps failing."""
    last = _before(view, task)
    found = _infos(nodes, {last.node_id}) if last is not None and not last.leaving else []
    return [info for info in found if not info.recent_failure_count(service_version_key(task), now)]


def _place_with_own_files(
    view: View, nodes: NodeSet, stacks: StackRules, service: Service, task: Task, now: dt.datetime
) -> tuple[str, Cause] | None:
    """Place a restarted stateful task on its node, or let it wait. Return None if it may leave."""
    if not stacks.stays_with_files(service.spec) or _is_rebalanced(view, task):
        return None
    last = stacks.restarted_task(view, task)
    if last is None or sharing.service_policy(view, service) != HOME:
        return None
    node = view.get(Node, last.node_id)
    if node is None or not constraints_allow(view, node.id, task.spec):
        return None
    name = hostname_or_id(node)
    way_out = f"to start without them, give the service the label {VOLUMES}={ANYWHERE}"
    if why := placement_blocker(view, node.id, task.spec):
        text = f"waits for {name}, which {why} and has the files of its last task; {way_out}"
        return "", Cause(Reason.VOLUME_HOME, text)
    placed, cause = _place(view, nodes, task, now, _infos(nodes, {node.id}))
    if placed:
        return placed[task.id], NO_CAUSE
    return "", _add_note(cause, [Cause(text=f"{name} has the files of its last task")])


def _place_as_before(
    view: View, nodes: NodeSet, service: Service, task: Task, last: list[NodeInfo], now: dt.datetime
) -> tuple[str, Cause] | None:
    """Place `task` on its `last` node, or let it wait for that. Return None if it may leave."""
    if not last or (before := _before(view, task)) is None:
        return None
    placed, cause = _place(view, nodes, task, now, last)
    if placed:
        return placed[task.id], NO_CAUSE
    if cause.reason is Reason.NODES_FULL and _has_files(view, service, before):
        return "", cause  # an estimate is no reason to start without the files
    is_there = before.status.state.on_node or nodes.has_task(before.id)
    if not is_there or placement_blocker(view, before.node_id, task.spec):
        return None
    if not (task.resumes or _has_files(view, service, before)):
        return None
    # A spare node has no files, and waiting costs little while the task before this one serves.
    if before.desired_state.to_run and sharing.service_policy(view, service) == HOME:
        return "", cause
    if cause.reason is Reason.NODES_UNFIT or is_replacement_unplaceable(view, nodes, task):
        return None
    # What the node lacks may be held by the task before this one.
    stops_first = task.desired_state is TaskState.READY or not before.desired_state.to_run
    return ("", cause) if stops_first else None


def _has_files(view: View, service: Service, task: Task) -> bool:
    """Whether `task` writes files on its node that the next task there would find."""
    return bool(local_volumes.bind_record_names(service, task.spec)) or any(
        consumers.writable_mounts(service, volume.name, task.slot, task.spec)
        for volume in local_volumes.task_volumes(service, task.slot, task.spec)
        if volume.is_plain and volume.scope is not VolumeScope.TASK
        if not records.has_driver_or_options(view, volume.name, task.node_id)
    )


def _with_sharers(
    view: View, nodes: NodeSet, stacks: StackRules, service: Service
) -> Iterator[list[NodeInfo]]:
    """Yield the nodes that suit the services which share volumes with `service`, best first.

    They will all need the same node, also those that are connected only through a third service.
    """
    held = stacks.coming_specs(view, consumers.service_stack(service.spec))
    group = colocation.find_group(view, service, held)
    if len(group.services) == 1:
        return
    yield _infos(nodes, {records.get(view, name).home for name in group.volumes})
    rights = group.rights
    allowed = [info for info in nodes.all() if info.node and group.meets_constraints(info.node)]
    yield [
        info for info in allowed if info.node and rights <= {*info.node.description.service_rights}
    ]
    if rights:
        yield allowed


def _with_files_of_replicas(
    view: View, nodes: NodeSet, service: Service, task: Task
) -> Iterator[list[NodeInfo]]:
    """Yield the nodes with the files of spread replicas, so that a new one does not start empty."""
    if _before(view, task) is not None:
        return
    name = consumers.consumer_name(service)
    for record, _ in sharing.volume_records_for_slot(view, service, task.slot, task.spec):
        own = (copy for copy in records.copies_in_use(view, record) if name in copy.users)
        ids = {copy.node_id for copy in (*own, *record.copies_in_state(CopyState.FOUND))}
        if len(ids) > 1 and sharing.shares_by_default(view, service, record):
            yield _infos(nodes, ids)


def _add_note(cause: Cause, notes: Iterable[Cause]) -> Cause:
    """Return `cause` with one of `notes`, always the same one."""
    note = min(notes, key=lambda one: one.text, default=None)
    return Cause(cause.reason, f"{cause.text}; {note.text}", note.subject) if note else cause


def _waits_for_home(view: View, found: list[VolumeLocation], spec: TaskSpec) -> Cause:
    text = homes.waiting_reason(view, found, spec)
    in_doubt = next((location.volume for location in found if location.doubt), "")
    return Cause(Reason.VOLUME_HOME, text, in_doubt) if text else NO_CAUSE


def _waits_for_writer(other: Service, volume: str) -> Cause:
    return Cause(Reason.SECOND_WRITER, homes.writer_conflict_reason(other, volume), volume)


def _waits_for_move(view: View, service: Service, task: Task) -> Cause:
    """Return the reason for waiting, if a volume of `task` is being moved or restored."""
    for volume in local_volumes.task_volumes(service, task.slot, task.spec):
        for other in view.find(Service, moved_volume=volume.name):
            move = other.volume_move
            if move is None or not move.blocks_tasks:
                continue
            location = homes.locate(
                view, service, task.slot, records.get(view, volume.name), task.spec
            )
            at = location.node_id if location is not None else ""
            if other.id == service.id or at in (move.source, move.destination):
                return Cause(Reason.VOLUME_MOVING, move.waiting_reason)
    return NO_CAUSE


def _waits_for_arrival(view: View, service: Service, task: Task, node_id: str) -> Cause:
    """Keep a global task, such as a backup job's, from creating the volume that a move brings."""
    for volume in local_volumes.task_volumes(service, task.slot, task.spec):
        for other in view.find(Service, moved_volume=volume.name):
            move = other.volume_move
            if move is not None and (move.state, move.destination) == ("placing", node_id):
                return Cause(Reason.VOLUME_MOVING, move.waiting_reason)
    return NO_CAUSE


def _waits_anywhere(view: View, service: Service, task: Task) -> Cause:
    """Return why `task` must not have one of its volumes now, on whichever node."""
    for foreign in stack_boundaries.foreign_volumes(view, service, task):
        return Cause(Reason.VOLUME_HOME, foreign.waiting_reason, foreign.name)
    if (writer := homes.remote_writer(view, service, task)) is not None:
        return _waits_for_writer(*writer)
    return _waits_for_leaver(view, service, task)


def _waits_for_leaver(view: View, service: Service, task: Task) -> Cause:
    """Return the reason for waiting, if a removed service still runs the program of `task`.

    This is for volumes with options or a driver. Their files may be the same on all nodes, but a
    node holds a new task back only for its own stopping ones.
    """
    for volume in local_volumes.task_volumes(service, task.slot, task.spec):
        name = volume.name
        is_local = volume.is_plain and not records.is_remote_storage(records.get(view, name))
        if is_local or volume.scope in (VolumeScope.NODE, VolumeScope.TASK):
            continue
        removed = (
            one
            for one in consumers.services_mounting(view, name, removed=True)
            if one.pending_delete
        )
        for other in consumers.duplicate_services(name, service, removed):
            for old in consumers.tasks_mounting(view, other, name):
                node = view.get(Node, old.node_id) if old.status.state.on_node else None
                if node is not None and node.status.state is not NodeState.DOWN:
                    text = f"waits until service {other.spec.name} has stopped using volume {name}"
                    return Cause(Reason.PREDECESSOR_STOPPING, text)
    return NO_CAUSE


def _infos(nodes: NodeSet, ids: set[str]) -> list[NodeInfo]:
    found = map(nodes.get, sorted(ids))
    return [info for info in found if info is not None and info.node is not None]
