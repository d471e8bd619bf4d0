"""Decides when it is useless to wait for tasks that keep failing or cannot start. Does no I/O.

The cluster never gives up on them, unless the restart policy says so. But a wait has to end.
Failures are counted in the leader's memory, because the store keeps only a few old tasks. A new
leader counts again, which can only delay the outcome.
"""

import datetime as dt
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from common.model.service import Service
from common.model.task import Task, TaskState
from common.reason_codes import START_OVERDUE, UPDATE_HELD, Reason
from manager.orchestrator import task_watch, update
from manager.orchestrator.reconcile_state import SlotKey, has_exited, should_run, slot_key
from manager.queries.cluster_volumes import cluster_mounts
from manager.specs import defaults
from manager.verdicts import timeouts
from manager.verdicts.progress import (
    NO_NODE,
    ProgressState,
    ServiceProgress,
    task_status_reason,
    update_wait_reason,
)
from manager.verdicts.timeouts import TaskActivity

_BLOCKED_GRACE = dt.timedelta(seconds=2)  # new tasks are often blocked for a moment

Place = tuple[str, SlotKey]  # id of a service, and one of its slots


class RolloutFailure(NamedTuple):
    """Why a deployment has failed. The log of `task` may say more."""

    text: str
    task: Task | None = None


class FailureTracker:
    """Follows the services of one change through repeated calls of `observe`."""

    def __init__(self, now: dt.datetime) -> None:
        # The ids of the failed tasks of each slot, and when the first one was seen
        self._failures: dict[Place, tuple[set[str], dt.datetime]] = {}
        self._starting_at = self._pulling_at = now  # when a task last did this
        self._moved_at = now  # when waiting last seemed worthwhile

    def max_slot_failures(self, found: ServiceProgress) -> int:
        """Return the highest number of failures in one slot of a service."""
        slots = (self._failures.get((task.service_id, slot_key(task))) for task in found.tasks)
        return max((len(slot[0]) for slot in slots if slot), default=0)

    def has_problems(self, now: dt.datetime) -> bool:
        return bool(self._failures) or now - self._moved_at >= _BLOCKED_GRACE

    def observe(self, found: Iterable[ServiceProgress], now: dt.datetime) -> RolloutFailure | None:
        """Take note of the tasks. Return a failure if waiting is useless."""
        left = [(one, one.service) for one in found if one.service and not one.is_ready]
        left += [(dep, dep.service) for one, _ in left for dep in one.awaited if dep.service]
        failed = [
            (service, task)
            for one, service in left
            for task in self._new_failures(one.since or now, service, one.tasks, now)
        ]
        states = [
            (activity, reason, service)
            for one, service in left
            for activity, reason in self._states(service, one.tasks)
        ]
        states += [
            (TaskActivity.BLOCKED, progress.reason, service)
            for progress, service in left
            if progress.state is ProgressState.BLOCKED
        ]
        # A dependency that runs has yet to complete.
        states += [(TaskActivity.TRYING, "", of) for one, of in left if one.is_ready]
        if not left:
            self._moved_at = now
            return None
        states.append((TaskActivity.IDLE, "", left[0][1]))
        activity, reason, service = max(states, key=lambda state: (state[0], bool(state[1])))
        if activity >= TaskActivity.STARTING:
            self._starting_at = now
        if activity is TaskActivity.PULLING:
            self._pulling_at = now
        for crashing, task in failed:
            if count := self._attempts_in_vain(crashing, task, now):
                text = (
                    f"{crashing.spec.name}: a task failed {count} times: {task_status_reason(task)}"
                )
                return RolloutFailure(text, task)
        if not reason:
            self._moved_at = now
        specs = service.spec, service.previous_spec or service.spec
        stop_time = max(defaults.stop_timeout(spec.task_template) for spec in specs)
        limit = timeouts.BLOCKED_S + stop_time.total_seconds()
        if (now - self._moved_at).total_seconds() < limit or not reason:
            return None
        return RolloutFailure(
            f"{service.spec.name}: a task could not start for {limit:g} s: {reason}"
        )

    def _new_failures(
        self, since: dt.datetime, service: Service, tasks: Sequence[Task], now: dt.datetime
    ) -> Iterator[Task]:
        # A task of a service that exits with 0 is restarted like any other.
        condition = defaults.restart_rules(service.spec.task_template).condition
        must_run = not service.spec.mode.is_job and condition == "any"
        for task in tasks:
            is_bad = has_exited(task) and (must_run or task.status.state is not TaskState.COMPLETE)
            if (
                is_bad
                and task.updated_at >= since
                and not task_watch.has_done_its_round(service, task)
            ):
                seen, _ = self._failures.setdefault((service.id, slot_key(task)), (set(), now))
                if task.id not in seen:
                    seen.add(task.id)
                    yield task

    def _attempts_in_vain(self, service: Service, task: Task, now: dt.datetime) -> int:
        """Return how often the slot of `task` has failed, or 0 if it may still succeed."""
        seen, since = self._failures[service.id, slot_key(task)]
        has_limit = defaults.restart_rules(task.spec).max_attempts
        attempts = timeouts.ATTEMPTS
        if task.status.ran_s >= task_watch.STABLE.total_seconds() and not service.spec.mode.is_job:
            attempts = timeouts.LONG_ATTEMPTS
        if len(seen) < attempts or (service.spec.mode.is_job and has_limit):
            return 0

        def past(other: dt.datetime) -> float:
            return (now - max(since, other)).total_seconds()

        if task.status.state is TaskState.REJECTED:  # other services have no part in this
            is_over = past(since) >= timeouts.REJECTED_S
        else:
            is_over = (
                past(self._starting_at) >= timeouts.CRASHING_S
                or past(self._pulling_at) >= timeouts.CRASHING_MAX_S
            )
        return len(seen) if is_over else 0

    def _states(
        self, service: Service, tasks: Sequence[Task]
    ) -> Iterator[tuple[TaskActivity, str]]:
        """Yield what the service and its tasks are doing, and the reason if that may be in vain."""
        waits, mode = update_wait_reason(service), service.spec.mode
        if waits and (status := service.update_status) and status.reason in UPDATE_HELD:
            yield timeouts.classify_waiting_task(status.reason, waits, has_cluster_volume=False)
        elif update.is_in_progress(service) and not waits:
            yield TaskActivity.TRYING, ""
        elif not tasks and (mode.global_ is not None or mode.global_job is not None):
            yield TaskActivity.BLOCKED, NO_NODE
        for task in filter(should_run, tasks):
            state, reason = task.status.state, task.status.err
            if task.is_standby:  # the end of its trial may make room for the next task
                yield TaskActivity.TRYING, ""
            has_started = task.status.is_up and task.status.reason is not Reason.BOOTING
            if state is TaskState.COMPLETE or (has_started and not mode.is_job):
                continue
            if not state.has_node and reason:
                yield timeouts.classify_waiting_task(
                    task.status.reason, reason, has_cluster_volume=bool(cluster_mounts(task.spec))
                )
            elif task.status.reason in START_OVERDUE or (
                reason and task.status.reason is Reason.RESTARTING
            ):
                yield TaskActivity.BLOCKED, reason
            elif reason or (service.id, slot_key(task)) in self._failures:
                yield TaskActivity.TRYING, ""
            else:
                yield (
                    TaskActivity.PULLING if state is TaskState.PREPARING else TaskActivity.STARTING,
                    "",
                )
