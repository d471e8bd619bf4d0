"""Decides the next step for a task, from its container's state and its desired state. Does no I/O.

ACCEPTED → PREPARING → READY → STARTING → RUNNING

A task can end after each of these states. Then it becomes:

- SHUTDOWN, if it should not run any more
- REJECTED, if its container cannot be prepared, or if one of its ports is taken
- COMPLETE, if its container has ended without an error
- FAILED, after any other error
"""

import datetime as dt
import enum

import msgspec
from msgspec.structs import replace

from common.health import health_rules
from common.model.task import PortStatus, Task, TaskState, TaskStatus
from common.reason_codes import Reason
from worker.engine.config.oom_messages import OUT_OF_MEMORY


class ObservedContainer(msgspec.Struct, frozen=True, kw_only=True):
    """The current state of a task's container."""

    id: str
    state: str  # in the engine's terms: created, running, paused, restarting, exited, dead …
    pid: int = 0
    exit_code: int = 0
    oom_killed: bool = False
    killed_below_limit: bool = False  # because the node had no more memory
    error: str = ""
    health: str = ""  # "" (no health check), starting, healthy, unhealthy
    failed_check: str = ""  # output of the last health check, if the container is unhealthy
    node_address: str = ""
    ports: PortStatus = PortStatus()
    image_volumes: tuple[str, ...] = ()
    image_env: tuple[str, ...] = ()
    anonymous_volumes: dict[str, str] = {}
    must_restart: bool = False  # it runs without files that its predecessor has written

    @property
    def is_live(self) -> bool:
        return self.state in ("running", "paused", "restarting")


class ContainerUsingVolume(msgspec.Struct, frozen=True, kw_only=True):
    """A container that mounts `volume`."""

    volume: str
    name: str
    task_id: str  # "" if it belongs to no service
    live: bool
    stopping: bool  # it has got its stop signal since its last start


class TaskStep(enum.Enum):
    """A step in the life of a task. Its value completes the log line "cannot …"."""

    ACCEPT = "report that the task is accepted"
    PREPARE = "get the image and create the container"
    REPORT_READY = "report that the container is ready to start"
    START = "start the container"
    REPORT_RUNNING = "report that the container runs"
    WATCH = "wait until the container or the desired state changes"
    REPORT_AWAITING_HEALTH = "report that the container is not healthy yet"
    REPORT_NEVER_HEALTHY = "report that the container does not get healthy"
    REPORT_FAILING_CHECK = "report that the container is no longer healthy"
    AWAIT_RECOVERY = "wait until the container is healthy again, or its time is over"
    STOP = "stop the container"
    STOP_UNHEALTHY = "stop the unhealthy container"
    STOP_SIDECAR = "stop the container that loses its network"
    STOP_FOR_FILES = "stop the container that lacks the files of its predecessor"
    REPORT_SHUTDOWN = "report that the container was stopped"
    REPORT_EXITED = "report how the container ended"
    REPORT_MISSING = "report that the container is missing"
    REMOVE = "remove the container and its log"
    WAIT = "wait for a new desired state"


def next_step(
    state: TaskState,
    desired: TaskState,
    seen: ObservedContainer | None,
    *,
    revive: bool = False,
    moved: bool = False,
) -> TaskStep:
    """Return the next step for a task.

    `state` is the last reported state. With `revive`, the machine has rebooted since then. If the
    container has ended, this was because of the reboot, so it is started again. With `moved`, the
    container runs with another process, address or boot id than last reported.
    """
    if state.has_ended:
        if seen is None:
            return TaskStep.WAIT
        if desired is TaskState.REMOVE:
            return TaskStep.REMOVE
        # If the container runs, the user started it again. The task has ended, so stop the
        # container.
        return TaskStep.STOP if seen.is_live else TaskStep.WAIT
    if not desired.to_run:
        return TaskStep.STOP if seen is not None and seen.is_live else TaskStep.REPORT_SHUTDOWN
    if state < TaskState.ACCEPTED:
        return TaskStep.ACCEPT
    if state < TaskState.READY:
        return TaskStep.PREPARE if seen is None else TaskStep.REPORT_READY
    if seen is None:
        return TaskStep.REPORT_MISSING
    if state is TaskState.READY:
        return TaskStep.START if desired >= TaskState.RUNNING else TaskStep.WAIT
    return _after_start(state, seen, revive, moved)


def _after_start(state: TaskState, seen: ObservedContainer, revive: bool, moved: bool) -> TaskStep:
    if not seen.is_live:
        return TaskStep.START if seen.state == "created" or revive else TaskStep.REPORT_EXITED
    if seen.must_restart:
        return TaskStep.STOP_FOR_FILES
    if seen.health == "unhealthy":
        return TaskStep.STOP_UNHEALTHY
    if state is TaskState.RUNNING and moved:
        # Report this at once, because requests may still go to the old address.
        return TaskStep.REPORT_RUNNING
    if state is TaskState.STARTING and seen.health in ("", "healthy"):
        return TaskStep.REPORT_RUNNING
    return TaskStep.WATCH


