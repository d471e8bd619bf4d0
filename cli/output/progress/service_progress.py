"""Waits until a service's tasks match its spec, and shows the progress."""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, NamedTuple

import click

from cli.daemon.client import Client
from cli.daemon.errors import ApiError, CliError, HttpError, NoAnswer
from cli.flags.service.mode import mode_name
from cli.output import format as fmt
from cli.output.progress.live_line import LiveLine
from cli.output.progress.manager_wait import ManagerWait
from cli.output.progress.setbacks import Setbacks, TasksFailed, is_updating, place, update_waits
from cli.output.service_logs import last_lines
from cli.output.times import moment_of
from common.patience import Activity

if TYPE_CHECKING:
    from cli.daemon.answers import Node, Service, Task, UpdateStatus

POLL_S = 0.2  # seconds between two requests, as in the docker CLI
# Tasks without a health check count as stable if none starts or ends for this many seconds
STABLE_S = 5.0
_DEAD = ("complete", "shutdown", "failed", "rejected", "remove", "orphaned")
LOG_LINES = 40  # number of log lines in the error about a failed task
_HINT_AFTER_S = 2.0  # new tasks are often blocked for a moment
HINT = "Ctrl-C stops waiting and leaves the {} in place."


class UpdateFailed(CliError):
    """An update was paused or rolled back, or not all tasks were moved to other nodes."""


class Progress(NamedTuple):
    """The progress of a service.

    `over` says that there is nothing more to wait for. `failure` is the error if the service will
    not reach its wanted state.
    """

    text: str
    over: bool = False
    failure: CliError | None = None


