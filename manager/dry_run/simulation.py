"""Simulates some of the leader's loops on a copy of the store, with nodes that never fail.

The loops are the real ones. But they never have to wait for the start of a task or the end of a
delay, because the time is only a number here. The copy is a fork of the tables, so nothing is
written to the real store. The calculation takes longer in a large cluster, so run it in a thread.
"""

import datetime as dt
import functools
import itertools
import threading
import time
from collections.abc import Callable, Iterable

from msgspec.structs import replace

from common.errors import Unavailable
from common.ids import IdGenerator
from common.model.node import Node, NodeState
from common.model.service import Service, UpdateConfig
from common.model.task import Task, TaskState
from manager.allocator.allocator import Allocator
from manager.control.loop import Loop
from manager.deployments.compose_rules import ComposeRules
from manager.orchestrator.constraint_enforcer import ConstraintEnforcer
from manager.orchestrator.dependencies import runs_to_completion
from manager.orchestrator.node_waits import is_restarting
from manager.orchestrator.orchestrator import Orchestrator
from manager.orchestrator.reconcile_state import node_is_drained, should_run
from manager.orchestrator.volume_home_reconciler import VolumeHomeReconciler
from manager.scheduler.resource_reports import ResourceReports
from manager.scheduler.scheduler import Scheduler
from manager.specs import defaults
from manager.store.change import PROVISIONAL, Event
from manager.store.tables import Tables
from manager.store.view import Tx, View

ROUNDS_MAX = 5000
HORIZON = dt.timedelta(days=1)  # simulated time after which the simulation ends
DEADLINE_S = 20.0  # seconds of calculation after which the simulation is given up
STEPS = 20  # approximate maximum number of steps in which an update is simulated
_YIELD_S = 0.0005  # seconds of a short break, in which the daemon's event loop can run


class Simulation:
    """A simulated cluster.

    Call `apply_change` with a change, then `run`, and read the result from `view`. If another
    thread sets `stop`, the calculation ends soon with Unavailable.
    """

    def __init__(
        self,
        *,
        view: View,
        ids: IdGenerator,
        now: dt.datetime,
        stop: threading.Event,
        reports: ResourceReports,
    ) -> None:
        self._stop = stop
        self._tables = _without_restarts(view, now)
        self._version = view.version
        self._now = now
        self._until = now + HORIZON
        self._changed_at = now
        self._ends = time.monotonic() + DEADLINE_S
        # The orchestrator gets only events about simulated changes. So updates of other services
        # that are in progress are not simulated.
        self._loops: tuple[Loop, ...] = (
            orchestrator := Orchestrator(ids, stacks=ComposeRules()),
            ConstraintEnforcer(),
            VolumeHomeReconciler(),
            allocator := Allocator(),
            scheduler := Scheduler(reports, polls=False, stacks=ComposeRules()),
        )
        self._tasks: dict[str, None] = {}  # ids of tasks for which a node may have work to do
        self.services: dict[str, None] = {}  # ids of services whose tasks have changed
        for _ in itertools.chain(
            orchestrator.load_dependencies(view),
            allocator.load_state(self.view),
            scheduler.load_state(self.view),
        ):
            self._pause()

    @property
    def view(self) -> View:
        """Return the current state of the simulated cluster."""
        return View(self._tables.fork(), self._version)

    def apply_change(self, change: Callable[[Tx], object]) -> None:
        """Apply `change`, and inform the loops. Raises the errors of `change`."""
        tx = Tx(self._tables.fork(), self._version, self._now, PROVISIONAL + 1)
        change(tx)
        self._tables, self._version = tx.fork(), self._version + 1
        tx.set_commit_index(self._version)
        for event in tx.events:
            self._changed_at = self._now
            if isinstance(event.object, Task):
                self._tasks[event.object.id] = None
                self.services[event.object.service_id] = None
            for loop in self._loops:
                loop.on_event(event)

    def preview_change(self, change: Callable[[Tx], object]) -> list[Event]:
        """Return the changes that `change` would write now, without writing them.

        Raises the errors of `change`.
        """
        tx = Tx(self._tables.fork(), self._version, self._now, PROVISIONAL + 1)
        change(tx)
        return tx.events

    def run(self) -> None:
        """Run the loops until nothing is left to do, or until the simulated time reaches HORIZON.

        Raises Unavailable if the calculation takes too long.
        """
        for _ in range(ROUNDS_MAX):
            self._pause()
            wanted = [loop for loop in self._loops if loop.is_dirty or self._due(loop)]
            for loop in wanted:
                self.apply_change(functools.partial(_reconcile, loop, self._now))
            if not wanted and not self._run_nodes() and not self._advance_clock():
                return
        raise _too_long()

    def _pause(self) -> None:
        """Let the daemon's event loop run. Raises Unavailable if the calculation has to end."""
        if self._stop.wait(_YIELD_S) or time.monotonic() > self._ends:
            raise _too_long()

    def speed_up_updates(self, ids: Iterable[str]) -> None:
        """Let the updates of these services use a few large steps, without delays."""

        def change(tx: Tx) -> None:
            for id in ids:
                service = tx.get(Service, id)
                if service is not None and not service.spec.mode.is_job:
                    tasks = tx.find(Task, service_id=id)
                    tx.put(_with_fast_updates(service, sum(map(should_run, tasks))))

        self.apply_change(change)

    def finish_starts(self, ids: Iterable[str]) -> None:
        """Mark the starting tasks of these services as running.

        Tasks that report an error, and tasks on a node that is drained or down, are left alone.
        """

        def change(tx: Tx) -> None:
            for task in (task for id in sorted(ids) for task in tx.find(Task, service_id=id)):
                is_starting = task.status.state < TaskState.RUNNING and not task.status.err
                may_stay = not node_is_drained(tx.get(Node, task.node_id))
                if is_starting and may_stay and _next(tx, task) is TaskState.RUNNING:
                    tx.put(replace(task, status=replace(task.status, state=TaskState.RUNNING)))

        self.apply_change(change)

    def _due(self, loop: Loop) -> bool:
        return loop.wake_at is not None and loop.wake_at <= self._now

    def _run_nodes(self) -> bool:
        """Let the nodes complete their work. Return whether there was any work."""
        tasks, self._tasks = self._tasks, {}

        def report(tx: Tx) -> None:
            for id in tasks:
                task = tx.get(Task, id)
                if task is None or (state := _next(tx, task)) is task.status.state:
                    continue
                if state is TaskState.RUNNING and _runs_once(tx, task):
                    state = TaskState.COMPLETE
                tx.put(replace(task, status=replace(task.status, state=state, timestamp=self._now)))

        before = len(self._tasks)
        self.apply_change(report)
        return len(self._tasks) > before

    def _advance_clock(self) -> bool:
        """Advance the simulated clock at least to the earliest `wake_at` of the loops.

        Return False if no loop has a `wake_at`, or if all are after the end of the simulation.
        """
        moments = [loop.wake_at for loop in self._loops if loop.wake_at is not None]
        moment = min(moments, default=None)
        if moment is None or moment > self._until:
            return False
        # A loop may poll for something that never happens here, such as the return of a node. So
        # the steps grow while nothing changes.
        unchanged_for = self._now - self._changed_at
        self._now = min(max(moment, self._now + unchanged_for), self._until)
        return True


