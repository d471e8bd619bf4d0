"""Runs the store, the API and the leader's real loops, and connects the machines to them.

There is no Raft and no dispatcher, and all loops share one task, because the finder needs many
sequences more than it needs these parts.
"""

import asyncio
import datetime as dt
import functools
import random
from collections.abc import Callable, Coroutine, Generator, Sequence
from typing import Any
from unittest.mock import Mock

from msgspec.structs import replace

from common.errors import Conflict, Unavailable
from common.ids import IdGenerator
from common.model.backups import BackupPlan
from common.model.node import EngineDescription, Node, NodeState
from common.model.task import Task, TaskState, TaskStatus
from common.protocol import local_volumes as actions
from common.protocol.local_volumes import VolumeReply, VolumeRequest
from common.version import VERSION
from manager import leader_loops
from manager.api.api import Api
from manager.backups.jobs.backup_jobs import BackupJobs
from manager.backups.restore.coordinator import RestoreCoordinator
from manager.control.loop import Loop
from manager.deployments.compose_rules import ComposeRules
from manager.deployments.deployer import Deployer
from manager.dispatcher import node_status, status_updates
from manager.orchestrator.constraint_enforcer import ConstraintEnforcer
from manager.orchestrator.cron_jobs import CronJobs
from manager.orchestrator.task_reaper import Reaper
from manager.orchestrator.volume_home_reconciler import VolumeHomeReconciler
from manager.routes.monitor import RouteMonitor
from manager.scheduler.scheduler import Scheduler
from manager.state_backups.restored_state import build_restored_state, raft_index_after_restore
from manager.store import snapshot_codec
from manager.store.store import Store, Tx, View
from manager.verdicts.route_checks import RouteChecks
from manager.volume_operations.reverts import VolumeReverts
from manager.volume_operations.stack_ownership import VolumeOwnerReconciler
from manager.volume_operations.volume_moves import VolumeMoves
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock, MemoryProposer
from tests.support.finders.volume_finder.machines import Copy, Machine
from tests.support.finders.volume_finder.reports import Reports

AGENT_S = 0.2  # until an agent acts on its assignments
COPY_S = 2.0  # until a volume is copied
DOWN_S = 8.0  # until a silent node is marked down
GRACE = dt.timedelta(seconds=10)  # from then until its tasks are replaced
# The deployer looks four times a second at a deployment that waits, which would cost most of the
# run. So timers of loops fire late, as they may on a busy leader.
TIMER_MIN_S = 4.0
PASSES_MAX = 500  # in one instant; more mean that loops undo each other's work