class Watch:
    """Follows one service through repeated calls of `progress`."""

    def __init__(
        self,
        *,
        rollback: bool = False,
        forced: bool = False,
        clock: Callable[[], float] = time.monotonic,
        has_check: Callable[[str], bool] = lambda _: False,
    ) -> None:
        """Prepare to follow a service.

        `rollback` says that the user requested a rollback. `forced` says that a job runs now, even
        if it has a schedule. `has_check` returns whether an image has a health check.
        """
        self._has_check = has_check
        self._rollback, self._forced = rollback, forced
        self._clock = clock
        self.setbacks = Setbacks()
        self._why = ""  # the error that caused a rollback
        # Ids of the running tasks, and the time when these ids last changed.
        self._running: tuple[frozenset[str], float] | None = None

    @property
    def is_troubled(self) -> bool:
        """Whether a task has failed or is blocked, so that the wait may take long."""
        return self.setbacks.attempts > 0 or self.setbacks.blocked_s >= _HINT_AFTER_S

    def progress(
        self,
        service: Service,
        tasks: list[Task],
        nodes: list[Node],
        around: Activity | None = None,
    ) -> Progress:
        """Return the progress of `service`.

        `service` must include the field `ServiceStatus`. `tasks` must contain only the service's
        tasks with the current spec, unless it is scaled to 0. For `around`, see `Setbacks.look`.
        """
        next_run = service.get("JobStatus", {}).get("NextExecution")
        if next_run and not self._forced:
            return Progress(f"scheduled: next run at {next_run}", over=True)
        is_job = mode_name(service["Spec"]["Mode"]).endswith("-job")
        if is_job:
            run = service["JobStatus"]["JobIteration"]
            tasks = [task for task in tasks if task.get("JobIteration") == run]
        hopeless = self.setbacks.look(service, tasks, self._clock(), around)
        if hopeless is None and "GlobalJob" in service["Spec"]["Mode"]:
            hopeless = _cut_short(tasks, nodes)
        now = self._of_job(service, tasks) if is_job else self._of_service(service, tasks, nodes)
        return now if now.over or hopeless is None else Progress(now.text, True, hopeless)

    def _of_service(self, service: Service, tasks: list[Task], nodes: list[Node]) -> Progress:
        if _is_scaled_to_zero(service) and (left := _with_process(tasks, nodes)):
            # The user's next command may copy or remove the files that they still write.
            return Progress(f"waiting for {fmt.counted(left, 'task')} to stop")
        status, counts = service.get("UpdateStatus") or {}, service.get("ServiceStatus") or {}
        running, wanted, trouble = count(service, tasks, nodes)
        is_global = "Global" in service["Spec"]["Mode"]
        gone = ended_for_good(service, tasks)
        if is_global:
            # `tasks` lacks the old tasks that the update still has to replace.
            wanted = max(wanted + len(gone), counts.get("DesiredTasks", 0))
        head = f"{running} of {wanted} tasks running"
        serving = counts.get("RunningTasks", 0)  # includes the tasks with an old spec
        has_old = "PreviousSpec" in service and running < min(serving, wanted)
        if (has_old or is_updating(service)) and not status.get("Rebalancing"):
            head = f"{running} of {wanted} updated, {serving} running"
        text = self._text(head, fmt.printable(update_waits(service)) or trouble)
        if failure := self._ended_badly(status):
            return Progress(text, over=True, failure=failure)
        if is_global and not wanted:
            return Progress(text)  # no tasks yet, or no node is allowed to run a task
        # After scaling down, the cluster may not have stopped the surplus tasks yet.
        if running == wanted and not is_updating(service):
            if not self._are_stable(service, tasks):
                text = f"{running} of {wanted} tasks running; waiting {STABLE_S:g} s"
                ended = f", as one ended: {trouble}" if trouble else ""
                return Progress(f"{text} to see that they stay up{ended}")
            return _converged(running, wanted, status)
        self._running = None
        if gone and running + len(gone) >= wanted and not is_updating(service):
            text = f"{running} of {wanted} tasks running, {len(gone)} will not be restarted"
            if not _failure(gone):
                others = f", {running} running" if running else ""
                text = f"{len(gone)} of {wanted} tasks completed{others}"
            return Progress(text, over=True, failure=_failure(gone))
        return Progress(text)

    def _of_job(self, service: Service, tasks: list[Task]) -> Progress:
        wanted = [t for t in tasks if t["DesiredState"] in ("ready", "running", "complete")]
        completed = sum(task["Status"]["State"] == "complete" for task in wanted)
        mode = service["Spec"]["Mode"]
        total = mode.get("ReplicatedJob", {}).get("TotalCompletions", len({*map(place, tasks)}))
        if completed >= total and (tasks or "ReplicatedJob" in mode):
            return Progress(f"{completed} of {total} tasks completed: job done", over=True)
        text = self._text(f"{completed} of {total} tasks completed", _trouble(tasks))
        ended = ended_for_good(service, tasks)
        failure = _failure(ended) if tasks and completed == len(wanted) else None
        return Progress(text, over=failure is not None, failure=failure)

    def _text(self, head: str, trouble: str) -> str:
        attempts = self.setbacks.attempts
        failed = f", {fmt.counted(attempts, 'failed attempt')}" if attempts else ""
        return head + failed + (f": {trouble}" if trouble else "")

    def _are_stable(self, service: Service, tasks: list[Task]) -> bool:
        """Whether the running tasks are stable.

        Running tasks with a known health check always count as stable. Other tasks count as stable
        if none has started or ended for `STABLE_S` seconds. If no task runs, the result is True.
        """
        container = service["Spec"]["TaskTemplate"].get("ContainerSpec") or {}
        test = (container.get("Healthcheck") or {}).get("Test")
        image = container.get("Image", "")
        if test[0] != "NONE" if test else image and self._has_check(image):
            return True
        running = frozenset(
            task.get("ID", "") for task in tasks if task["Status"]["State"] == "running"
        )
        if self._running is None or self._running[0] != running:
            self._running = running, self._clock()
        return not running or self._clock() - self._running[1] >= STABLE_S

    def _ended_badly(self, status: UpdateStatus) -> UpdateFailed | None:
        """Return the error if the update was paused, or rolled back without the user's request."""
        state = status.get("State", "")
        if state == "rollback_started":
            self._why = status.get("Message", "")
        is_paused = state in ("paused", "rollback_paused")
        if is_paused or (state == "rollback_completed" and not self._rollback):
            advice = " (what to do: shoal why)" if is_paused else ""
            message = self._why or status.get("Message", "")
            text = f"service {state.replace('_', ' ')}{advice}: {message}"
            return UpdateFailed(text.rstrip(": "))
        return None


