"""Estimates how much memory and disk space a new task needs.

A wrong estimate must not keep a service from running, so each has a limit:

- A task waits only for a peak of its own release, for that of a running task that it replaces, and
  for an earlier one while its release is being measured in another task. Otherwise the earlier peak
  only decides which nodes come first.
- After a crash, the peak may be that of a leak. Only what the service needs to start counts.
- A task that takes the place of its predecessor needs no room beyond that.
- A release that was killed beside its predecessor needs the room that it would have in its place.
"""

import zlib
from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from common.model.service import Service, ServiceSize
from common.model.task import ContainerSpec, Task, TaskSpec, TaskState
from common.reason_codes import NODE_MEMORY, WAITS_FOR_ROOM, Reason
from manager.queries.nodes import was_ever_placed
from manager.scheduler.node_room import MIB, NO_NEED, NodeRoom, RoomNeed
from manager.scheduler.nodeset import NodeSet, is_ready
from manager.scheduler.task_resources import required_resources
from manager.specs import update_order
from manager.store.view import View

STEP = 8 * MIB
UNKNOWN_IMAGE = 256 * MIB  # nodes with less disk space come last for an image of unknown size
# An old task with less than this part of the room is not what a killed one has lacked.
_WORTH_STOPPING = 1 / 16

_EXITED = (TaskState.COMPLETE, TaskState.FAILED)


def release_of(spec: TaskSpec) -> int:
    """Return a checksum of what decides how much memory a task of `spec` uses."""
    container = spec.container_spec or ContainerSpec()
    parts = container.image, container.command, container.args, container.env, spec.force_update
    return zlib.crc32(msgspec.msgpack.encode(parts))


def least_to_start(size: ServiceSize) -> int:
    """Return what a task needs if the service's peak is in doubt.

    It is less than was measured, so that a task which has filled its node can start there again.
    """
    return size.start_peak * 3 // 4


