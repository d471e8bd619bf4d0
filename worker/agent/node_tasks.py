"""Runs all tasks of this node, and stores and reports their states.

Each task has a TaskManager. The task database keeps the tasks for a restart of the daemon, and the
reporter holds the states that the managers of the cluster have not stored yet.
"""

import asyncio
import logging
import os
from collections.abc import Callable, Coroutine, Iterable
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from common.clock import Clock
from common.errors import Unavailable
from common.model.task import Task, TaskState, TaskStatus
from common.protocol.dispatcher import Assign, task_fingerprint
from common.protocol.endpoint_table import UnorderedDigest
from common.protocol.task_usage import TaskUsage
from common.protocol.timeouts import WORK_S
from worker.agent import write_watch
from worker.agent.executor import Executor
from worker.agent.polling import poll_until
from worker.agent.route_gate import RouteGate
from worker.agent.sidecar_gate import SidecarGate
from worker.agent.status_reporter import StatusReporter, can_batch_status, is_starting_or_stopping
from worker.agent.task_db import TaskDatabase
from worker.agent.task_manager import Evictions, TaskManager, remove_orphaned_container
from worker.agent.volume_fence import VolumeFence
from worker.engine.concurrency_limit import ConcurrencyLimit

log = logging.getLogger(__name__)

# After a start of the daemon, wait up to this many seconds for a manager before starting tasks from
# the database. The manager may have stopped them while this node was offline.
OFFLINE_START_S = 5.0
_BOOT = "boot"  # name under which the database stores the machine's boot id
# stands for the driver of cluster volumes; no real volume driver can have this name
_CLUSTER = "cluster/"


