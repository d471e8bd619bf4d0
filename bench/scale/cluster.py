"""A simulated cluster for measurements: the real store and control loops, without Raft and disk.

Each change goes through a transaction, is encoded as a log entry, and is applied, as on a single
manager.
"""

import asyncio
import gc
import random
import resource
import time
from collections.abc import Callable, Iterable, Sequence
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from common.clock import SystemClock
from common.ids import IdGenerator
from common.model.base import Annotations, Version
from common.model.node import Node, NodeDescription, NodeSpec, NodeState, NodeStatus
from common.model.service import ReplicatedService, Service, ServiceMode, ServiceSpec, UpdateConfig
from common.model.task import (
    ContainerSpec,
    Placement,
    PlacementPreference,
    ResourceRequirements,
    Resources,
    SpreadOver,
    Task,
    TaskSpec,
    TaskState,
    TaskStatus,
)
from manager import leader_loops
from manager.api.services import Services
from manager.control.loop import Loop
from manager.deployments.compose_rules import ComposeRules
from manager.dispatcher.requests.task_stats import TaskUsageCache
from manager.orchestrator.autoscale import Autoscaler
from manager.orchestrator.constraint_enforcer import ConstraintEnforcer
from manager.orchestrator.cron_jobs import CronJobs
from manager.orchestrator.rebalance import Rebalancer
from manager.orchestrator.task_reaper import Reaper
from manager.scheduler.scheduler import Scheduler
from manager.store.store import Store, Tx, View, WatchLagged

T = TypeVar("T")
GIB = 1 << 30
CPU = 1_000_000_000
CHUNK = 500  # number of objects in one transaction when the cluster is filled
RACKS = 20
PORTS = (8080,)  # each running task listens there, so that its successor has to open them


class Loopback:
    """A replacement for the Raft log. Every entry is committed at once."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.largest = 0  # size of the largest entry in bytes
        self.written = 0  # size of all entries in bytes

    async def propose(self, data: bytes) -> int:
        self.largest = max(self.largest, len(data))
        self.written += len(data)
        index = self._store.version + 1
        self._store.apply(index, data)
        return index

    async def confirm(self) -> None:
        """Do nothing, because this manager always leads."""


class Meter:
    """Measures time, CPU time and memory since its creation."""

    def __init__(self) -> None:
        gc.collect()
        self._memory = rss()
        self._cpu = time.process_time()
        self._begin = time.perf_counter()

    def read(self) -> "Cost":
        wall, cpu = time.perf_counter() - self._begin, time.process_time() - self._cpu
        return Cost(wall, cpu, rss() - self._memory)


class Cost(msgspec.Struct, frozen=True):
    """The measured time and CPU time in seconds, and the additional memory in bytes."""

    wall_s: float
    cpu_s: float
    memory: int


def rss() -> int:
    """Return the resident memory of this process in bytes."""
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * resource.getpagesize()


class Sim:
    """A single manager that always leads."""

    def __init__(self) -> None:
        self.clock = SystemClock()
        self.rng = random.Random(1)
        self.ids = IdGenerator(self.rng)
        self.store = Store(self.clock)
        self.log = Loopback(self.store)
        self.store.become_leader(self.log)
        self.services = Services(self.store, self.ids, self.clock)
        self.lags: list[float] = []

    def loops(self) -> list[Loop]:
        """Return most of a leader's control loops, which `manager/components.py` lists."""
        scheduler = Scheduler(stacks=ComposeRules())
        return [
            *leader_loops.service_loops(self.ids, scheduler),
            CronJobs(),
            ConstraintEnforcer(),
            Reaper(),
            Autoscaler(TaskUsageCache(lambda node_id, message: False, self.clock.now)),
            Rebalancer(lambda: scheduler.nodes),
        ]

    async def put_all(self, objects: Iterable[Node | Service | Task]) -> None:
        """Write `objects` in several transactions."""
        chunk: list[Node | Service | Task] = []
        for object in objects:
            chunk.append(object)
            if len(chunk) == CHUNK:
                await self._put(chunk)
                chunk = []
        await self._put(chunk)

    async def _put(self, chunk: Sequence[Node | Service | Task]) -> None:
        def write(tx: Tx) -> None:
            for object in chunk:
                tx.put(object)

        await self.store.update(write)

    async def run_until(
        self, loops: Sequence[Loop], done: Callable[[], bool], begin: Callable[[], object] | None
    ) -> Cost:
        """Run `loops`, and return the cost from the call of `begin` until `done` returns True.

        If `begin` returns a coroutine, wait for it. If `begin` is None, the measurement starts when
        all loops have loaded the store's objects.
        """
        learnt = asyncio.Queue[Loop]()
        for loop in loops:
            _tell_when_learnt(loop, learnt)
        async with asyncio.TaskGroup() as group:
            running = group.create_task(
                leader_loops.run_leader_loops(self.store, loops, self.clock)
            )
            lag = group.create_task(self.watch_lag())
            for _ in loops:
                await learnt.get()
            # Wait until the control loops have handled the objects that existed at their start.
            with self.store.watch() as settling:
                while begin is not None and any(loop.is_dirty for loop in loops):
                    await settling.wait(0.05)
            self.lags.clear()
            meter = Meter()
            if begin is not None:
                begun = begin()
                if asyncio.iscoroutine(begun):
                    await begun
            with self.store.watch() as watcher:
                while not done():
                    await watcher.wait(1.0)
            cost = meter.read()
            running.cancel()
            lag.cancel()
        return cost

    async def watch_lag(self) -> None:
        """Record the delays of a timer of 5 ms, to see how long the event loop is blocked."""
        while True:
            begin = time.perf_counter()
            await asyncio.sleep(0.005)
            self.lags.append(time.perf_counter() - begin - 0.005)


