"""Nodes with little memory under all loops of the leader, one simulated second at a time.

An image says how its tasks behave: "app:400" grows to 400 MiB, "leak:5" grows by 5 MiB each second,
and "broken:400" exits at its start. "bursts:400" has 100 MiB, and 400 for five seconds in each
five minutes. "heavy:400" runs only once it has its 400 MiB.
"errors:400" runs, but answers 500 on its route.
A node that runs out of memory kills a task that is starting, or else its largest one.
"""

import asyncio
import random
import threading
from functools import partial
from typing import Any

from msgspec.structs import replace

from common.model.cluster import Cluster
from common.model.node import Node, NodeState
from common.model.service import ReplicatedService, Service, ServiceMode, UpdateConfig
from common.model.task import Task, TaskState
from common.protocol.node_resources import ResourceReport, TaskMemory
from common.reason_codes import NODE_MEMORY, Cause, Reason
from manager.dry_run.planner import DryRunPlan, Planner
from manager.store.store import Tx
from tests.support import build
from tests.support.fakes.fake_agents import image_of
from tests.support.fakes.memory_proposer import LoopClock, memory_store
from tests.support.simulation.loops import Loops
from tests.support.simulation.product_leader import manager_components
from worker.pressure.resource_reporter import ResourceReporter
from worker.proxy import http_error_grace
from worker.proxy.http_status_check import BadResponse

MIB = 1 << 20
START_FIRST = UpdateConfig(order="start-first")
_GROWTH_MIB = 100  # of an app in each second


