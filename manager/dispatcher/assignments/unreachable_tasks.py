"""Decides what the other nodes do with the tasks of a node that has fallen silent. Does no I/O.

Such a task may still work: its node may be back in a moment, or only the leader cannot reach it.
"""

import datetime as dt
import enum
from collections.abc import Iterable

from common.model.node import Node, NodeState
from common.model.task import Task, TaskState
from manager.specs.local_volumes import has_local_data


class AllowedTraffic(enum.Enum):
    ALL = enum.auto()  # the task gets new connections, which wait for its node
    OPEN = enum.auto()  # only open connections continue
    NONE = enum.auto()  # its endpoints are removed, so nodes reset the open connections


def allowed_traffic(
    task: Task, node: Node, slot: Iterable[Task], *, is_served: bool
) -> AllowedTraffic:
    """Return which connections lead to `task` on the silent or unreached `node`.

    `slot` has the tasks of its slot. `is_served`: whether its service has a working task on a node
    that is neither down nor unreached.
    """
    if node.is_unreached and node.status.state is not NodeState.DOWN:
        return AllowedTraffic.OPEN if is_served else AllowedTraffic.ALL
    since = node.status.down_since or node.updated_at
    is_wanted = task.desired_state.to_run
    if is_served or (not is_wanted and any(_replaces(other, task, since) for other in slot)):
        return AllowedTraffic.OPEN if is_wanted or node.status.reached_by else AllowedTraffic.NONE
    has_served = task.status.state is TaskState.RUNNING and task.status.boot_id == node.boot_id
    is_lost = task.desired_state is TaskState.SHUTDOWN and task.updated_at >= since
    return AllowedTraffic.ALL if has_served and (is_wanted or is_lost) else AllowedTraffic.OPEN


def _replaces(other: Task, task: Task, since: dt.datetime) -> bool:
    """Whether `other` has taken the place of `task`, even if it does not work now."""
    if other.created_at <= task.created_at or other.node_id == task.node_id:
        return False
    if other.updated_at < since and other.status.state.has_ended:
        return False
    # Once other files are in use, what clients write to the old ones would be lost.
    has_run = other.status.state in (TaskState.RUNNING, TaskState.SHUTDOWN)
    return has_run or has_local_data(task.spec)
