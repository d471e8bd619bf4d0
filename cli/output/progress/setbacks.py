"""Decides when a command stops waiting for tasks that keep failing or cannot start. Does no I/O.

The cluster never gives up on them, unless the restart policy says so. But a deployment has to end.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from cli.daemon.errors import CliError
from cli.flags.service.mode import mode_name
from cli.output import format as fmt
from cli.output.views.tasks import slot
from common import legacy_messages
from common.model import port_wait
from common.model.extension_labels import ROUTE
from common.patience import (
    ATTEMPTS,
    BLOCKED_S,
    CRASHING_MAX_S,
    CRASHING_S,
    REJECTED_S,
    Activity,
    of_waiting,
)

if TYPE_CHECKING:
    from cli.daemon.answers import Service, Task


_GRACE_NS = 10 * fmt.SECOND_NS  # the default stop grace period
_NO_NODE = "no node is available that matches the service's constraints"


class TasksFailed(CliError):
    """Tasks have failed or cannot start. The log of `task` may say why."""

    def __init__(self, message: str, task: Task | None = None) -> None:
        super().__init__(message)
        self.task = task


class Setbacks:
    """Follows the failed and the blocked tasks of one service through repeated calls of `look`."""

    def __init__(self) -> None:
        self.activity = Activity.TRYING
        self.blocked_s = 0.0  # for how many seconds waiting has seemed useless
        self._template: dict[str, Any] | None = None
        self._seen: set[str] = set()  # ids of ended tasks
        # By slot: the number of failures, and the time of the first one. They are counted here,
        # because managers keep only a few old tasks.
        self._failures: dict[tuple[int, str], tuple[int, float]] = {}
        self._starting_at = self._pulling_at = float("-inf")  # when a task last did this
        self._moved_at: float | None = None  # when waiting last seemed worthwhile

    @property
    def attempts(self) -> int:
        """The highest number of failures in one slot."""
        return max((count for count, _ in self._failures.values()), default=0)

    def look(
        self, service: Service, tasks: list[Task], now: float, around: Activity | None
    ) -> TasksFailed | None:
        """Take note of the tasks with the current spec. Return an error if waiting is useless.

        `around` is the highest activity among the services that are deployed together, or None for
        a single service.
        """
        is_job = mode_name(service["Spec"]["Mode"]).endswith("-job")
        failed = self._note_failures(service, tasks, now, is_job=is_job)
        states = [self._state(task, is_job=is_job) for task in tasks if _is_wanted(task)]
        states.append(_service_state(service, is_empty=not states))
        self.activity, reason = max(states, key=lambda state: (state[0], bool(state[1])))
        is_blocked = any(activity is Activity.BLOCKED for activity, _ in states)
        activity = max(self.activity, around or Activity.IDLE)
        if activity >= Activity.STARTING:
            self._starting_at = now
        if activity is Activity.PULLING:
            self._pulling_at = now
        for task in failed:
            if self._keeps_failing(task, now):
                count = self._failures[place(task)][0]
                return TasksFailed(f"a task failed {count} times: {_ending(task)}", task)
        if is_job and (last := _given_up(tasks)) is not None:
            return TasksFailed(f"the run has failed: {_ending(last)}", last)
        # A single service may wait for another one that this command does not follow.
        is_hopeless = reason and activity is self.activity and (is_blocked or around is not None)
        if self._moved_at is None or not is_hopeless:
            self._moved_at = now
        specs = service["Spec"], service.get("PreviousSpec") or service["Spec"]
        limit_s = BLOCKED_S + max(map(_stop_time_s, specs))
        self.blocked_s = now - self._moved_at
        if self.blocked_s >= limit_s:
            return TasksFailed(f"a task could not start for {limit_s:g} s: {fmt.printable(reason)}")
        return None

    def _note_failures(
        self, service: Service, tasks: list[Task], now: float, *, is_job: bool
    ) -> list[Task]:
        """Count the tasks that have failed since the last look, and return them."""
        # A task of a service that exits with 0 is restarted like any other.
        policy = service["Spec"]["TaskTemplate"].get("RestartPolicy") or {}
        must_run = not is_job and policy.get("Condition", "") in ("", "any")
        bad = ("failed", "rejected", "complete") if must_run else ("failed", "rejected")
        new = [t for t in tasks if t["Status"]["State"] in bad and t.get("ID") not in self._seen]
        self._seen.update(task.get("ID", "") for task in new)
        if self._template != service["Spec"]["TaskTemplate"]:
            # At the first look or after a rollback, older failures are history. Only the last one
            # of each slot that still lacks a running task counts.
            self._template, self._failures = service["Spec"]["TaskTemplate"], {}
            up = {place(task) for task in tasks if task["Status"]["State"] == "running"}
            new.sort(key=lambda task: str(task.get("CreatedAt")))
            new = list({place(task): task for task in new if place(task) not in up}.values())
        for task in new:
            count, since = self._failures.get(place(task), (0, now))
            self._failures[place(task)] = count + 1, since
        return new

    def _keeps_failing(self, task: Task, now: float) -> bool:
        count, since = self._failures[place(task)]
        if count < ATTEMPTS:
            return False
        if task["Status"]["State"] == "rejected":  # other services have no part in this
            return now - since >= REJECTED_S
        return (
            now - max(since, self._starting_at) >= CRASHING_S
            or now - max(since, self._pulling_at) >= CRASHING_MAX_S
        )

    def _state(self, task: Task, *, is_job: bool) -> tuple[Activity, str]:
        """Return what a wanted task is doing, and the reason if it may wait in vain."""
        state, reason = task["Status"]["State"], task["Status"].get("Err", "")
        if state == "complete" or (state == "running" and not is_job):
            return Activity.IDLE, ""
        if state in ("new", "pending") and reason:
            return _waiting(task, reason)
        if task["Status"].get("Message") == port_wait.OVERDUE:
            return Activity.BLOCKED, reason
        if reason or place(task) in self._failures:
            return Activity.TRYING, ""
        return (Activity.PULLING if state == "preparing" else Activity.STARTING), ""


def place(task: Task) -> tuple[int, str]:
    """Return the slot of a task, or its node if the service is global."""
    number = slot(task)
    return (number, "") if number else (0, task.get("NodeID", ""))


def update_waits(service: Service) -> str:
    """Return why the update of a service waits for another service or a volume, or ""."""
    status = service.get("UpdateStatus") or {}
    reason = status.get("Message", "").partition(" ")[2]  # it begins with update or rollback
    waits = reason.startswith("waits for ") and not reason.startswith("waits for task ")
    return reason if waits and is_updating(service) else ""


def is_updating(service: Service) -> bool:
    """Whether an update, a rollback or a rebalancing is in progress."""
    return (service.get("UpdateStatus") or {}).get("State") in ("updating", "rollback_started")


def _stop_time_s(spec: Mapping[str, Any]) -> float:
    container = (spec.get("TaskTemplate") or {}).get("ContainerSpec") or {}
    periods = 2 if (spec.get("Labels") or {}).get(ROUTE) else 1
    return periods * int(container.get("StopGracePeriod", _GRACE_NS)) / fmt.SECOND_NS


def _service_state(service: Service, *, is_empty: bool) -> tuple[Activity, str]:
    """Return what a service is doing beside its tasks, and the reason if it may wait in vain."""
    if reason := update_waits(service):
        return _waiting({}, reason)
    if is_updating(service):
        is_held = " waits for task " in service["UpdateStatus"].get("Message", "")
        return (Activity.IDLE if is_held else Activity.TRYING), ""
    if is_empty and mode_name(service["Spec"]["Mode"]).startswith("global"):
        return Activity.BLOCKED, _NO_NODE
    return Activity.IDLE, ""


def _waiting(task: Mapping[str, Any], reason: str) -> tuple[Activity, str]:
    mounts = ((task.get("Spec") or {}).get("ContainerSpec") or {}).get("Mounts") or ()
    return of_waiting(
        legacy_messages.task_reason("", reason),
        reason,
        has_cluster_volume=any(m.get("Type") == "cluster" for m in mounts),
    )


def _is_wanted(task: Task) -> bool:
    return task["DesiredState"] in ("ready", "running", "complete")


def _ending(task: Task) -> str:
    reason = (
        task["Status"].get("Err") or "its command ended with exit code 0, but has to keep running"
    )
    return fmt.printable(reason)


def _given_up(tasks: list[Task]) -> Task | None:
    """Return the last failed task of a job's run, if nothing is left to run or to try again.

    The spec does not tell that: scheduled jobs have a default of few attempts, and a time limit
    ends a run whatever its restart policy is.
    """
    if any(_is_wanted(task) and task["Status"]["State"] != "complete" for task in tasks):
        return None
    latest = {place(task): task for task in sorted(tasks, key=lambda t: str(t.get("CreatedAt")))}
    failed = (t for t in latest.values() if t["Status"]["State"] in ("failed", "rejected"))
    return next((task for task in failed if task["DesiredState"] == "shutdown"), None)
