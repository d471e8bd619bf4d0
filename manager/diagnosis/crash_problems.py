"""Finds services whose tasks keep crashing. Between two crashes, all their tasks run."""

import datetime as dt
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import pairwise

from common.model.alert import Incident
from common.model.cluster import Cluster
from common.model.remedy import command
from common.model.service import Service
from common.model.task import Task, TaskState
from manager.diagnosis.problems import Problem
from manager.diagnosis.task_advice import after_end
from manager.history.incidents import FAILURES, describe
from manager.history.timeline import AGE_MAX, TimelineEntry
from manager.orchestrator.reconcile_state import Slot, TaskPlan
from manager.specs.revisions import present
from manager.specs.servers import is_server
from manager.store.view import View

CRASHES = 3  # so many in a row, in one slot and within an hour, are a crash loop


def crash_problems(
    view: View, history: Iterable[TimelineEntry], now: dt.datetime
) -> Iterator[Problem]:
    failed = {entry.id for entry in history if entry.node_id}
    failed |= {one.subject for one in view.all(Incident) if one.kind in FAILURES}
    # The timeline has no entry for an end with exit code 0.
    done = {task.service_id for task in view.all(Task) if task.status.state is TaskState.COMPLETE}
    for id in sorted(failed | done):
        service = view.get(Service, id)
        if service is None or service.pending_delete or service.spec.mode.is_job:
            continue
        slots = TaskPlan(view.find(Task, service_id=id)).slots().values()
        recent = (slot.tasks[-CRASHES - 1 :] for slot in slots if len(slot.tasks) > CRASHES)
        if tasks := next((tasks for tasks in recent if _is_loop(service, tasks, now)), None):
            advice = after_end(view, service, tasks, tasks[-2])
            yield Problem(
                severity="error",
                kind="service",
                id=id,
                name=service.spec.name,
                text="its tasks keep failing",
                reasons=advice.reasons,
                tried="each failure was followed by a new task",
                remedy=advice.remedy,
            )
        elif crashes := _loop_of_deleted_tasks(view, service, slots, now):
            yield Problem(
                severity="error",
                kind="service",
                id=id,
                name=service.spec.name,
                text="its tasks keep failing",
                reasons=(f"it {describe(crashes, now)}",),
                tried="each failure was followed by a new task",
                remedy="see their output: " + command("service", "logs", service.spec.name),
            )


def _loop_of_deleted_tasks(
    view: View, service: Service, slots: Collection[Slot], now: dt.datetime
) -> Incident | None:
    """Return the incident of a crash loop that the history of tasks is too short to show."""
    limits = (one.spec.orchestration.task_history_retention_limit for one in view.all(Cluster))
    if not any(0 <= limit <= CRASHES for limit in limits):
        return None
    for one in view.find(Incident, subject=service.id):
        if one.kind not in FAILURES or one.end is None or one.end < present(service).at:
            continue
        successors = [slot.latest for slot in slots if slot.latest.created_at >= one.start]
        if not successors or any(t.status.state is not TaskState.RUNNING for t in successors):
            continue  # the missing task is reported
        each = one.count / len(successors)
        if each > CRASHES - 1 and now - one.end < 2 * (one.end - one.start) / (each - 1):
            return one
    return None


def _is_loop(service: Service, tasks: Sequence[Task], now: dt.datetime) -> bool:
    """Whether all `tasks` but the last have crashed, and it has not run twice as long as they."""
    *earlier, last = tasks
    if not last.status.state is last.desired_state is TaskState.RUNNING:
        return False  # the missing task is reported
    crashes = (TaskState.FAILED, TaskState.COMPLETE) if is_server(service) else (TaskState.FAILED,)
    if any(task.status.state not in crashes or task.spec != last.spec for task in earlier):
        return False
    # The first one may have run for weeks. A task's end is its successor's creation, which is
    # measured by the leader's clock.
    longest = max(after.created_at - _start(task) for task, after in pairwise(tasks[1:]))
    return last.created_at - tasks[1].created_at < AGE_MAX and now - _start(last) < 2 * longest


def _start(task: Task) -> dt.datetime:
    return task.start_after or task.created_at