class SmallNodes:
    """`memory` has the MiB that each node has for tasks."""

    def __init__(self, **memory: int) -> None:
        self.memory = memory
        self.disk = dict.fromkeys(memory, 4000)
        self.swap = 0  # MiB on each node
        self.is_guarded = True
        self.store = memory_store()
        self.kills: list[Task] = []
        self._rng = random.Random(1)
        self._ages: dict[str, int] = {}  # of the tasks that have a process
        self._reporters = {id: ResourceReporter(partial(self._measure, id)) for id in memory}
        self.extra: dict[str, int] = {}  # MiB that each task of a service takes on top, by its name
        self.stuck_in: dict[str, TaskState] = {}  # by service: its new tasks get no further

    async def __aenter__(self) -> "SmallNodes":
        sizes = enumerate(self.memory.items(), 1)
        nodes = [build.node(id, index=n, memory=(size + 320) * MIB) for n, (id, size) in sizes]
        await self.store.update(lambda tx: [tx.put(each) for each in (build.cluster(), *nodes)])
        self.new_leader()
        await self.wait(1)
        return self

    async def __aexit__(self, *error: object) -> None:
        pass

    def new_leader(self) -> None:
        components = manager_components(self.store, self._rng)
        self.services = components.api.services
        self.reports = components.api.resource_reports
        self.loops = Loops(self.store, *components.create_leader_components().loops)

    async def create(self, name: str, image: str, **settings: Any) -> None:
        await self.services.create(build.service(name, image=image, **settings).spec)

    def service(self, name: str) -> Service:
        return self.services.get(name)

    def _released(self, name: str, image: str, **changes: Any) -> Any:
        spec = self.service(name).spec
        template = spec.task_template
        assert template.container_spec is not None
        container = replace(template.container_spec, image=image)
        return replace(spec, task_template=replace(template, container_spec=container, **changes))

    async def release(self, name: str, image: str, **changes: Any) -> None:
        version = self.service(name).version.index
        await self.services.update(name, version, self._released(name, image, **changes))

    async def scale(self, name: str, replicas: int) -> None:
        service = self.service(name)
        mode = ServiceMode(replicated=ReplicatedService(replicas=replicas))
        await self.services.update(name, service.version.index, replace(service.spec, mode=mode))

    async def limit_history(self, limit: int) -> None:
        [cluster] = self.store.view().find(Cluster)
        kept = replace(cluster.spec.orchestration, task_history_retention_limit=limit)
        spec = replace(cluster.spec, orchestration=kept)
        await self.store.update(lambda tx: tx.put(replace(cluster, spec=spec)))

    async def add_node(self, id: str, memory: int) -> None:
        self.memory[id] = memory
        self.disk[id] = 4000
        self._reporters[id] = ResourceReporter(partial(self._measure, id))
        await self.store.update(lambda tx: tx.put(build.node(id, index=len(self.memory))))
        await self.wait(1)

    async def plan(self, name: str, image: str) -> DryRunPlan:
        service = self.service(name)
        changed = replace(service, spec=self._released(name, image), spec_version=None)
        planner = Planner(self.store, LoopClock(), reports=self.reports)
        view = self.store.view()
        return planner._calculate(
            view, self.reports.copy(), lambda tx: tx.put(changed), threading.Event(), lambda *_: ()
        )

    async def power(self, node_id: str, *, on: bool) -> None:
        node = self.store.view().get(Node, node_id)
        assert node is not None
        state = NodeState.READY if on else NodeState.DOWN
        status = replace(node.status, state=state, down_since=None if on else self.loops.now)
        await self.store.update(lambda tx: tx.put(replace(node, status=status)))
        self.reports.on_node_down(node_id)
        for task in self.store.view().find(Task, node_id=node_id):
            self._ages.pop(task.id, None)

    async def crash(self, task: Task) -> None:
        await self.store.update(lambda tx: self._set_state(tx, task, TaskState.FAILED))

    def tasks(self, name: str) -> list[Task]:
        return self.store.view().find(Task, service_id=self.service(name).id)

    def serving(self, name: str) -> list[Task]:
        running = (task for task in self.tasks(name) if task.status.state is TaskState.RUNNING)
        return [task for task in running if task.id in self._ages]

    def waiting(self, name: str) -> list[Task]:
        pending = (task for task in self.tasks(name) if task.status.state is TaskState.PENDING)
        return [task for task in pending if task.desired_state.to_run]

    async def wait(self, seconds: int) -> None:
        for _ in range(seconds):
            await self.loops.settle()
            await asyncio.sleep(1)
            for node in self.store.view().find(Node):
                if node.status.state is NodeState.READY:
                    await self.store.update(partial(self._run_node, node.id))
                    self.report(node.id)
        await self.loops.settle()

    def report(self, node_id: str) -> None:
        self._reporters[node_id].sample()
        self.reports.put(node_id, self._reporters[node_id].latest)

    def _run_node(self, node_id: str, tx: Tx) -> None:
        for task in tx.find(Task, node_id=node_id):
            if task.status.state.on_node:
                self._advance(tx, task)
        running = [task for task in tx.find(Task, node_id=node_id) if task.id in self._ages]
        if sum(map(self._used, running)) > (self.memory[node_id] + self.swap) * MIB:
            starting = [task for task in running if task.status.state is TaskState.STARTING]
            killed = max(starting or running, key=self._used)
            self.kills.append(killed)
            status = killed.status.with_cause(Cause(Reason.OUT_OF_MEMORY, "killed", NODE_MEMORY))
            self._set_state(tx, replace(killed, status=status), TaskState.FAILED)

    def _advance(self, tx: Tx, task: Task) -> None:
        state = self._next_state(task)
        if state is not TaskState.RUNNING or not image_of(task).startswith("errors"):
            self._set_state(tx, task, state)
            return
        bad = BadResponse("shop.test/ answers 500", 500)
        has_failed = task.status.reason is Reason.BAD_RESPONSE
        cause = http_error_grace.not_ready_cause(bad, self._ages[task.id], has_failed=has_failed)
        if cause.reason is not task.status.reason:
            tx.put(replace(task, status=task.status.with_cause(cause)))

    def _next_state(self, task: Task) -> TaskState:
        if not task.desired_state.to_run:
            return TaskState.SHUTDOWN
        stuck_in = self.stuck_in.get(task.service_annotations.name)
        if stuck_in is not None and task.status.state < TaskState.RUNNING:
            return stuck_in
        if task.desired_state is TaskState.READY or task.status.state < TaskState.READY:
            return TaskState.READY
        self._ages[task.id] = self._ages.get(task.id, 0) + 1
        kind, _, size = image_of(task).partition(":")
        if self._ages[task.id] < 3 + (int(size) // _GROWTH_MIB if kind == "heavy" else 0):
            return TaskState.STARTING
        return TaskState.FAILED if image_of(task).startswith("broken") else TaskState.RUNNING

    def _set_state(self, tx: Tx, task: Task, state: TaskState) -> None:
        if state.has_ended:
            self._ages.pop(task.id, None)
        if state is not task.status.state:
            status = replace(task.status, state=state, timestamp=self.loops.now)
            tx.put(replace(task, status=status))

    def _used(self, task: Task) -> int:
        kind, _, size = image_of(task).partition(":")
        age = self._ages[task.id]
        if kind == "bursts":
            return MIB * (int(size) if 150 <= age % 300 < 155 else 100)
        own = age * int(size) if kind == "leak" else min(age * _GROWTH_MIB, int(size))
        return MIB * (own + self.extra.get(task.service_annotations.name, 0))

    def _measure(self, node_id: str) -> ResourceReport:
        tasks = tuple(
            TaskMemory(task_id=task.id, service_id=task.service_id, used=self._used(task))
            for task in self.store.view().find(Task, node_id=node_id)
            if task.id in self._ages
        )
        left = self.memory[node_id] * MIB - sum(task.used for task in tasks)
        return ResourceReport(
            memory_total=self.memory[node_id] * MIB,
            memory_available=max(left, 0),
            swap_free=self.swap * MIB + min(left, 0),
            disk_total=4000 * MIB,
            disk_available=self.disk[node_id] * MIB,
            tasks=tasks,
            is_guarded=self.is_guarded,
        )
