"""Finds services whose tasks keep crashing. Between two crashes, all their tasks run."""

import datetime as dt
from collections.abc import Collection, Iterator

from msgspec.structs import replace

from common.model.alert import Incident
from common.model.cluster import Cluster
from common.model.remedy import command
from common.model.service import Service
from common.model.task import Task, TaskState
from common.protocol.problem import Problem
from manager.diagnosis.advice import Advice
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.diagnosis.task_advice import explain_task_exit
from manager.history.incidents import FAILURES, describe
from manager.orchestrator.reconcile_state import Slot, TaskPlan
from manager.specs.revisions import current_revision
from manager.store.view import View
from manager.verdicts import crash_loops, outside_causes


def crash_problems(snapshot: ClusterSnapshot) -> Iterator[Problem]:
    view, now = snapshot.view, snapshot.now
    failed = {entry.id for entry in snapshot.history if entry.node_id}
    failed |= {one.subject for one in view.all(Incident) if one.kind in FAILURES}
    # The timeline has no entry for an end with exit code 0.
    done = {task.service_id for task in view.all(Task) if task.status.state is TaskState.COMPLETE}
    for id in sorted(failed | done):
        service = view.get(Service, id)
        if service is None or service.pending_delete or service.spec.mode.is_job:
            continue
        if service.stopped_at is not None:
            continue
        tasks = view.find(Task, service_id=id)
        if loop := crash_loops.find(service, tasks, now):
            if outside_causes.has_lost_its_cause(view, service, loop):
                continue
            advice = explain_task_exit(view, service, loop.tasks, loop.tasks[-2])
        elif crashes := _loop_of_deleted_tasks(
            view, service, TaskPlan(tasks).slots().values(), now
        ):
            logs = "see their output: " + command("service", "logs", service.spec.name)
            advice = Advice((f"it {describe(crashes, now)}",), (logs,))
        else:
            continue
        text, tried = "its tasks keep failing", "each failure was followed by a new task"
        problem = Problem.for_service(service, text, advice.remedy, advice.reasons, tried=tried)
        crashed = (task.node_id for task in tasks if task.status.state is TaskState.FAILED)
        yield replace(problem, nodes=tuple(sorted(set(crashed) - {""})))


def _loop_of_deleted_tasks(
    view: View, service: Service, slots: Collection[Slot], now: dt.datetime
) -> Incident | None:
    """Return the incident of a crash loop that the history of tasks is too short to show."""
    limits = (one.spec.orchestration.task_history_retention_limit for one in view.all(Cluster))
    if not any(0 <= limit <= crash_loops.CRASHES for limit in limits):
        return None
    for one in view.find(Incident, subject=service.id):
        if one.kind not in FAILURES or one.end is None or one.end < current_revision(service).at:
            continue
        successors = [
            slot.latest_task for slot in slots if slot.latest_task.created_at >= one.start
        ]
        if not successors or any(t.status.state is not TaskState.RUNNING for t in successors):
            continue  # the missing task is reported
        each = one.count / len(successors)
        if each > crash_loops.CRASHES - 1 and now - one.end < 2 * (one.end - one.start) / (
            each - 1
        ):
            return one
    return None