def _without_restarts(view: View, now: dt.datetime) -> Tables:
    """Return a copy in which nodes have finished starting their tasks again after a reboot."""
    tx = Tx(view.fork(), view.version, now, PROVISIONAL + 1)
    for task in filter(is_restarting, view.all(Task)):
        tx.put(replace(task, status=replace(task.status, reason_code="")))
    tables = tx.fork()
    tx.set_commit_index(view.version)
    return tables


def _too_long() -> Unavailable:
    return Unavailable("the dry run takes too long; try a smaller change")


def _reconcile(loop: Loop, now: dt.datetime, tx: Tx) -> None:
    loop.reconcile(tx, now)


def _next(view: View, task: Task) -> TaskState:
    """Return the next state of `task`.

    The state stays the same if the task is not on a node, or if this node is down or removed.
    """
    state, desired = task.status.state, task.desired_state
    if not state.on_node:
        return state
    node = view.get(Node, task.node_id)
    if node is None or node.status.state is NodeState.DOWN:
        return state
    return TaskState.SHUTDOWN if not desired.to_run else max(state, desired)


def _runs_once(view: View, task: Task) -> bool:
    """Whether `task` ends by itself, like a migration that others await."""
    service = view.get(Service, task.service_id)
    return service is not None and runs_to_completion(view, service)


def _with_fast_updates(service: Service, tasks: int) -> Service:
    return replace(
        service,
        spec=replace(
            service.spec,
            update_config=_fast(service.spec.update_config, tasks),
            rollback_config=_fast(service.spec.rollback_config, tasks),
        ),
    )


def _fast(config: UpdateConfig | None, tasks: int) -> UpdateConfig:
    at_once = defaults.update_rules(config).parallelism
    wide = max(at_once, -(-tasks // STEPS)) if at_once else 0
    fast = replace(config or UpdateConfig(), parallelism=wide, delay=0, monitor=0)
    # A rollback would remove the tasks that fit on no node, which the plan has to show.
    return replace(fast, failure_action="pause") if fast.failure_action == "rollback" else fast
