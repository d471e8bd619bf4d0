"""Estimates how much memory and disk space a new task will take, from the present size of others.

An estimate may be wrong, so it only ranks nodes. The one exception is in `placement.py`: a task
whose predecessor still serves lets that stop first if no node has the memory for a second copy.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from common.model.service import Service
from common.model.task import Task, TaskState
from common.reason_codes import NODE_MEMORY, Reason
from manager.queries.nodes import was_ever_placed
from manager.scheduler.node_room import MIB, NO_NEED, NodeRoom, RoomNeed
from manager.scheduler.nodeset import NodeSet, is_ready
from manager.specs import update_order
from manager.store.view import View

UNKNOWN_IMAGE = 256 * MIB  # nodes with less disk space come last for an image of unknown size
_STEP = 8 * MIB
# An old task with less than this part of the room is not what a killed one has lacked.
_WORTH_STOPPING = 1 / 16


def estimate_room(view: View, nodes: NodeSet, task: Task) -> RoomNeed:
    """Return what `task` is expected to take of the measured room of a node."""
    if not nodes.has_reports:
        return NO_NEED
    need = need_of_service(nodes, task)
    old = predecessor(view, task)
    if old is None:
        return need
    if not _is_ready(nodes, old.node_id) or was_killed_by_full_node(old):
        return replace(need, prefers_most_memory=True)
    room = _room_around(nodes, old)
    if room is None or old.id not in room.used:
        return need
    memory = nodes.required_resources(task).within_limit(room.used[old.id])
    if _has_outgrown_room(view, room, task, old):
        memory = max(memory, room.free_with_swap + room.used[old.id])
    runs_beside = _serves(old) and not waits_for_predecessor(view, task)
    return replace(need, memory=memory, home=old.node_id, runs_beside=runs_beside)


def estimate_rooms(view: View, nodes: NodeSet, tasks: Sequence[Task]) -> list[RoomNeed]:
    """Return the needs of tasks with the same spec. Those that are new in their slots share one."""
    shared = need_of_service(nodes, tasks[0])
    return [
        estimate_room(view, nodes, task)
        if view.has(Task, slot=(task.service_id, task.slot))
        else shared
        for task in tasks
    ]


def predecessor(view: View, task: Task) -> Task | None:
    """Return the task of the same slot that still serves, or else the last one that had a node."""
    slot = view.find(Task, slot=(task.service_id, task.slot or task.node_id))
    earlier = [other for other in slot if other.id != task.id and was_ever_placed(other)]
    if task.job_iteration is not None:  # runs of a job do not replace each other
        earlier = [other for other in earlier if other.status.state.has_ended]
    if not earlier or not task.service_id:
        return None
    return max(reversed(earlier), key=lambda other: (other.status.state.on_node, _serves(other)))


def serving_predecessor(view: View, task: Task) -> Task | None:
    """Return the old task that is to serve until `task` does, if there is one."""
    old = predecessor(view, task)
    return old if old and _serves(old) and not waits_for_predecessor(view, task) else None


def was_killed_by_full_node(task: Task) -> bool:
    """Whether `task` has run out of memory, and no limit of its own did that."""
    if task.status.reason is not Reason.OUT_OF_MEMORY:
        return False
    limits = task.spec.resources.limits if task.spec.resources else None
    return not (limits and limits.memory_bytes) or task.status.reason_subject == NODE_MEMORY


def waits_for_predecessor(view: View, task: Task) -> bool:
    """Whether `task` starts only after the other tasks of its slot have stopped."""
    if task.desired_state is not TaskState.READY:
        return False
    service = view.get(Service, task.service_id)
    if task.stops_first or service is None or not _starts_first(service):
        return True
    slot = view.find(Task, slot=(task.service_id, task.slot or task.node_id))
    return not any(other.id != task.id and other.desired_state.to_run for other in slot)


def outgoing_memory(view: View, room: NodeRoom, node_id: str) -> int:
    """Return what the node gets back once the tasks that are being replaced have stopped."""
    present = (task for task in view.find(Task, node_id=node_id) if task.id in room.charges)
    return sum(room.charges[task.id] for task in present if _is_outgoing(view, task))


def memory_of_pulling_tasks(view: View, room: NodeRoom, node_id: str) -> int:
    """Return what is set aside for the tasks that still wait for their images. That can last."""
    tasks = view.find(Task, node_id=node_id)
    pulling = (task for task in tasks if task.status.state is TaskState.PREPARING)
    return sum(room.charges.get(task.id, 0) for task in pulling)


def largest(needs: Sequence[RoomNeed]) -> RoomNeed:
    """Return one need for tasks that are placed together, whatever their predecessors."""
    memory = max(need.memory for need in needs)
    return RoomNeed(
        # Rounded up, so that the tasks of an update share a cached order of nodes
        memory=-(-memory // _STEP) * _STEP,
        disk=needs[0].disk,
        prefers_most_memory=any(need.prefers_most_memory for need in needs),
        runs_beside=all(need.runs_beside for need in needs),
    )


def need_of_service(nodes: NodeSet, task: Task) -> RoomNeed:
    """Return what one more task like `task` is expected to take."""
    size = nodes.sizes.of(task.service_id)
    wanted = nodes.required_resources(task)
    memory = wanted.within_limit(size.memory) or wanted.amount.memory_bytes
    return RoomNeed(memory=memory, disk=max(size.image, UNKNOWN_IMAGE))


def _has_outgrown_room(view: View, room: NodeRoom, task: Task, old: Task) -> bool:
    """Whether a task like `task` was killed beside `old`, whose memory may be what it lacked."""
    if task.spec_version == old.spec_version:
        return False
    was_killed = any(
        (other.spec_version, other.node_id) == (task.spec_version, old.node_id)
        and was_killed_by_full_node(other)
        for other in view.find(Task, slot=(task.service_id, task.slot or task.node_id))
    )
    held = room.used[old.id]
    return was_killed and held >= (room.free + held) * _WORTH_STOPPING


def _is_outgoing(view: View, task: Task) -> bool:
    if not task.desired_state.to_run:
        return True
    slot = view.find(Task, slot=(task.service_id, task.slot or task.node_id))
    return task.job_iteration is None and any(
        other.created_at > task.created_at and _stays_on_node(other) for other in slot
    )


def _starts_first(service: Service) -> bool:
    status = service.update_status
    is_rollback = status is not None and status.state.startswith("rollback_")
    return update_order.is_start_first(service, rollback=is_rollback)


def _stays_on_node(task: Task) -> bool:
    return task.desired_state.to_run and task.status.state.on_node


def _serves(task: Task) -> bool:
    return task.desired_state.to_run and task.status.state is TaskState.RUNNING


def _room_around(nodes: NodeSet, task: Task) -> NodeRoom | None:
    """Return the room of the node on which `task` still takes memory, if there is one."""
    info = nodes.get(task.node_id)
    if info is None or info.room is None or task.id not in info.room.charges:
        return None
    return info.room


def _is_ready(nodes: NodeSet, node_id: str) -> bool:
    info = nodes.get(node_id)
    return info is not None and info.node is not None and is_ready(info.node)
