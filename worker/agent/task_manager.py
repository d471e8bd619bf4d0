"""Runs one task of this node, from its assignment to its end.

state of the container (engine) ─┐
desired state (assignment) ──────┴─► next_step ─► do it ─► report ─► again

The desired state can change, the container can end, and the daemon can restart in the middle of any
step. A fixed sequence of steps would need a branch for each of these cases. So each round looks at
both states anew, and the pure function `next_step` chooses one step.
"""

import asyncio
import datetime as dt
import logging
from collections.abc import Callable, Coroutine
from typing import Any, Protocol

import msgspec

from common import volume_wait_status
from common.asyncio_tasks import race
from common.clock import Clock
from common.errors import PortTaken, ShoalError, Unavailable, describe_error, error_reason_code
from common.health import boot_watch, health_rules, listening_ports
from common.health.boot_watch import BootWatch
from common.model.extension_labels import ROUTE
from common.model.sidecars import owner_key
from common.model.task import ContainerStatus, Task, TaskState, TaskStatus
from common.protocol.timeouts import retry_backoff
from common.reason_codes import NO_CAUSE, NODE_MEMORY, Cause, Reason
from common.volumes import anonymous_volumes
from common.waiting import at_most, wait_for_event
from worker.agent import not_listening_status, route_gate
from worker.agent.executor import Executor
from worker.agent.offline_task_restart import (
    READ_ONLY_DELAY_S,
    restart_delay_s,
    restarts_after_eviction,
)
from worker.agent.polling import HANGS_S, poll_interval_s, poll_until
from worker.agent.route_gate import RouteGate
from worker.agent.sidecar_gate import SidecarGate
from worker.agent.task_states import (
    ObservedContainer,
    TaskStep,
    apply_health_rule,
    exit_reason,
    final_task_state,
    has_been_up,
    has_container_changed,
    ignores_check,
    next_step,
    recovery_time_left,
)
from worker.agent.volume_fence import VolumeFence
from worker.agent.write_watch import WriteWatch
from worker.engine.concurrency_limit import ConcurrencyLimit
from worker.engine.filesystem.write_bans import ROOT

log = logging.getLogger(__name__)

TRIES = 4  # number of attempts at an operation that fails with Unavailable
RETRY_S = 0.5  # seconds before a failed step is tried again; later waits may be longer
_STOPPED_TO_RESTART = (Reason.AWAITING_OWNER, Reason.AWAITING_FILES)
_WAITS_TO_START = (Reason.VOLUME_IN_USE, Reason.AWAITING_DISK, *_STOPPED_TO_RESTART)
_STEPS_TO_STOP = (
    TaskStep.STOP,
    TaskStep.STOP_UNHEALTHY,
    TaskStep.STOP_SIDECAR,
    TaskStep.STOP_FOR_FILES,
    TaskStep.REMOVE,
)
_STEPS_TO_START = (TaskStep.PREPARE, TaskStep.REPORT_READY, TaskStep.START)


class Evictions(Protocol):
    """Knows the tasks that their node has stopped because they filled its disk."""

    async def take_eviction(self, task_id: str) -> bool:
        """Wait for the node's clean-up, and return whether it has evicted the task."""
        ...

    def banned_paths(self, task: Task) -> tuple[str, ...]:
        """Return the mount points, or ROOT, that the task gets read-only after an eviction."""
        ...