class NodeTasks:
    """The tasks of this node."""

    def __init__(
        self,
        executor: Executor,
        task_db: Path,
        clock: Clock,
        boot_id: str,
        starts: int,
        *,
        gate: RouteGate,
        has_leader: Callable[[], bool] = lambda: True,
        evictions: Evictions | None = None,
    ) -> None:
        """Prepare to run tasks; `resume_stored_tasks` starts this.

        - `task_db`: path of the task database.
        - `boot_id` is different after each reboot of the machine. After a reboot, the containers
          that should run are started again.
        - `starts`: how many containers can be created or started at the same time; 0: twice the
          number of CPUs. Containers with different volume drivers are counted separately. If a
          start takes more than `WORK_S` seconds, it does not count any more: a plugin may hang.
        - `has_leader`: whether the node has a session. If not, it restarts ended tasks itself.
        """
        self.reporter = StatusReporter()
        self._evictions = evictions
        self._executor = executor
        self._gate = gate
        self._database = TaskDatabase(task_db)
        self._clock = clock
        self._has_leader = has_leader
        self._boot_id = boot_id
        self._starts_max = starts or 2 * (os.cpu_count() or 1)
        # Limits for simultaneous starts, by the volume drivers that the tasks use.
        self._starts: dict[frozenset[str], ConcurrencyLimit] = {}
        self._task_managers: dict[str, TaskManager] = {}  # by task id
        self._fence = VolumeFence(executor, self.find)
        self._sidecars = SidecarGate(executor)
        # The newest work for each task, which waits for earlier work for the same task.
        self._running: dict[str, asyncio.Task[None]] = {}
        self._fingerprints: dict[str, tuple[str, str]] = {}
        self._digest = UnorderedDigest()
        # Set when a manager has sent this node's tasks, or after `OFFLINE_START_S` seconds. Before
        # that, no container is started.
        self._may_start = asyncio.Event()
        self._has_unwritten = asyncio.Event()  # set when a task reports an unwritten volume
        self._group: asyncio.TaskGroup | None = None
        self._background: list[asyncio.Task[None]] = []

    @property
    def digest(self) -> str:
        """The digest of the assigned tasks, to compare with the manager's."""
        return self._digest.hex

    async def resume_stored_tasks(self, group: asyncio.TaskGroup) -> None:
        """Continue the tasks in the database. Their running containers are kept.

        All work runs in `group`.
        """
        self._group = group
        entries, facts = await self._database.open()
        rebooted = bool(self._boot_id) and facts.get(_BOOT, self._boot_id) != self._boot_id
        if self._boot_id:
            self._database.put_metadata(_BOOT, self._boot_id)
        for entry in entries:
            self.reporter.record(entry.task.id, entry.status)
            self._run_task(entry.task, entry.status, revive=rebooted)
        self._background = [
            group.create_task(self._start_without_manager(), name="offline start"),
            group.create_task(self._database.run(), name="task database"),
            group.create_task(self._watch_writes(), name="first writes to volumes"),
        ]

    async def remove_all(self) -> None:
        """Remove all tasks and their containers.

        Then end the work that `resume_stored_tasks` has started.
        """
        for task_id in list(self._task_managers):
            self._drop(task_id)
        await asyncio.gather(*self._running.values())
        for work in self._background:
            work.cancel()

    async def close(self) -> None:
        """Write the last changes to the database. Call this when the group has ended."""
        self._group = None
        await self._database.close()

    def apply_assignment(self, assign: Assign) -> None:
        """Add, change and remove tasks as a manager has requested."""
        if assign.complete:
            self._keep_only({task.id for task in assign.tasks})
        else:
            for task_id in assign.removed_tasks:
                self._drop(task_id)
        for task in assign.tasks:
            self._assign(task)
        self._may_start.set()

    async def stop_for_good(self, task_ids: Iterable[str]) -> None:
        """Stop tasks as a manager would. Neither a reboot nor a manager starts them again.

        Returns when their containers have ended. Raises Unavailable if the disk does not store it.
        """
        stopping = [self._task_managers[id] for id in task_ids if id in self._task_managers]
        for task_manager in stopping:
            task_manager.update(replace(task_manager.task, desired_state=TaskState.SHUTDOWN))
            self._database.put(task_manager.task, task_manager.status)

        def is_stopped(task_manager: TaskManager) -> bool:
            seen = self._executor.container_state(task_manager.task.id)
            # A start that is under way has no live container yet.
            is_over = task_manager.status.state.has_ended or not self.find(task_manager.task.id)
            return is_over and (seen is None or not seen.is_live)

        async def are_stopped() -> bool:
            return all(map(is_stopped, stopping))

        await poll_until(are_stopped)
        if not await self._database.flush(sync=True):
            raise Unavailable(
                "the tasks are stopped, but the disk does not store that, so a reboot would start "
                "them; free space on it, or switch the machine off"
            )

    def all(self) -> list[Task]:
        """Return all assigned tasks."""
        return [task_manager.task for task_manager in self._task_managers.values()]

    def unfinished(self) -> list[Task] | None:
        """Return the tasks that have not ended, or None before `resume_stored_tasks` has run.

        An ended task counts until the leader has seen its end, because its successor may need the
        same image and volumes. Without a leader, this can take long.
        """
        if not self._background:
            return None
        return [
            one.task
            for one in self._task_managers.values()
            if not one.status.state.has_ended or one.task.desired_state <= TaskState.RUNNING
        ]

    async def wait_started(self, task_id: str) -> bool:
        """Wait until a task's container has started, or will not start any more.

        Return False if the task has no container, or is not assigned to this node.
        """
        task_manager = self._task_managers.get(task_id)
        return task_manager is not None and await task_manager.wait_started()

    async def usage(self, task_ids: tuple[str, ...]) -> tuple[TaskUsage, ...]:
        """Return the CPU and memory use of those tasks in `task_ids` that run on this node."""
        found = [await self._executor.usage(id) for id in task_ids if id in self._task_managers]
        return tuple(each for each in found if each is not None)

    def find(self, task_id: str) -> Task | None:
        """Return the task with this id, if it is assigned to this node."""
        task_manager = self._task_managers.get(task_id)
        return None if task_manager is None else task_manager.task

    async def _start_without_manager(self) -> None:
        await asyncio.sleep(OFFLINE_START_S)
        self._may_start.set()

    async def _watch_writes(self) -> None:
        while True:
            self._has_unwritten.clear()
            watched = [one for one in self._task_managers.values() if one.awaits_first_write]
            for task_manager in watched:
                await task_manager.check_writes()
            if not watched:
                await self._has_unwritten.wait()
            await asyncio.sleep(write_watch.INTERVAL_S)

    def _keep_only(self, wanted: set[str]) -> None:
        """Remove all tasks except those with an id in `wanted`, and containers without a task."""
        for task_id in [id for id in self._task_managers if id not in wanted]:
            self._drop(task_id)
        for task_id in self._executor.task_ids():
            if task_id not in wanted and task_id not in self._running:
                self._remove_container(task_id)

    def _assign(self, task: Task) -> None:
        self._update_digest(task.id, task)
        task_manager = self._task_managers.get(task.id)
        if task_manager is None:
            task_manager = self._run_task(task, task.status)
        else:
            task_manager.update(task)
            if _is_outdated(task.status, task_manager.status):
                self.reporter.record(task.id, task_manager.status)
        self._database.put(task_manager.task, task_manager.status)

    def _run_task(self, task: Task, status: TaskStatus, *, revive: bool = False) -> TaskManager:
        task_manager = TaskManager(
            task,
            status,
            self._executor,
            self._slots(task),
            self._clock,
            self._report,
            may_start=self._may_start,
            fence=self._fence,
            gate=self._gate,
            boot_id=self._boot_id,
            revive=revive,
            has_leader=self._has_leader,
            evictions=self._evictions,
            sidecars=self._sidecars,
        )
        self._task_managers[task.id] = task_manager
        if status.unwritten_volumes:
            self._has_unwritten.set()
        self._run_in_order(task.id, task_manager.run)
        return task_manager

    def _slots(self, task: Task) -> ConcurrencyLimit:
        """Return the object that limits how many tasks like this one start at the same time.

        Tasks with the same volume drivers share a limit, so that a driver that hangs does not delay
        other tasks. Cluster volumes count as one driver.
        """
        container = task.spec.container_spec
        drivers = container.volume_drivers if container is not None else frozenset()
        if task.volumes:
            drivers |= {_CLUSTER}
        return self._starts.setdefault(drivers, ConcurrencyLimit(WORK_S, self._starts_max))

    def _drop(self, task_id: str) -> None:
        """Remove a task that is no longer assigned to this node."""
        self._update_digest(task_id, None)
        self.reporter.forget_task(task_id)
        self._database.delete_task(task_id)
        task_manager = self._task_managers.pop(task_id, None)
        if task_manager is not None:
            task_manager.remove()

    def _remove_container(self, task_id: str) -> None:
        """Remove the container of a task that is not assigned to this node."""
        log.info("removing the container of task %s, which is not assigned here", task_id)
        self._run_in_order(task_id, lambda: remove_orphaned_container(task_id, self._executor))

    def _run_in_order(self, task_id: str, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run `work` for a task as soon as earlier work for the same task has ended."""
        assert self._group is not None
        running = self._group.create_task(_after(self._running.get(task_id), work))
        self._running[task_id] = running
        running.add_done_callback(lambda done: self._ended(task_id, done))

    def _ended(self, task_id: str, done: asyncio.Task[None]) -> None:
        if self._running.get(task_id) is done:
            del self._running[task_id]

    def _update_digest(self, task_id: str, task: Task | None) -> None:
        old = self._fingerprints.pop(task_id, None)
        if old is not None:
            self._digest.remove(old)
        if task is not None:
            self._fingerprints[task_id] = new = task_fingerprint(task)
            self._digest.add(new)

    def _report(self, task: Task, status: TaskStatus) -> None:
        if task.id not in self._task_managers:
            return
        self._database.put(task, status)
        if status.unwritten_volumes:
            self._has_unwritten.set()
        waits = can_batch_status(task, status) and any(
            one.task.service_id == task.service_id and is_starting_or_stopping(one.task, one.status)
            for one in reversed(self._task_managers.values())
        )
        self.reporter.record(task.id, status, waits=waits)


def _is_outdated(known: TaskStatus, own: TaskStatus) -> bool:
    """Whether the cluster lacks this node's last report of a task, as after a restore."""
    if own.state > known.state or own.image_volumes != known.image_volumes:
        return True
    if own.image_env != known.image_env or own.listening_ports != known.listening_ports:
        return True
    if own.anonymous_volumes != known.anonymous_volumes:
        return True
    if own.unwritten_volumes != known.unwritten_volumes:
        return True
    if own.is_up and known.state is TaskState.RUNNING and not known.is_up:
        return True
    # A task stays RUNNING through a reboot, but no request reaches it with its status from before.
    has_moved = (own.boot_id, own.node_address) != (known.boot_id, known.node_address)
    return has_moved and own.state is known.state is TaskState.RUNNING


async def _after(
    before: asyncio.Task[None] | None, work: Callable[[], Coroutine[Any, Any, None]]
) -> None:
    if before is not None:
        await asyncio.wait([before])
    await work()