class Cluster:
    def __init__(
        self,
        machines: Sequence[Machine],
        group: asyncio.TaskGroup,
        on_connect: Callable[[Machine], None],
    ) -> None:
        self._on_connect = on_connect
        self.machines = machines
        self.clock = LoopClock()
        self.ids = IdGenerator(random.Random(1))
        self._group = group
        self._joins = 0
        self._term: list[asyncio.Task[Any]] = []
        self._sessions: dict[Machine, asyncio.Task[None]] = {}
        self._reporting: set[Machine] = set()
        self._news = asyncio.Event()
        self._open(Store(self.clock))

    def _open(self, store: Store) -> None:
        def unused(*_: object) -> Any:
            raise AssertionError("the finder changes no certificate and no token")

        store.become_leader(MemoryProposer(store))
        self.store = store
        self.api = Api(
            store=store,
            ids=self.ids,
            clock=self.clock,
            managers=tuple,
            new_token=unused,
            new_unlock_key=unused,
            new_root=unused,
        )

    async def begin(self) -> None:
        await self.store.update(lambda tx: tx.put(build.cluster(waits_for_homes=True)))
        for machine in self.machines:
            await self._admit(machine)
        await self.elect()

    # The leader

    def in_term(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run `work` until this leader is lost."""
        self._term.append(task := self._group.create_task(work))
        return task

    async def end_term(self) -> None:
        for machine in self.machines:
            machine.is_connected = False
        while tasks := self._term:
            self._term = []
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        self._reporting.clear()

    async def elect(self) -> None:
        await self.end_term()
        await self.store.update(node_status.set_all_unknown)
        store, ids, clock = self.store, self.ids, self.clock
        asks: Any = self
        self.reports = Reports(store, asks)
        self.moves = VolumeMoves(
            store=store,
            asks=asks,
            listener_of=lambda _: "192.0.2.1:1",
            planner=self.api.planner,
            clock=clock,
            ids=ids,
        )
        self.restores = RestoreCoordinator(
            store=store, repository=Mock(), moves=self.moves, clock=clock, ids=ids
        )
        self.returns = VolumeReverts(store=store, moves=self.moves, ids=ids)
        loops: list[Loop] = [
            *leader_loops.service_loops(ids, Scheduler(stacks=ComposeRules())),
            Deployer(
                self.api.deployments, RouteChecks(store, clock, RouteMonitor(store, clock, ""))
            ),
            CronJobs(),
            BackupJobs(ids),
            ConstraintEnforcer(),
            VolumeHomeReconciler(),
            VolumeOwnerReconciler(),
            Reaper(),
        ]
        for work in (self._lead(loops), self.moves.run(), self.reports.run(), self._agents()):
            self.in_term(work)
        for node in store.view().find(Node):
            self.in_term(self._give_up(node.id))
        for machine in self.machines:
            self.reconnect(machine)

    async def _lead(self, loops: list[Loop]) -> None:
        """Do what `manager.control.loop.run` does, for all loops in turn."""
        store, clock = self.store, self.clock
        kinds = [(loop, getattr(loop, "kinds", None)) for loop in loops]

        def observe() -> None:
            for event in watcher.take_events():
                if isinstance(event.object, Task):
                    self._news.set()
                for loop, wanted in kinds:
                    if wanted is None or type(event.object) in wanted:
                        loop.on_event(event)

        def is_due(loop: Loop) -> bool:
            return loop.is_dirty or ((at := loop.wake_at) is not None and at <= now)

        with store.watch() as watcher:
            view = store.view()
            for loop in loops:
                for _ in loop.load_state(view):
                    pass
            while True:
                for _ in range(PASSES_MAX):
                    observe()
                    now = clock.now()
                    if (due := next(filter(is_due, loops), None)) is None:
                        break
                    await store.update(functools.partial(due.reconcile, now=now))
                else:
                    raise AssertionError(f"the loops do not come to rest: {type(due).__name__}")
                first = min(filter(None, (loop.wake_at for loop in loops)), default=None)
                await watcher.wait(first and max((first - now).total_seconds(), TIMER_MIN_S))

    # Sessions

    def node_of(self, machine: Machine) -> Node | None:
        return self.store.view().get(Node, machine.node_id)

    def reconnect(self, machine: Machine) -> None:
        """End the machine's session, and begin a new one if the machine can."""
        if session := self._sessions.pop(machine, None):
            session.cancel()
            self.reports.disconnect(machine)
            self.in_term(self._give_up(machine.node_id))
        machine.is_connected = False
        if machine.is_on and not machine.is_cut_off:
            self._sessions[machine] = self.in_term(self._connect(machine))

    async def _connect(self, machine: Machine) -> None:
        await asyncio.sleep(machine.lag_s)
        if (node := self.node_of(machine)) is None:
            machine.end_containers(TaskState.SHUTDOWN)
            return
        machine.is_connected = True
        await self.reports.connect(machine, node.description)
        self._on_connect(machine)
        self._news.set()

    async def _give_up(self, node_id: str) -> None:
        await asyncio.sleep(DOWN_S)
        node = self.store.view().get(Node, node_id)
        if node and node.status.state is not NodeState.DOWN and not self._connected(node_id):
            await self.store.update(
                lambda tx: node_status.set_down(tx, [node_id], tx.now, grace=GRACE)
            )

    def _connected(self, node_id: str) -> Machine | None:
        return next((m for m in self.machines if m.is_connected and m.node_id == node_id), None)

    async def _admit(self, machine: Machine) -> None:
        self._joins += 1
        machine.node_id = f"node{self._joins}of{machine.name}"
        node = build.node(
            machine.name, id=machine.node_id, index=self._joins, state=NodeState.UNKNOWN
        )
        described = replace(node.description, engine=EngineDescription(engine_version=VERSION))
        await self.store.update(lambda tx: tx.put(replace(node, description=described)))

    async def join_again(self, machine: Machine) -> None:
        if machine.is_connected:
            await self.store.update(
                lambda tx: node_status.set_down_on_leave(tx, machine.node_id, tx.now)
            )
        machine.containers.clear()
        machine.is_on = False
        self.reconnect(machine)
        await self._admit(machine)
        machine.is_on, machine.is_cut_off = True, False
        self.reconnect(machine)

    async def _agents(self) -> None:
        def write(tx: Tx) -> None:
            status_updates.store_statuses(tx, statuses, nodes)

        while True:
            await self._news.wait()
            await asyncio.sleep(AGENT_S)
            self._news.clear()
            view, now = self.store.view(), self.clock.now()
            statuses: dict[str, TaskStatus] = {}
            nodes: dict[str, str] = {}
            for machine in self.machines:
                if not machine.is_connected or (node := self.node_of(machine)) is None:
                    continue
                tasks = view.find(Task, node_id=node.id)
                for id, state in machine.work(tasks, node.description).items():
                    statuses[id], nodes[id] = machine.status(id, state, now), node.id
                self.volumes_changed(machine)
            if statuses:
                await self.store.update(write)

    def volumes_changed(self, machine: Machine) -> None:
        async def report() -> None:
            await asyncio.sleep(machine.lag_s)
            self._reporting.discard(machine)
            if machine.is_connected:
                self.reports.send(machine)

        is_free = machine.is_connected and machine not in self._reporting
        if is_free and self.reports.has_news(machine):
            self._reporting.add(machine)
            self.in_term(report())

    async def request(
        self, node_id: str, request: VolumeRequest, *_: object, **__: object
    ) -> VolumeReply:
        """Take the place of `VolumeRequests.request`."""

        def reach(id: str) -> Machine:
            if (machine := self._connected(id)) is None:
                raise Unavailable(f"node {id} is not connected; try again in a moment")
            return machine

        reach(node_id)
        await asyncio.sleep(COPY_S if request.action == actions.FETCH else 0.02)
        machine = reach(node_id)
        if request.action != actions.FETCH:
            reply = machine.serve(request)
            self.volumes_changed(machine)
            return reply
        if request.name in machine.volumes:
            raise Conflict(f"a volume {request.name} is on this node already; remove it first")
        source = reach(request.peer).find(request.name)
        copy = Copy(set(source.writes), source.stack, moved_by=request.move_id)
        machine.incoming[request.move_id] = copy
        return VolumeReply(request_id="", is_done=True)

    # Backups of the cluster

    async def restore(self, backup: View, recovering: BackupPlan | None = None) -> None:
        """Lose all managers, and go on with the state of `backup`."""
        await self.end_term()
        await self.store.close()
        index = raft_index_after_restore(self.store.version, dt.timedelta())
        tables = _result(
            build_restored_state(backup.fork(), backup.find(Node)[0], index, recovering)
        )
        store = Store(self.clock)
        loading = store.begin_restore(index)
        for piece in snapshot_codec.encode_chunks(tables):
            loading.add_chunk(piece)
        for _ in loading.end():
            pass
        loading.activate()
        self._open(store)
        await self.elect()


def _result(steps: Generator[None, None, Any]) -> Any:
    try:
        while True:
            next(steps)
    except StopIteration as end:
        return end.value