class TaskManager:
    """Runs one task of this node.

    `run` ends when the task is no longer assigned here and its container is removed.
    """

    def __init__(
        self,
        task: Task,
        status: TaskStatus,
        executor: Executor,
        starts: ConcurrencyLimit,
        clock: Clock,
        report: Callable[[Task, TaskStatus], None],
        *,
        may_start: asyncio.Event,
        fence: VolumeFence,
        gate: RouteGate,
        boot_id: str = "",
        revive: bool = False,
        has_leader: Callable[[], bool] = lambda: True,
        evictions: Evictions | None = None,
        sidecars: SidecarGate | None = None,
    ) -> None:
        """Prepare to run `task`, whose last reported state was `status`.

        `starts` limits how many containers are created and started at the same time. Before
        `may_start` is set, nothing is created or started, because the desired state on disk may be
        outdated. `fence` says whether the task's volumes are free, and `gate` whether it may get
        the requests of its routes.

        `boot_id` is the machine's current boot id. With `revive`, the machine has rebooted since
        `status` was reported. A different boot id in `status` means the same.

        While `has_leader` returns False, a task that ends is restarted here
        (`offline_task_restart.py`).
        """
        self.task = task
        self.status = status
        self._executor = executor
        self._starts = starts
        self._clock = clock
        self._report = report
        self._may_start = may_start
        self._fence = fence
        self._gate = gate
        self._boot_id = boot_id
        # Whether the machine has rebooted since the container ran, or the task restarts without a
        # leader. The container is then started again.
        self._revive = revive or status.boot_id not in ("", boot_id)
        self._revive |= status.reason in _STOPPED_TO_RESTART
        self._sidecars = sidecars or SidecarGate(executor)
        self._sidecars.add(self)
        self._is_starting = False
        self._has_leader = has_leader
        self._evictions = evictions
        self._banned_at_start: tuple[str, ...] = ()  # it may end of that after room has returned
        self._restarts: list[float] = []  # times of the restarts that count for `max_attempts`
        self._removed = False
        self._is_released = False
        self._kept_files = status.kept_files
        self._kept_volumes: dict[str, str] = {}
        self._writes = WriteWatch(executor, status.unwritten_volumes)
        self._listen_since: float | None = None  # when the wait for the routed ports has begun
        self._check_since: float | None = None  # the same for a good response
        self._boot: BootWatch | None = None
        if status.reason is Reason.BOOTING:  # the daemon has restarted meanwhile
            self._boot = BootWatch(asyncio.get_running_loop().time(), Reason.BOOTING)
        self._has_run = status.state >= TaskState.RUNNING
        self._listening_ports = status.listening_ports
        self._is_locked_out = False
        self._up_since = asyncio.get_running_loop().time()  # or since the daemon's start
        # When to look at the task's ports again. Earlier releases have not reported them.
        self._ports_due_s = self._up_since if boot_watch.is_watched(task) else None
        self._news = asyncio.Event()  # set when `run` has to look at the task again
        self._stopping = asyncio.Event()
        self._started = asyncio.Event()
        self._note_desired_state()

    def update(self, task: Task) -> None:
        """Use a new version of the task, which the manager has sent.

        If the task was told to stop, it cannot be told to run again.
        """
        if task.desired_state < self.task.desired_state:
            task = msgspec.structs.replace(task, desired_state=self.task.desired_state)
        self.task = task
        is_over = task.status.state.has_ended and not self.status.state.has_ended
        if is_over and task.desired_state.to_run:
            # A power cut has taken the last status from the disk, or the task was restarted without
            # a leader. A job must not run twice, but one that has already started again is not
            # stopped halfway.
            seen = self._executor.container_state(task.id)
            if seen is None or not seen.is_live or task.desired_state is TaskState.RUNNING:
                self.status = task.status
                self._stopping.set()
        self._note_desired_state()

    def remove(self) -> None:
        """Tell `run` to remove the container, and then to end.

        The task is no longer assigned to this node.
        """
        self._removed = True
        self._stopping.set()
        self._started.set()
        self._news.set()

    def wake(self) -> None:
        self._news.set()

    @property
    def may_have_process(self) -> bool:
        seen = self._executor.container_state(self.task.id)
        return self._is_starting or (seen is not None and seen.is_live)

    async def wait_started(self) -> bool:
        """Wait for the start of the task's container, or for the task's end or removal.

        Return False if the task has no container.
        """
        await self._started.wait()
        return self._executor.container_state(self.task.id) is not None

    async def run(self) -> None:
        while not self._removed:
            self._news.clear()
            await self._keep_volumes()
            if self.status.state is TaskState.RUNNING:
                await self._writes.note_serving(self.task)
            seen = self._executor.container_state(self.task.id)
            step = self._next_step(seen)
            self._sidecars.notify(self.task.id)
            # After a reboot, a container that has run before is still to be started.
            is_started = seen is not None and seen.state != "created" and step is not TaskStep.START
            if is_started or self.status.state.has_ended:
                self._started.set()
            if step is TaskStep.WAIT and self.status.state.has_ended and not self._is_released:
                self._is_released = True
                await self._executor.after_end(self.task.id)
            if step in _STEPS_TO_START and not self._may_start.is_set():
                await self._unless(self._news, self._may_start.wait())
                continue
            try:
                await self._do(step, seen)
            except Exception as error:  # noqa: BLE001 - an error in one task must not end the others
                await self._failed(step, error)
        await self._remove_container()
        self._sidecars.remove(self)

    async def _keep_volumes(self) -> None:
        """The leader may name the anonymous volumes of a task that already has its container."""
        container = self.task.spec.container_spec
        names = anonymous_volumes.given_names(container) if container else {}
        if names != self._kept_volumes:
            self._kept_volumes = names
            await self._executor.keep_volumes(self.task)
            await self._report_writes()

    @property
    def awaits_first_write(self) -> bool:
        return bool(self.status.unwritten_volumes) and not self.status.state.has_ended

    async def check_writes(self) -> None:
        """Report a first write. While the task starts, the old one may have the volume, too."""
        if self._writes.is_due or self.status.state is TaskState.STARTING:
            await self._report_writes()

    async def _report_writes(self) -> None:
        if not self.status.state.has_ended:
            await self._writes.check(self.task)
        paths = self._writes.paths
        if paths != self.status.unwritten_volumes and not self.status.state.has_ended:
            self.status = msgspec.structs.replace(self.status, unwritten_volumes=paths)
            self._report(self.task, self.status)

    async def _close_files(self) -> None:
        """Do what has to precede the report of the task's end, after which its volumes may move."""
        await self._executor.keep_journals(self.task)
        await self._writes.check(self.task)

    def _next_step(self, seen: ObservedContainer | None) -> TaskStep:
        if self._has_lost_network(seen):
            return TaskStep.STOP_SIDECAR
        if seen is not None and ignores_check(self.task, self.status, seen):
            seen = msgspec.structs.replace(seen, health="")
        step = next_step(
            self.status.state,
            self.task.desired_state,
            seen,
            revive=self._revive,
            moved=has_container_changed(self.status, seen, self._boot_id),
        )
        return apply_health_rule(
            step, self.task, self.status, seen, boot_id=self._boot_id, now=self._clock.now()
        )

    def _has_lost_network(self, seen: ObservedContainer | None) -> bool:
        if seen is None or self._sidecars.has_network(self.task):
            return False
        if self.status.state.has_ended or not self.task.desired_state.to_run:
            return False
        # A sidecar may crash from the loss of its network before it is stopped. That counts as a
        # failure only for a job.
        has_ended_first = seen.state == "exited" and seen.exit_code != 0 and not self._revive
        return seen.is_live or (has_ended_first and self.task.job_iteration is None)

    # The steps of the task

    async def _do(self, step: TaskStep, seen: ObservedContainer | None) -> None:
        match step:
            case TaskStep.ACCEPT:
                self._set_state(TaskState.ACCEPTED, "accepted", seen)
            case TaskStep.PREPARE:
                await self._prepare()
            case TaskStep.REPORT_READY:
                await self._report_ready(seen)
            case TaskStep.START:
                await self._start(seen)
            case TaskStep.REPORT_RUNNING:
                assert seen is not None
                await self._report_running(seen)
            case TaskStep.WAIT if seen is not None and (delay_s := self._restart_delay_s()):
                await self._restart_without_leader(seen, delay_s)
            case TaskStep.WATCH if seen and (due_s := self._next_look_at_ports(seen)) is not None:
                await self._watch_ports(due_s, seen)
            case TaskStep.WATCH if seen and self._boot and self.status.is_up:
                await self._watch_boot(self._boot, seen)
            case TaskStep.WATCH | TaskStep.WAIT if seen is not None:
                if self.status.state is TaskState.READY:
                    self._report_wait(self.task.waits_for, seen)  # the leader holds the task back
                await self._unless(self._news, self._executor.wait_changed(self.task.id, seen))
            case TaskStep.WATCH | TaskStep.WAIT:
                await self._news.wait()
            case TaskStep.STOP:
                await self._stop()
            case TaskStep.STOP_SIDECAR:
                await self._stop_sidecar(seen)
            case TaskStep.STOP_FOR_FILES:
                await self._stop_for_files(seen)
            case TaskStep.REPORT_SHUTDOWN:
                await self._close_files()
                reason = Reason.BUSY if self.status.reason is Reason.BUSY else Reason.NONE
                self._set_state(TaskState.SHUTDOWN, "shutdown", seen, "", reason)
            case TaskStep.REPORT_EXITED:
                assert seen is not None
                await self._report_exit(seen)
            case TaskStep.REPORT_MISSING:
                err = "task: the container has vanished"
                self._set_state(TaskState.FAILED, "", None, err, Reason.CRASHED)
            case TaskStep.REMOVE:
                await self._executor.remove(self.task.id)
            case _:
                assert seen is not None
                await self._do_health_step(step, seen)

    async def _report_exit(self, seen: ObservedContainer) -> None:
        if await self._executor.set_aside_refused(self.task):
            self._revive, self._listen_since, self._check_since = True, None, None
            message = "restarting without the dump that it cannot read"
            self._set_state(TaskState.STARTING, message, seen, "", Reason.AWAITING_FILES)
            return
        await self._close_files()
        state, err = final_task_state(seen)
        message, reason = ("", exit_reason(seen)) if err else ("finished", Reason.NONE)
        if err and self._evictions and await self._evictions.take_eviction(self.task.id):
            reason = Reason.DISK_EVICTED
        await self._end(state, message, seen, err, reason)

    async def _do_health_step(self, step: TaskStep, seen: ObservedContainer) -> None:
        output = f": {seen.failed_check}" if seen.failed_check else ""
        match step:
            case TaskStep.REPORT_AWAITING_HEALTH:
                self._set_state(TaskState.STARTING, "starting", seen, "", Reason.AWAITING_HEALTH)
            case TaskStep.REPORT_NEVER_HEALTHY:
                err = f"not healthy yet, but left running because of its data{output}"
                self._set_state(TaskState.STARTING, "starting", seen, err, Reason.NEVER_HEALTHY)
            case TaskStep.REPORT_FAILING_CHECK:
                minutes = health_rules.STATEFUL_GRACE.seconds // 60
                err = f"unhealthy, and replaced if that lasts {minutes} minutes{output}"
                self._set_state(TaskState.RUNNING, "started", seen, err, Reason.FAILING_CHECK)
            case TaskStep.AWAIT_RECOVERY:
                left = recovery_time_left(self.status, self._clock.now())
                async with at_most(left.total_seconds()):
                    await self._unless(self._news, self._executor.wait_changed(self.task.id, seen))
            case TaskStep.STOP_UNHEALTHY:
                err = f"task: unhealthy container{output}"
                if self.task.health_rule and not has_been_up(self.status, self._boot_id):
                    err = "; ".join((err, *health_rules.compose_remedies(self.task)))
                await self._stop()
                await self._close_files()
                ended = self._executor.container_state(self.task.id)
                await self._end(TaskState.FAILED, "", ended, err, Reason.UNHEALTHY)

    async def _stop(self) -> None:
        await self._sidecars.close(self.task.id)
        try:
            await self._executor.stop(self.task)
        finally:
            self._sidecars.open(self.task.id)  # an unhealthy task may recover after a failed stop

    async def _stop_sidecar(self, seen: ObservedContainer | None) -> None:
        """Stop the sidecar until its owner's container runs again, or the leader replaces both."""
        if self.task.job_iteration is None:
            # The state is set before the stop, so that a restarted daemon does not mistake the exit
            # for the end of the task.
            self._set_state(TaskState.STARTING, "starting", seen, "", Reason.AWAITING_OWNER)
        await self._executor.stop(self.task)
        seen = self._executor.container_state(self.task.id)
        if self.task.job_iteration is not None:
            await self._close_files()
            err = f"task: service {owner_key(self.task.spec)}, whose network it used, has ended"
            self._set_state(TaskState.FAILED, "", seen, err, Reason.OTHER)
        else:
            self._revive, self._listen_since, self._check_since = True, None, None

    async def _stop_for_files(self, seen: ObservedContainer | None) -> None:
        """Stop the container, so that it starts again on what its predecessor has written."""
        # As for a sidecar, the state tells a restarted daemon that the task has not ended.
        message = "restarting on the files of the last task"
        self._set_state(TaskState.STARTING, message, seen, "", Reason.AWAITING_FILES)
        await self._stop()
        self._revive, self._listen_since, self._check_since = True, None, None

    async def _await_owner(self, blocker: str, seen: ObservedContainer | None) -> None:
        state = min(self.status.state, TaskState.STARTING)  # after a reboot, it is not up
        if (state, blocker) != (self.status.state, self.status.message):
            self._set_state(state, blocker, seen, "", Reason.AWAITING_OWNER)
        await self._news.wait()

    async def _end(
        self,
        state: TaskState,
        message: str,
        seen: ObservedContainer | None,
        err: str,
        reason: Reason,
    ) -> None:
        """Report the task's end, or start its container again if that is part of an eviction."""
        is_evicted = reason is Reason.DISK_EVICTED
        banned = self._banned_paths() or self._banned_at_start
        may_restart = restarts_after_eviction(self.task, state, has_own_files=ROOT in banned)
        if not ((is_evicted or banned) and may_restart):
            self._set_state(state, message, seen, err, reason)
            return
        self._revive, self._listen_since, self._check_since = True, None, None
        self._set_state(TaskState.STARTING, "starting", seen, err)
        if not is_evicted:
            await wait_for_event(self._stopping, READ_ONLY_DELAY_S)

    def _banned_paths(self) -> tuple[str, ...]:
        return self._evictions.banned_paths(self.task) if self._evictions else ()

    def _restart_delay_s(self) -> float | None:
        if self._executor.writes_remote_volume(self.task.id):
            return None  # a successor on another node may write there by now
        now = asyncio.get_running_loop().time()
        return restart_delay_s(self.task, self.status.state, [now - at for at in self._restarts])

    async def _restart_without_leader(self, seen: ObservedContainer, delay_s: float) -> None:
        """Wait for `delay_s`. If there is no leader then, take back the task's end."""
        async with at_most(delay_s):
            await self._unless(self._news, self._executor.wait_changed(self.task.id, seen))
            return
        if self._has_leader() or self._news.is_set():
            return
        reason = self.status.err or "it has exited"
        log.warning("restarting task %s without a leader: %s", self.task.name, reason)
        if (policy := self.task.spec.restart_policy) and (limit := policy.max_attempts):
            self._restarts = [*self._restarts, asyncio.get_running_loop().time()][-limit:]
        self._revive, self._is_released, self._listen_since = True, False, None
        self._set_state(TaskState.STARTING, "starting", seen)

    async def _prepare(self) -> None:
        self._set_state(TaskState.PREPARING, "preparing", None)
        await self._with_retries(self._prepare_once)

    async def _prepare_once(self) -> None:
        await self._unless(self._stopping, self._executor.pull(self.task))
        await self._in_turn(self._executor.create, "created")

    async def _report_ready(self, seen: ObservedContainer | None) -> None:
        """Report that the task is prepared. The leader may then stop the task that it replaces.

        So a task that has to wait is first tried. Any other one finds its errors by starting.
        """
        if self.task.desired_state is TaskState.READY:
            await self._with_retries(self._try_start_once)
        await self._writes.check(self.task)
        if not self._stopping.is_set():
            self._set_state(TaskState.READY, "prepared", seen)

    async def _try_start_once(self) -> None:
        await self._unless(self._stopping, self._executor.wait_dependencies(self.task))
        await self._in_turn(self._executor.check_startable, "tried")

    async def _start(self, seen: ObservedContainer | None) -> None:
        async def has_changed() -> bool:
            return self._fence.start_blocker(self.task) != reason

        if blocker := self._sidecars.start_blocker(self.task):
            await self._await_owner(blocker, seen)
            return
        if reason := self._fence.start_blocker(self.task):
            self._report_wait(reason, seen)
            await self._unless(self._news, poll_until(has_changed))
            return
        has_waited = self.status.reason in _WAITS_TO_START
        if self.status.state < TaskState.STARTING or has_waited:
            self._set_state(max(self.status.state, TaskState.STARTING), "starting", seen)
        await self._sidecars.close(self.task.id)  # they may still be in its last namespace
        await self._with_retries(self._start_once)
        self._sidecars.open(self.task.id)
        await self._report_writes()

    async def _start_once(self) -> None:
        await self._unless(self._stopping, self._executor.wait_dependencies(self.task))
        await self._in_turn(self._start_if_free, "started")

    async def _start_if_free(self, task: Task) -> None:
        """Start the container, unless another one was told to stop while this task had to wait."""
        if not (self._fence.start_blocker(task) or self._sidecars.start_blocker(task)):
            self._banned_at_start = self._banned_paths()
            self._is_starting = True
            try:
                with self._fence.mark_starting(task.id):
                    self._kept_files = await self._executor.start(task)
            finally:
                self._is_starting = False
            self._writes.note_start()
            self._revive = False

    async def _report_running(self, seen: ObservedContainer) -> None:
        """Report that the task runs, unless it has to wait until its program listens.

        A health check replaces that wait. A task that has run before waits only after a reboot, and
        at most `not_listening_status.LIMIT_S`. It reports nothing meanwhile, as that would bring it
        requests.
        """
        reason = await self._gate.open_routed_ports(self.task)
        now = asyncio.get_running_loop().time()
        self._listen_since = now if self._listen_since is None else self._listen_since
        waited_s = now - self._listen_since
        is_overdue = (
            waited_s >= not_listening_status.LIMIT_S or self.status.reason is Reason.NOT_LISTENING
        )
        is_new = self.status.state is TaskState.STARTING
        is_revived = self.status.boot_id not in ("", self._boot_id)
        if is_new and await self._wait_for_ports(seen, waited_s):
            return
        if not reason or seen.health or not (is_new or (is_revived and not is_overdue)):
            if is_new and ROUTE in self.task.service_annotations.labels:
                await self._unless(self._stopping, self._report_if_answering(seen))
            elif is_new and self._is_locked_out and not seen.health:
                self._set_state(TaskState.RUNNING, "started", seen, "", Reason.LOCKED_OUT)
            else:
                self._set_state(TaskState.RUNNING, "started", seen)
            is_unchecked = self.status.reason is not Reason.HEALTHY
            if is_new and is_unchecked and boot_watch.is_watched(self.task):
                self._boot = BootWatch(now)
            return
        message, err = (
            (not_listening_status.OVERDUE, reason)
            if is_overdue
            else (not_listening_status.WAITING, "")
        )
        if is_new and (message, err) != (self.status.message, self.status.err):
            code = Reason.NOT_LISTENING if is_overdue else Reason.AWAITING_PORT
            self._set_state(TaskState.STARTING, message, seen, err, code)
        await wait_for_event(self._news, poll_interval_s(waited_s))

    async def _wait_for_ports(self, seen: ObservedContainer, waited_s: float) -> bool:
        """Wait a moment if the task has yet to open its predecessor's ports. Say whether it has."""
        if seen.health == "healthy" or not boot_watch.is_watched(self.task):
            return False
        awaited = () if self._has_run else self.task.awaited_ports
        listeners = await self._executor.listeners(self.task.id) if awaited else None
        missing = listeners is not None and listening_ports.missing(awaited, listeners)
        is_overdue = bool(missing) and waited_s >= listening_ports.WAIT_MAX_S
        self._is_locked_out = is_overdue and await self._executor.is_locked_out(self.task.id)
        if self._executor.container_state(self.task.id) != seen:
            return True
        if missing and not is_overdue:
            if self.status.reason is not Reason.AWAITING_PORT:
                message = not_listening_status.WAITING
                self._set_state(TaskState.STARTING, message, seen, "", Reason.AWAITING_PORT)
            await wait_for_event(self._news, poll_interval_s(waited_s))
            return True
        first_look_s = listening_ports.FIRST_LOOK_S
        if listeners is not None:
            self._listening_ports = listeners.reachable
            first_look_s = listening_ports.SUCCESSOR_LOOK_S
        self._has_run = True
        self._up_since = asyncio.get_running_loop().time()
        self._ports_due_s = self._up_since + first_look_s
        return False

    def _next_look_at_ports(self, seen: ObservedContainer) -> float | None:
        """Return when to look at the task's ports, unless a sample of its boot comes before."""
        due_s = self._ports_due_s
        if due_s is None or not self.status.is_up or seen.health == "healthy":
            return None
        return due_s if self._boot is None or due_s <= self._boot.due_s else None

    async def _has_news_before(self, due_s: float, seen: ObservedContainer) -> bool:
        """Wait until `due_s`, but return True as soon as the task or its container changes."""
        wait_s = due_s - asyncio.get_running_loop().time()
        if wait_s <= 0 or self._news.is_set():
            return self._news.is_set()
        change = self._executor.wait_changed(self.task.id, seen)
        async with race(change, self._news.wait(), timeout_s=wait_s) as (changed, news):
            if changed.done():
                changed.result()
            return changed.done() or news.done()

    async def _watch_ports(self, due_s: float, seen: ObservedContainer) -> None:
        """Look at the task's ports at `due_s`, and report if they have changed."""
        now = asyncio.get_running_loop().time
        if await self._has_news_before(due_s, seen):
            return
        listeners = await self._executor.listeners(self.task.id)
        if self._executor.container_state(self.task.id) != seen:
            return
        age_s = listening_ports.next_look_s(now() - self._up_since)
        self._ports_due_s = None if listeners is None or age_s is None else self._up_since + age_s
        if listeners is not None and listeners.reachable != (self._listening_ports or ()):
            self._listening_ports = listeners.reachable
            self.status = msgspec.structs.replace(self.status, listening_ports=listeners.reachable)
            self._report(self.task, self.status)

    async def _watch_boot(self, boot: BootWatch, seen: ObservedContainer) -> None:
        """Take the next sample of a worker's CPU use, and report if its boot shows or ends."""
        now = asyncio.get_running_loop().time
        if seen.health == "healthy":
            boot.record(None, now())
        else:
            if await self._has_news_before(boot.due_s, seen):
                return
            sample = await self._executor.cpu_sample(self.task)
            if self._executor.container_state(self.task.id) != seen:
                return  # a crash is no end of the boot
            boot.record(sample, now())
        if boot.is_over:
            self._boot = None
        if (boot.reason is Reason.BOOTING) == (self.status.reason is Reason.BOOTING):
            return
        if boot.is_over and self._ports_due_s is not None:
            self._ports_due_s = now()  # the next update may follow at once
        reason = boot.reason
        if reason is Reason.BUSY and seen.health:
            reason = Reason.CHECK_IGNORED
        # Managers take the time of a running task's status for that of its start.
        self._set_state(TaskState.RUNNING, "started", seen, "", reason, at=self.status.timestamp)

    async def _report_if_answering(self, seen: ObservedContainer) -> None:
        """Report that the task runs, unless it answers worse than those that have the requests."""
        now, before = asyncio.get_running_loop().time, self.status.reason
        since = self._check_since = now() if self._check_since is None else self._check_since
        has_failed = before is Reason.BAD_RESPONSE
        has_sidecars = self._sidecars.has_sidecars(self.task.id)
        try:
            cause = await self._gate.check_responses(
                self.task, since, has_failed=has_failed, has_sidecars=has_sidecars
            )
        except Unavailable:  # without a proxy, nothing new is known
            is_held = has_failed or before is Reason.AWAITING_RESPONSE
            cause = Cause(before, self.status.err) if is_held else NO_CAUSE
        if self._executor.container_state(self.task.id) != seen:
            return
        if not cause:
            self._check_since = None
            self._set_state(TaskState.RUNNING, "started", seen)
            return
        if (cause.reason, cause.text) != (before, self.status.err):
            self._set_state(
                TaskState.STARTING, route_gate.AWAITING_RESPONSE, seen, cause.text, cause.reason
            )
        await wait_for_event(self._news, route_gate.retry_delay_s(now() - since))

    def _report_wait(self, reason: str, seen: ObservedContainer | None) -> None:
        if reason and reason != self.status.err:
            self._set_state(
                self.status.state, volume_wait_status.MESSAGE, seen, reason, Reason.VOLUME_IN_USE
            )

    async def _in_turn(self, work: Callable[[Task], Coroutine[Any, Any, None]], done: str) -> None:
        """Wait for a free place in `starts`, and run `work`, unless the task has to stop.

        If `work` hangs, raises ShoalError. Otherwise, managers would wait for the task forever.
        """
        async with self._starts.acquire():
            if self._stopping.is_set():
                return
            try:
                async with asyncio.timeout(HANGS_S) as limit:
                    await work(self.task)
            except TimeoutError as error:
                if not limit.expired():  # the kernel reports this error for file servers, too
                    raise
                raise ShoalError(f"the container was not {done} within {HANGS_S:g} s") from error

    async def _with_retries(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run `work`. If it raises Unavailable, try again, up to `TRIES` times in all.

        There are no more tries when the task has to stop.
        """
        for attempt in range(TRIES):
            try:
                await work()
                return
            except Unavailable as error:
                if attempt == TRIES - 1:
                    raise
                log.warning("task %s: trying again after: %s", self.task.id, error)
            if await wait_for_event(self._stopping, RETRY_S * 2**attempt):
                return

    async def _failed(self, step: TaskStep, error: Exception) -> None:
        """Handle the error of a step.

        If the step was to stop or remove the container, wait a moment. `run` then tries again.
        After any other step, report that the task is FAILED or REJECTED.
        """
        if not isinstance(error, ShoalError):
            log.error("task %s: cannot %s", self.task.id, step.value, exc_info=error)
        text = describe_error(error)
        if step in _STEPS_TO_START and not self._sidecars.has_network(self.task):
            await self._news.wait()  # the end of its owner is no failure of a sidecar
            return
        if step in _STEPS_TO_STOP:
            log.warning("task %s: cannot %s: %s", self.task.id, step.value, text)
            await wait_for_event(self._news, RETRY_S)
            return
        rejected = self.status.state < TaskState.STARTING or isinstance(error, PortTaken)
        state = TaskState.REJECTED if rejected else TaskState.FAILED
        self._set_state(
            state, "", self._executor.container_state(self.task.id), text, error_reason_code(error)
        )

    async def _remove_container(self) -> None:
        """Stop and remove the task's container. Retry until that succeeds."""
        backoff = retry_backoff()
        while True:
            seen = self._executor.container_state(self.task.id)
            try:
                if seen is not None and seen.is_live:
                    await self._stop()
                await self._executor.keep_journals(self.task)
                await self._executor.remove(self.task.id)  # without a container, a socket may exist
                if self._executor.container_state(self.task.id) is None:
                    return
            except Exception as error:  # noqa: BLE001 - keep trying
                log.warning("task %s: cannot remove its container: %s", self.task.id, error)
                await asyncio.sleep(backoff.next_delay_s())

    # Methods for all steps of a task

    def _set_state(
        self,
        state: TaskState,
        message: str,
        seen: ObservedContainer | None,
        err: str = "",
        reason: Reason = Reason.NONE,
        *,
        at: dt.datetime | None = None,
    ) -> None:
        before = self.status
        if (
            state is TaskState.RUNNING
            and seen is not None
            and seen.is_live
            and seen.health == "healthy"
        ):
            reason = reason or Reason.HEALTHY
        if state is TaskState.RUNNING and seen and ignores_check(self.task, before, seen):
            reason = reason or Reason.CHECK_IGNORED
        if state.has_ended or (seen is not None and seen.is_live):
            self._revive = False
        if seen is None:
            container, address, ports = before.container_status, "", before.port_status
        else:
            container = ContainerStatus(
                container_id=seen.id, pid=seen.pid, exit_code=seen.exit_code
            )
            address, ports = seen.node_address, seen.ports
        is_node_full = reason is Reason.OUT_OF_MEMORY and seen and seen.killed_below_limit
        self.status = TaskStatus(
            timestamp=at or self._clock.now(),
            state=state,
            message=message,
            err=err,
            reason_code=reason.value,
            reason_subject=NODE_MEMORY if is_node_full else "",
            container_status=container,
            port_status=ports,
            node_address=address if seen is not None and seen.is_live else before.node_address,
            # Keep the old boot id until the container runs again. If the daemon restarts before
            # that, it still notices that the machine has rebooted.
            boot_id=before.boot_id if self._revive else self._boot_id,
            image_volumes=(before if seen is None else seen).image_volumes,
            image_env=(before if seen is None else seen).image_env,
            anonymous_volumes=(before if seen is None else seen).anonymous_volumes,
            unwritten_volumes=self._writes.paths,
            kept_files=self._kept_files,
            listening_ports=self._listening_ports,
        )
        self._report(self.task, self.status)

    def _note_desired_state(self) -> None:
        if not self.task.desired_state.to_run:
            self._stopping.set()
        self._news.set()

    async def _unless(self, event: asyncio.Event, work: Coroutine[Any, Any, object]) -> None:
        """Run `work`, but cancel it as soon as `event` is set. Raises the errors of `work`."""
        if event.is_set():
            work.close()
            return
        async with race(work, event.wait(), cancel_once=True) as (working, _):
            pass
        if not working.cancelled():
            working.result()  # only now, because its clean-up may fail, too


async def remove_orphaned_container(task_id: str, executor: Executor) -> None:
    """Remove the container of a task that is not assigned here. Retry until that succeeds."""
    backoff = retry_backoff()
    while executor.container_state(task_id) is not None:
        try:
            await executor.remove(task_id)
        except (ShoalError, OSError) as error:
            log.warning("cannot remove the container of task %s: %s", task_id, error)
            await asyncio.sleep(backoff.next_delay_s())
