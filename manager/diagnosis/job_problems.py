"""Explains the runs of a job that fail, are skipped, pile up, or have no node."""

import datetime as dt
from collections.abc import Iterator, Sequence

from common.model.remedy import Words, command
from common.model.service import JobStatus, Service
from common.model.task import Task, TaskState
from common.protocol.problem import Problem
from manager.diagnosis.advice import Advice, format_count, service_update_command
from manager.diagnosis.placement_advice import explain_no_eligible_node
from manager.diagnosis.placement_analyzer import PlacementAnalyzer
from manager.diagnosis.task_advice import (
    explain_missing_tasks,
    explain_task_exit,
    is_waiting_to_run,
    restart_remedy,
)
from manager.orchestrator import job_time_limit
from manager.orchestrator.cron_jobs import is_job_running
from manager.orchestrator.reconcile_state import TaskPlan, has_completed, has_exited, should_run
from manager.specs import extensions
from manager.specs.extensions import JobSchedule
from manager.store.view import View

UNFINISHED_RUNS_MAX = 5  # so many unfinished runs at once suggest that they hang


def check_job(
    survey: PlacementAnalyzer, service: Service, tasks: Sequence[Task], explained: int
) -> Iterator[Problem]:
    """Yield the problems of the job `service`. `explained` of its tasks wait for their volumes."""
    status, view = service.job_status or JobStatus(), survey.view
    if status.last_execution is None:
        return
    runs: dict[int, list[Task]] = {status.job_iteration.index: []}  # the newest first
    for task in sorted(tasks, key=_run, reverse=True):
        if task.desired_state is not TaskState.REMOVE:
            runs.setdefault(_run(task), []).append(task)
    schedule = extensions.parse_stored(service.spec).schedule
    held = [task for task in tasks if _is_held(task)]
    if (
        len(held) > explained
        and not (advice := explain_missing_tasks(survey, service, tasks)).passes
    ):
        since = min(task.created_at for task in held)
        text = f"has {format_count(len(held) - explained, 'waiting task')}"
        yield advice.to_problem(service, text, since)
    elif service.spec.mode.global_job is not None and not runs[status.job_iteration.index]:
        if not (advice := explain_no_eligible_node(survey, service)).passes:
            yield advice.to_problem(service, "runs on no node", status.last_execution)
    elif failure := _failure(view, service, runs, schedule):
        yield failure
    if schedule is None:
        return
    if status.skipped_at is not None and status.skipped_at > status.last_execution:
        yield _skipped(view, service, schedule, status.last_execution, status.skipped_at)
    elif (
        len(unfinished := [run for run in runs.values() if _is_unfinished(run)])
        >= UNFINISHED_RUNS_MAX
    ):
        began = min(task.created_at for task in unfinished[-1])
        advice = Advice((f"the run of {_time(began)} has not ended",), _hung_run_remedies(service))
        yield advice.to_problem(service, f"has {len(unfinished)} runs at once", severity="warning")


def _failure(
    view: View, service: Service, runs: dict[int, list[Task]], schedule: JobSchedule | None
) -> Problem | None:
    """Return how the newest run that has a result has failed.

    A run that is under way has no result, so a failure stays visible until a run has succeeded.
    """
    for age, tasks in enumerate(runs.values()):
        if age and schedule is None:
            break
        if hit := [task for task in tasks if job_time_limit.was_aborted(task)]:
            return (_interrupted if job_time_limit.is_interrupted(hit[0]) else _too_slow)(
                service, hit[0]
            )
        slots = TaskPlan(tasks).slots().values()
        open_slots = [slot.tasks for slot in slots if not any(map(has_completed, slot.tasks))]
        if failed := [task for slot in open_slots for task in slot if has_exited(task)]:
            last = max(failed, key=lambda task: task.status.timestamp)
            advice = explain_task_exit(view, service, tasks, last)
            if age or not _is_unfinished(tasks):
                return advice.to_problem(service, "its last run has failed", last.status.timestamp)
            first = min(task.status.timestamp for task in failed)
            return advice.to_problem(service, "its run has failed, and is tried again", first)
        if tasks and not open_slots:
            break
        if age and not _is_unfinished(tasks) and schedule and schedule.overlap == "replace":
            wait = "let each run end: " + service_update_command(
                service, "--schedule-overlap", "forbid"
            )
            reason = "the next run was due, and the rule for overlaps is replace"
            advice = Advice((reason,), (_logs(service), wait))
            return advice.to_problem(service, "its last run was stopped before its end")
    return None


def _interrupted(service: Service, task: Task) -> Problem:
    now = "wait for the next run, or start one now: " + service_update_command(service, "--force")
    advice = Advice((task.status.plain_error,), (now,))
    return advice.to_problem(
        service, "its last run was stopped before its end", task.updated_at, "warning"
    )


def _too_slow(service: Service, task: Task) -> Problem:
    limit = extensions.parse_stored(service.spec).time_limit
    ways = [_logs(service)]
    if limit:
        longer = f"{2 * limit.total_seconds():.0f}s"
        ways.append("give it more time: " + _change(service, "--time-limit", longer, "--force"))
    ways.append(restart_remedy(service))
    since = task.status.timestamp if task.status.state.has_ended else task.updated_at
    advice = Advice((task.status.plain_error,), tuple(ways))
    return advice.to_problem(service, "its last run has hit its time limit", since)


def _skipped(
    view: View, service: Service, schedule: JobSchedule, began: dt.datetime, skipped: dt.datetime
) -> Problem:
    first = min(schedule.cron.next_after(began) or skipped, skipped)
    if is_job_running(view, service):
        reasons = (f"the run of {_time(began)} has not ended", f"last skipped: {_time(skipped)}")
        advice = Advice(reasons, _hung_run_remedies(service))
        # A single skipped run may be a slow day.
        return advice.to_problem(
            service, "skips its runs", first, "error" if skipped > first else "warning"
        )
    now = "wait for the next run, or start one now: " + service_update_command(service, "--force")
    advice = Advice((f"the run of {_time(began)} had not ended by then",), (now,))
    return advice.to_problem(
        service, f"has skipped its run of {_time(skipped)}", severity="warning"
    )


def _hung_run_remedies(service: Service) -> tuple[Words, ...]:
    limit = "stop runs that take too long: " + _change(service, "--time-limit", "DURATION")
    schedule = extensions.parse_stored(service.spec).schedule
    if schedule is not None and schedule.overlap == "allow":  # a forced run would stop no other
        return _logs(service), limit
    return (
        _logs(service),
        "stop it, and start a new run: " + service_update_command(service, "--force"),
        limit,
    )


def _change(service: Service, *flags: str) -> Words:
    """Return how to change a job. The cluster would undo a change of one of its backup jobs."""
    if of := extensions.parse_stored(service.spec).backup_of:
        return f"set {' '.join(flags[:2])} on the job that --backup-by of {of} names"
    return service_update_command(service, *flags)


def _logs(service: Service) -> Words:
    return "see how far it got: " + command("service", "logs", "--tail", 50, service.spec.name)


def _run(task: Task) -> int:
    return task.job_iteration.index if task.job_iteration is not None else -1


def _is_unfinished(run: Sequence[Task]) -> bool:
    return any(should_run(task) and not task.status.state.has_ended for task in run)


def _is_held(task: Task) -> bool:
    """Whether `task` waits for more than its start, or the end of a restart delay."""
    return is_waiting_to_run(task) and bool(task.status.err) and not task.status.state.has_node


def _time(when: dt.datetime) -> str:
    return f"{when.astimezone(dt.UTC):%Y-%m-%d %H:%M} UTC"