def ignores_check(task: Task, said: TaskStatus, seen: ObservedContainer) -> bool:
    """Say whether `seen` is a worker with a check from its image that has never passed."""
    if task.health_rule != health_rules.WORKER or said.reason is Reason.HEALTHY:
        return False
    return seen.health in ("starting", "unhealthy")


def has_been_up(said: TaskStatus, boot_id: str) -> bool:
    """Say whether the container's present process has been reported as running."""
    return said.is_up and said.boot_id in ("", boot_id)


def recovery_time_left(said: TaskStatus, now: dt.datetime) -> dt.timedelta:
    """Return how long a task that was reported with FAILING_CHECK may still be unhealthy."""
    return said.timestamp + health_rules.STATEFUL_GRACE - now


def apply_health_rule(
    step: TaskStep,
    task: Task,
    said: TaskStatus,
    seen: ObservedContainer | None,
    *,
    boot_id: str,
    now: dt.datetime,
) -> TaskStep:
    """Return the step that takes the place of `step` by `task.health_rule`.

    The task's past is read from `said`, its last status, which outlasts a restart of the daemon.
    """
    if not task.health_rule or seen is None:
        return step
    if step is TaskStep.STOP_UNHEALTHY and has_been_up(said, boot_id):
        return _no_longer_healthy(task, said, now)
    if step is TaskStep.STOP_UNHEALTHY:
        return _never_healthy(task, said)
    if step is not TaskStep.WATCH:
        return step
    if seen.health == "healthy" and said.reason in (Reason.FAILING_CHECK, Reason.CHECK_IGNORED):
        return TaskStep.REPORT_RUNNING
    is_unreported = said.state is TaskState.STARTING and said.reason is Reason.NONE
    if is_unreported and task.job_iteration is None and health_rules.has_data(task):
        return TaskStep.REPORT_AWAITING_HEALTH
    return step


def _never_healthy(task: Task, said: TaskStatus) -> TaskStep:
    if task.job_iteration is not None or said.reason is Reason.NEVER_HEALTHY:
        return TaskStep.WATCH  # a job is judged by its exit code
    if health_rules.has_data(task):
        return TaskStep.REPORT_NEVER_HEALTHY
    return TaskStep.STOP_UNHEALTHY


def _no_longer_healthy(task: Task, said: TaskStatus, now: dt.datetime) -> TaskStep:
    if not health_rules.is_stateful(replace(task, status=said)):
        return TaskStep.STOP_UNHEALTHY
    if said.reason is not Reason.FAILING_CHECK:
        return TaskStep.REPORT_FAILING_CHECK
    if recovery_time_left(said, now) > dt.timedelta():
        return TaskStep.AWAIT_RECOVERY
    return TaskStep.STOP_UNHEALTHY


def has_container_changed(
    said: TaskStatus, seen: ObservedContainer | None, boot_id: str = ""
) -> bool:
    """Whether the running container has another process, address or boot id than last reported."""
    if seen is None or seen.state != "running":
        return False
    if said.boot_id != boot_id or said.reason in (Reason.RESTARTING, Reason.NEVER_HEALTHY):
        # Until the container is healthy, it gets no requests, so the report can wait.
        return seen.health in ("", "healthy")
    if said.image_volumes != seen.image_volumes or said.image_env != seen.image_env:
        return True  # the status is from an earlier release
    if said.anonymous_volumes != seen.anonymous_volumes:
        return True
    known = said.container_status
    return known is None or (known.pid, said.node_address) != (seen.pid, seen.node_address)


def exit_reason(seen: ObservedContainer) -> Reason:
    """Return the code for a container that has failed."""
    if seen.oom_killed:
        return Reason.OUT_OF_MEMORY
    # A shell exits with these codes, too, but then the runtime has reported no error.
    return Reason.BAD_COMMAND if seen.error and seen.exit_code in (126, 127) else Reason.CRASHED


def final_task_state(seen: ObservedContainer) -> tuple[TaskState, str]:
    """Return the final state of a task whose container has ended, and the reason."""
    if seen.exit_code == 0 and not seen.oom_killed and not seen.error:
        return TaskState.COMPLETE, ""
    reasons = [f"non-zero exit ({seen.exit_code})" if seen.exit_code else "container failed"]
    # matches text: only so as not to say it twice
    if seen.oom_killed and OUT_OF_MEMORY not in seen.error:
        reasons.append(OUT_OF_MEMORY)
    if seen.error:
        reasons.append(seen.error)
    return TaskState.FAILED, "task: " + ": ".join(reasons)