def _cut_short(tasks: list[Task], nodes: list[Node]) -> TasksFailed | None:
    """Return an error if the run of a global job lacks only nodes that get no new task."""
    done = {task.get("NodeID") for task in tasks if task["Status"]["State"] == "complete"}
    rest = [task for task in tasks if task.get("NodeID") not in done]
    if not rest or any(task["DesiredState"] != "shutdown" for task in rest):
        return None
    left = {task.get("NodeID") for task in rest}
    if any(
        node["Status"]["State"] != "down" and node["Spec"].get("Availability") != "drain"
        for node in nodes
        if node["ID"] in left
    ):
        return None
    return TasksFailed(
        f"the job has not completed on {fmt.counted(len(left), 'node')} (down or drained); "
        "see: shoal node ls"
    )


def _is_scaled_to_zero(service: Service) -> bool:
    return not service["Spec"]["Mode"].get("Replicated", {}).get("Replicas", 1)


def _with_process(tasks: list[Task], nodes: list[Node]) -> int:
    """Count the tasks that have a process. A node that is down would never report their end."""
    up = {node["ID"] for node in nodes if node["Status"]["State"] != "down"}
    return sum(
        task["Status"]["State"] in ("starting", "running") and task.get("NodeID") in up
        for task in tasks
    )


def image_checks(client: Client) -> Callable[[str], bool]:
    """Return a function that says whether an image defines a health check.

    For an image that is not on the daemon's node, the function returns False, because the image's
    settings are unknown.
    """

    @functools.cache
    def has_check(image: str) -> bool:
        try:
            config = client.get(f"/images/{image}/json").get("Config") or {}
        except CliError:
            return False
        test = (config.get("Healthcheck") or {}).get("Test") or ["NONE"]
        return bool(test[0] != "NONE")

    return has_check


def wait_converged(
    client: Client, service_id: str, *, quiet: bool, rollback: bool = False, forced: bool = False
) -> None:
    """Wait until all tasks of a service run, or until a job is done.

    Without `forced`, this returns at once for a job with a schedule. For `rollback`, see `Watch`.
    Raises UpdateFailed, TasksFailed, or another CliError, for example if the service was removed.
    """
    shown = LiveLine(quiet=quiet)
    watch = Watch(rollback=rollback, forced=forced, has_check=image_checks(client))
    managers, has_hinted = ManagerWait(), quiet
    with interruptible("service"):
        while not (now := _ask(client, service_id, watch, managers)).over:
            if watch.is_troubled and not has_hinted:
                has_hinted = True
                shown.note(HINT.format("service"))
            shown.line(now.text)
            time.sleep(POLL_S)
    shown.end(now.text if now.failure is None else "")
    if now.failure is not None:
        raise explained(client, service_id, now.failure)


def _ask(client: Client, service_id: str, watch: Watch, managers: ManagerWait) -> Progress:
    """Return the progress of a service, as soon as a manager can answer."""
    while True:
        try:
            found = client.get("/services", filters={"id": [service_id]}, status=True)
            if not found:
                raise CliError("the service was removed before all its tasks ran")
            current = {} if _is_scaled_to_zero(found[0]) else {"_up-to-date": ["true"]}
            tasks = client.get("/tasks", filters={"service": [service_id], **current})
            now = watch.progress(found[0], tasks, client.get("/nodes"))
        except ApiError as error:
            managers.check(error)
            time.sleep(POLL_S)
        else:
            managers.answered()
            return now


@contextlib.contextmanager
def interruptible(what: str) -> Iterator[None]:
    """After Ctrl-C or a lost connection, tell the user that this has not undone anything."""
    try:
        yield
    except KeyboardInterrupt:
        click.echo(f"\nStopped waiting, and left the {what} in place.", err=True, nl=False)
        raise
    except (NoAnswer, HttpError, TimeoutError) as error:
        raise CliError(
            f"{error}\nThe cluster has accepted the change, but its result is not known; to see "
            "it, run: shoal why"
        ) from error


def explained(client: Client, service_id: str, failure: CliError) -> CliError:
    """Return `failure` with further lines: the end of the failed task's log, and what to do.

    An UpdateFailed also gets the newest error of a task. Its message can lack the reason for a
    rollback, because a fast rollback can end before this command sees the reason.
    """
    lines, task = [str(failure)], None
    if isinstance(failure, TasksFailed):
        task = failure.task
    else:
        with contextlib.suppress(ApiError):
            task = _of_last_update(client, service_id)
        if task is not None and (why := _trouble([task])) not in lines[0]:
            lines[0] += f": {why}"
    lines += log_excerpt(client, task) if task else []
    if isinstance(failure, TasksFailed):
        lines.append("The service stays in place. For what to do, run: shoal why")
    return type(failure)("\n".join(lines))