def _tell_when_learnt(loop: Loop, learnt: asyncio.Queue[Loop]) -> None:
    """Make `loop` add itself to the queue `learnt` when it has loaded the store's objects."""
    restore = loop.load_state

    def told(view: View) -> Iterable[None]:
        yield from restore(view)
        learnt.put_nowait(loop)

    setattr(loop, "load_state", told)  # noqa: B010 - mypy lets nobody assign to a method


class Counter:
    """Counts the tasks for which `reached` returns True, with the help of the store's events."""

    def __init__(self, store: Store, reached: Callable[[Task], bool]) -> None:
        self._store = store
        self._watcher = store.watch()
        self._reached = reached
        self.ids = {task.id for task in store.view().all(Task) if reached(task)}

    def count(self) -> int:
        try:
            events = self._watcher.take_events()
        except WatchLagged:
            tasks = self._store.view().all(Task)
            self.ids = {task.id for task in tasks if self._reached(task)}
            return len(self.ids)
        for event in events:
            object = event.object
            if isinstance(object, Task):
                if event.action != "remove" and self._reached(object):
                    self.ids.add(object.id)
                else:
                    self.ids.discard(object.id)
        return len(self.ids)


_ASSIGNED = frozenset(state for state in TaskState if state >= TaskState.ASSIGNED)


def assigned(task: Task) -> bool:
    return task.status.state in _ASSIGNED and bool(task.node_id)


def node(number: int) -> Node:
    return Node(
        id=f"node-{number:06}",
        spec=NodeSpec(
            name="",
            labels={"rack": f"rack-{number % RACKS}", "disk": "ssd" if number % 2 else "hdd"},
        ),
        description=NodeDescription(
            hostname=f"machine-{number}",
            resources=Resources(nano_cpus=64 * CPU, memory_bytes=256 * GIB),
        ),
        status=NodeStatus(state=NodeState.READY, addr=f"10.{number >> 16}.{number >> 8 & 255}.1"),
        index=number + 1,
    )


def nodes(count: int) -> Iterable[Node]:
    return (node(number) for number in range(count))


def template(
    *,
    constraints: Iterable[str] = (),
    spread: Iterable[str] = (),
    cpus: float = 0.01,
    image: str = "registry.example/shop/web:1.2.3",
) -> TaskSpec:
    placement = Placement(
        constraints=tuple(constraints),
        preferences=tuple(
            PlacementPreference(spread=SpreadOver(spread_descriptor=each)) for each in spread
        ),
    )
    return TaskSpec(
        container_spec=ContainerSpec(image=image, env=("MODE=production",)),
        resources=ResourceRequirements(reservations=Resources(nano_cpus=int(cpus * CPU))),
        placement=None if placement == Placement() else placement,
    )


def spec(
    name: str, replicas: int, task: TaskSpec, update: UpdateConfig | None = None
) -> ServiceSpec:
    return ServiceSpec(
        name=name,
        task_template=task,
        mode=ServiceMode(replicated=ReplicatedService(replicas=replicas)),
        update_config=update,
    )


def pending(service: Service, slot: int, id: str) -> Task:
    """Return a task in the state PENDING, which waits for a node."""
    return Task(
        id=id,
        name=f"{service.spec.name}.{slot}.{id}",
        spec=service.spec.task_template,
        service_id=service.id,
        slot=slot,
        service_annotations=Annotations(name=service.spec.name, labels=service.spec.labels),
        status=TaskStatus(state=TaskState.PENDING, message="pending task scheduling"),
        desired_state=TaskState.RUNNING,
        spec_version=service.spec_version or Version(index=1),
    )


def running(task: Task, node_id: str) -> Task:
    status = TaskStatus(state=TaskState.RUNNING, listening_ports=PORTS)
    return replace(task, node_id=node_id, status=status)


def percentile(values: Sequence[float], share: float) -> float:
    ordered = sorted(values)
    return ordered[min(int(len(ordered) * share), len(ordered) - 1)] if ordered else 0.0