def estimate_room(view: View, nodes: NodeSet, task: Task) -> RoomNeed:
    """Return what `task` needs of the measured room of a node."""
    if not nodes.has_reports and task.status.reason not in WAITS_FOR_ROOM:
        return NO_NEED
    wanted = nodes.required_resources(task)
    reserved = wanted.amount.memory_bytes
    size = nodes.sizes.get(task.service_id)
    old = predecessor(view, task)
    peak = start = 0
    if size is not None and _is_size_of(view, size, task, old):
        start = wanted.within_limit(least_to_start(size))
        peak = max(wanted.within_limit(size.peak), start)
    last_peak = wanted.within_limit(size.peak) if size else 0
    need = RoomNeed(
        memory=reserved or peak,
        peak=reserved or peak or last_peak,
        disk=_image_size(size),
        is_peak=bool(peak and not reserved),
        has_waited=task.status.reason in WAITS_FOR_ROOM,
    )
    if old is None:
        return need
    was_reserved = required_resources(old).amount.memory_bytes
    more_reserved = reserved if reserved > was_reserved else 0
    need = replace(need, home=old.node_id)
    if (room := _room_around(nodes, old)) is None:
        least = min(start, reserved) if reserved else start
        if old.status.state in _EXITED and not reserved:
            need = replace(need, memory=least, is_peak=False)
        return replace(need, at_home=more_reserved or least)
    charge = room.charges[old.id]
    old_peak = max(charge.peak, size.peak if size else 0)
    # Rounded, so that the tasks of an update share a cached order of nodes
    old_peak = wanted.within_limit(-(-old_peak // STEP) * STEP)
    memory = max(old_peak, more_reserved)
    if _has_outgrown_room(view, room, task, old):
        memory = max(memory, room.free + charge.usual)
    need = replace(need, memory=memory, peak=memory, is_peak=True)
    if waits_for_predecessor(view, task):
        return replace(need, at_home=max(more_reserved - charge.usual, 0))
    return replace(need, runs_beside=_is_ready(nodes, old.node_id))


def estimate_rooms(view: View, nodes: NodeSet, tasks: Sequence[Task]) -> list[RoomNeed]:
    """Return the needs of tasks with the same spec. Those that are new in their slots share one."""
    needs = []
    shared = None
    for task in tasks:
        if task.status.err or view.has(Task, slot=(task.service_id, task.slot)):
            needs.append(estimate_room(view, nodes, task))
        else:
            shared = shared or estimate_room(view, nodes, task)
            needs.append(shared)
    return needs


def room_for_copy(nodes: NodeSet, task: Task) -> RoomNeed:
    """Return what another node needs to take over the running `task`."""
    if (room := _room_around(nodes, task)) is None:
        return NO_NEED
    size = nodes.sizes.get(task.service_id)
    peak = max(room.charges[task.id].peak, size.peak if size else 0)
    return RoomNeed(memory=peak, peak=peak, disk=_image_size(size), is_peak=True)


def predecessor(view: View, task: Task) -> Task | None:
    """Return the task of the same slot that still serves, or else the last one that had a node."""
    slot = view.find(Task, slot=(task.service_id, task.slot or task.node_id))
    earlier = [other for other in slot if other.id != task.id and was_ever_placed(other)]
    if task.job_iteration is not None:  # runs of a job do not replace each other
        earlier = [other for other in earlier if other.status.state.has_ended]
    if not earlier or not task.service_id:
        return None
    return max(reversed(earlier), key=lambda other: (other.status.state.on_node, _serves(other)))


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


def is_room_coming(view: View, room: NodeRoom, node_id: str, need: RoomNeed) -> bool:
    """Whether `need` will fit on the node once the tasks that are being replaced have stopped."""
    present = [task for task in view.find(Task, node_id=node_id) if task.id in room.charges]
    coming = sum(room.charges[task.id].peak for task in present if _is_outgoing(view, task))
    return coming > 0 and room.free_for(need) + coming >= need.memory


def largest(needs: Sequence[RoomNeed]) -> RoomNeed:
    """Return one need for tasks that are placed together, whatever their predecessors."""
    return replace(max(needs, key=lambda need: need.memory), home="", at_home=None)


def _is_size_of(view: View, size: ServiceSize, task: Task, old: Task | None) -> bool:
    """Whether `size` is the best estimate for `task`, whose predecessor is `old`.

    That of an earlier release is replaced once a task of the new one has warmed up. So only a
    replica beside such a task can wait for it without waiting for good.
    """
    if size.release == release_of(task.spec):
        return True
    if old is not None and old.spec != task.spec:  # the update itself must go on
        return False
    siblings = view.find(Task, service_id=task.service_id)
    return any(_stays_on_node(other) and other.spec == task.spec for other in siblings)


def _has_outgrown_room(view: View, room: NodeRoom, task: Task, old: Task) -> bool:
    """Whether a task like `task` was killed beside `old`, whose memory may be what it lacked."""
    if task.spec_version == old.spec_version:
        return False
    was_killed = any(
        (other.spec_version, other.node_id) == (task.spec_version, old.node_id)
        and was_killed_by_full_node(other)
        for other in view.find(Task, slot=(task.service_id, task.slot or task.node_id))
    )
    held = room.measured[old.id].used if old.id in room.measured else 0
    return was_killed and held >= (room.free + room.charges[old.id].usual) * _WORTH_STOPPING


def _is_outgoing(view: View, task: Task) -> bool:
    if not task.desired_state.to_run:
        return True
    slot = view.find(Task, slot=(task.service_id, task.slot or task.node_id))
    return task.job_iteration is None and any(
        other.created_at > task.created_at and _stays_on_node(other) for other in slot
    )


def _image_size(size: ServiceSize | None) -> int:
    return max(size.image_size if size else 0, UNKNOWN_IMAGE)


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