def log_excerpt(client: Client, task: Task) -> list[str]:
    """Return the end of a failed task's log under a heading, or [] if it has none."""
    if not (log := task["Status"].get("ContainerStatus") and last_lines(client, task, LOG_LINES)):
        return []
    name = fmt.printable(task.get("Name") or task["ID"])
    return [f"Last log lines of task {name}:", *(f"  {line}" for line in log)]


def _of_last_update(client: Client, service_id: str) -> Task | None:
    """Return the newest task with an error, unless it is from before the service's last change."""
    tasks = client.get("/tasks", filters={"service": [service_id]})
    if (task := _troubled(tasks)) is None:
        return None
    status = client.get(f"/services/{service_id}").get("UpdateStatus") or {}
    # A rollback has its own start, which comes after the failure.
    began = moment_of(status.get("StartedAt", "")) if status.get("State") == "paused" else None
    created = moment_of(str(task.get("CreatedAt", "")))
    return None if began and created and created < began else task


def _converged(running: int, wanted: int, status: UpdateStatus) -> Progress:
    """Return the progress of a service whose tasks all run.

    The result has a failure if some tasks should have moved to other nodes, but did not.
    """
    if status.get("Rebalancing") and "ended early" in status.get("Message", ""):
        return Progress(status["Message"], over=True, failure=UpdateFailed(status["Message"]))
    return Progress(f"{running} of {wanted} tasks running: converged", over=True)


def ended_for_good(service: Service, tasks: list[Task]) -> list[Task]:
    """Return the last task of each slot that stays empty because of the restart policy."""
    policy = service["Spec"]["TaskTemplate"].get("RestartPolicy") or {}
    if policy.get("Condition", "") in ("", "any") and not policy.get("MaxAttempts"):
        return []
    latest: dict[tuple[int, str], Task] = {}
    for task in sorted(tasks, key=lambda task: str(task["CreatedAt"])):
        latest[place(task)] = task
    return [
        task
        for task in latest.values()
        if task["DesiredState"] == "shutdown"
        and task["Status"]["State"] in ("complete", "failed", "rejected")
    ]


def _failure(over: list[Task]) -> TasksFailed | None:
    failed = [task for task in over if task["Status"]["State"] != "complete"]
    if not failed:
        return None
    count = fmt.counted(len(failed), "task")
    text = f"{count} failed and will not be restarted: {_trouble(failed)}"
    return TasksFailed(text.rstrip(": "), _troubled(failed))


def count(service: Service, tasks: list[Task], nodes: list[Node]) -> tuple[int, int, str]:
    """Return the numbers of running and wanted tasks, and the newest error of a task."""
    up = {node["ID"] for node in nodes if node["Status"]["State"] == "ready"}
    running = sum(
        task["Status"]["State"] == "running"
        and task["DesiredState"] == "running"
        and task.get("NodeID") in up
        for task in tasks
    )
    mode = service["Spec"]["Mode"]
    if "Replicated" in mode:
        wanted = mode["Replicated"].get("Replicas", 1)
    else:
        wanted = sum(
            task["DesiredState"] in ("ready", "running") and task["Status"]["State"] not in _DEAD
            for task in tasks
        )
    return running, wanted, _trouble(tasks)


def _trouble(tasks: list[Task]) -> str:
    """Return the newest reason why one of `tasks` does not run, or ""."""
    task = _troubled(tasks)
    return "" if task is None else fmt.printable(_reason(task))


def _troubled(tasks: list[Task]) -> Task | None:
    troubled = [task for task in tasks if _reason(task) and task["Status"]["State"] != "running"]
    return max(troubled, key=lambda task: str(task["Status"]["Timestamp"]), default=None)


def _reason(task: Task) -> str:
    """Return a task's error, or else its message if this says what the task waits for."""
    message = task["Status"].get("Message", "")
    return str(task["Status"].get("Err") or (message if message.startswith("wait") else ""))
