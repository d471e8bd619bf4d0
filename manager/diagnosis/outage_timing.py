"""Finds out since when a service has lacked tasks. Earlier troubles that are over do not count."""

import datetime as dt
from collections.abc import Sequence

from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskState
from manager.history.timeline import TimelineEntry
from manager.orchestrator.reconcile_state import Slot, TaskPlan, has_exited, node_is_down
from manager.orchestrator.task_watch import STABLE
from manager.specs import defaults
from manager.store.view import View

STEADY = dt.timedelta(minutes=1)  # a task that has lived for so long has ended an outage


def outage_start(
    view: View, service: Service, tasks: Sequence[Task], failures: Sequence[TimelineEntry]
) -> dt.datetime | None:
    """Return since when a slot has had no running task. `failures` are those of the last hour."""
    wanted = [task for task in tasks if task.desired_state is not TaskState.REMOVE]
    slots = TaskPlan(wanted).slots().values()
    # The slots of a global service include nodes on which it no longer has to run.
    times = (
        _start_in(view, service, slot, failures)
        for slot in slots
        if slot.active or has_exited(slot.latest_task)
    )
    return min(filter(None, times), default=None)


def _start_in(
    view: View, service: Service, slot: Slot, failures: Sequence[TimelineEntry]
) -> dt.datetime | None:
    since = None
    for task in reversed(slot.tasks):
        node, state = view.get(Node, task.node_id), task.status.state
        if state.on_node and node is not None and node_is_down(node):
            return node.status.down_since or since
        if has_exited(task):
            since = task.status.timestamp
            began = task.start_after or task.created_at
            has_served = task.status.ran_s >= STABLE.total_seconds()
            if has_served or (state is not TaskState.REJECTED and since - began >= STEADY):
                return since
        elif not task.desired_state.to_run:
            # A task that a manager has stopped served until then, perhaps beside its successor.
            return max(since, task.status.timestamp) if since else None
        elif state is TaskState.RUNNING:
            return None
        else:
            since = task.created_at
    if since is None or not has_exited(slot.tasks[0]):
        return since
    # Only the last tasks are kept. The timeline knows when an unbroken series of failures began.
    pace = STEADY + defaults.restart_rules(service.spec.task_template).delay
    series = (one for one in failures if one.at - one.first_at <= (one.count - 1) * pace)
    return min([since, *(one.first_at for one in series if one.at >= since)])
