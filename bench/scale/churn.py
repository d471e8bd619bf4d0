"""Measures changes in a running cluster for `bench.scale`: lost nodes, updates, heartbeats, lists.

The agents are simulated in the same process, and report their work as done at once.
"""

import asyncio
import itertools
import random
import time
from collections.abc import Callable, Container, Iterable

import msgspec
from msgspec.structs import replace

from bench.scale.cluster import (
    PORTS,
    Counter,
    Meter,
    Sim,
    nodes,
    pending,
    percentile,
    running,
    spec,
    template,
)
from bench.scale.scheduling import Row
from common.model.base import to_json
from common.model.cluster import Cluster, ClusterSpec, DispatcherConfig, RootCA
from common.model.node import Node, NodeState
from common.model.service import Service, UpdateConfig
from common.model.task import SECOND, Task, TaskState, TaskStatus
from common.protocol.dispatcher import (
    Applied,
    Heartbeat,
    Hello,
    StatusReport,
    TaskStatusUpdate,
    encode,
)
from common.wire.message_stream import StreamClosed
from manager import leader_loops
from manager.api.tasks import Tasks
from manager.dispatcher.dispatcher import Dispatcher
from manager.routes.route_table import RouteTable
from manager.store.store import Tx

REPORTS = 500  # maximum number of task states in one transaction
HEARTBEAT_S = 5.0

# Enum members as globals, because looking them up in the class takes ten times as long.
_READY, _RUNNING, _SHUTDOWN = TaskState.READY, TaskState.RUNNING, TaskState.SHUTDOWN
_ON_NODE = frozenset(state for state in TaskState if state.on_node)


class QuickAgents:
    """Simulates the agents of all nodes except `lost`, and reports their work as done at once."""

    def __init__(self, sim: Sim) -> None:
        self._sim = sim
        self.lost: set[str] = set()

    async def run(self) -> None:
        todo: dict[str, None] = {}
        with self._sim.store.watch() as watcher:
            while True:
                events = await watcher.next() if not todo else watcher.take_events()
                for event in events:
                    task = event.object
                    if isinstance(task, Task) and event.action != "remove" and self._next(task):
                        todo[task.id] = None
                ids = list(itertools.islice(todo, REPORTS))
                for id in ids:
                    del todo[id]
                await self._sim.store.update(lambda tx, ids=ids: self._write(tx, ids))  # type: ignore[misc]

    def _write(self, tx: Tx, ids: Iterable[str]) -> None:
        for id in ids:
            task = tx.get(Task, id)
            state = None if task is None else self._next(task)
            if task is not None and state is not None:
                ports = PORTS if state is _RUNNING else task.status.listening_ports
                tx.put(replace(task, status=TaskStatus(state=state, listening_ports=ports)))

    def _next(self, task: Task) -> TaskState | None:
        state = task.status.state
        if not state.on_node or task.node_id in self.lost:
            return None
        desired = task.desired_state
        reached = _RUNNING if desired is _RUNNING else _READY if desired.to_run else _SHUTDOWN
        return None if state is reached else reached


async def settled(
    node_count: int, services: int, replicas: int, update: UpdateConfig | None = None
) -> Sim:
    """Return a simulated cluster on which all tasks run."""
    sim = Sim()
    await sim.put_all(nodes(node_count))
    wanted = template()
    made = [
        Service(id=f"service-{number:06}", spec=spec(f"s{number}", replicas, wanted, update))
        for number in range(services)
    ]
    await sim.put_all(made)
    turn = itertools.cycle(range(node_count))

    def tasks() -> Iterable[Task]:
        for service in made:
            stored = sim.store.view().get(Service, service.id)
            assert stored is not None
            for slot in range(1, replicas + 1):
                task = pending(stored, slot, f"{service.id}-{slot:07}")
                yield running(task, f"node-{next(turn):06}")

    await sim.put_all(tasks())
    return sim


async def node_loss(case: str, node_count: int, services: int, replicas: int) -> list[Row]:
    sim = await settled(node_count, services, replicas)
    lost = {f"node-{number:06}" for number in range(node_count // 10)}
    total, gone = services * replicas, services * replicas // 10
    agents = QuickAgents(sim)
    agents.lost = lost

    def lose() -> object:
        def write(tx: Tx) -> None:
            for id in lost:
                node = tx.get(Node, id)
                assert node is not None
                tx.put(replace(node, status=replace(node.status, state=NodeState.DOWN)))

        return sim.store.update(write)

    def on_others(states: Container[TaskState]) -> Callable[[Task], bool]:
        return lambda task: (
            task.desired_state is _RUNNING
            and task.status.state in states
            and task.node_id not in lost
        )

    rows = []
    counters = [Counter(sim.store, on_others(_ON_NODE))]
    decided: list[float] = []

    def done() -> bool:
        if counters[-1].count() < total:
            return False
        if not decided:
            decided.append(time.perf_counter() - begun[0])
            counters.append(Counter(sim.store, on_others({_RUNNING})))
        return counters[-1].count() >= total

    begun = [0.0]

    def begin() -> object:
        begun[0] = time.perf_counter()
        return lose()

    async with asyncio.TaskGroup() as group:
        playing = group.create_task(agents.run())
        cost = await sim.run_until(sim.loops(), done, begin)
        playing.cancel()
    note = f"all decided after {decided[0]:.2f} s; {late(sim)}"
    rows.append(Row(case, f"{services} services x {replicas}", cost, gone, note))
    return rows


async def rolling_update(case: str, replicas: int, node_count: int, parallelism: int) -> Row:
    update = UpdateConfig(parallelism=parallelism, monitor=1)
    sim = await settled(node_count, 1, replicas, update)
    service = next(iter(sim.store.view().find(Service)))
    image = "registry.example/shop/web:2.0.0"
    changed = spec(service.spec.name, replicas, template(image=image), update)

    def is_new(task: Task) -> bool:
        container = task.spec.container_spec
        return (
            task.status.state is TaskState.RUNNING
            and container is not None
            and container.image == image
        )

    progress = Counter(sim.store, is_new)
    async with asyncio.TaskGroup() as group:
        playing = group.create_task(QuickAgents(sim).run())
        cost = await sim.run_until(
            sim.loops(),
            lambda: progress.count() >= replicas,
            lambda: sim.services.update(service.id, service.version.index, changed),
        )
        playing.cancel()
    assert all(task.awaited_ports for task in filter(is_new, sim.store.view().all(Task)))
    return Row(case, f"{parallelism} at a time", cost, replicas, late(sim))


async def lists(case: str, count: int) -> list[Row]:
    sim = await settled(1000, 100, count // 100)
    api, rows = Tasks(sim.store), []
    meter = Meter()
    size = len(to_json(api.list({})))
    rows.append(Row(case, "list all at once", meter.read(), count, f"{size >> 20} MiB of JSON"))
    meter, after, seen, slowest = Meter(), "", 0, 0.0
    while True:
        begin = time.perf_counter()
        page = api.list_page({}, 1000, after)
        to_json(page)
        slowest = max(slowest, time.perf_counter() - begin)
        seen += len(page)
        if not page:
            break
        after = page[-1].id
    assert seen == count
    note = f"slowest page {slowest * 1000:.1f} ms"
    rows.append(Row(case, "list, pages of 1,000", meter.read(), count, note))
    return rows


def late(sim: Sim) -> str:
    worst = max(sim.lags, default=0.0) * 1000
    return f"loop late p99 {percentile(sim.lags, 0.99) * 1000:.0f} ms, worst {worst:.0f}"


# Simulated agents of a running cluster


class Said(msgspec.Struct):
    """The fields of a manager's message that the simulated agents read."""

    type: str
    sequence: int = 0
    digest: str = ""
    tasks: tuple[Task, ...] = ()


_said = msgspec.msgpack.Decoder(Said)


class Line:
    """The manager's end of the connection to an agent. The other end is `SimulatedAgents`."""

    def __init__(self, agents: "SimulatedAgents", node_id: str) -> None:
        self._agents = agents
        self.node_id = node_id
        self.digest = ""
        self.begin()

    def begin(self) -> None:
        """Start a new connection of the same agent."""
        self.sequence = 0
        self.welcomed = False
        self.served = asyncio.Event()
        self.reports = 0
        self._inbox: list[bytes] = []
        self._waiter: asyncio.Future[None] | None = None
        self._closed = False

    def push(self, data: bytes) -> None:
        self._inbox.append(data)
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def send(self, data: bytes) -> None:
        begin = time.perf_counter()
        self._agents.heard(self, _said.decode(data))
        self._agents.spent_s += time.perf_counter() - begin

    async def receive(self) -> bytes:
        while not self._inbox:
            if self._closed:
                raise StreamClosed("closed")
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter
        return self._inbox.pop(0)

    async def close(self) -> None:
        self._closed = True
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


class SimulatedAgents:
    """Simulates all agents.

    `spent_s` is most of the time that the simulation itself has used since the last `measure`.
    """

    def __init__(self, sim: Sim, node_count: int) -> None:
        self.lines = [Line(self, f"node-{number:06}") for number in range(node_count)]
        self.spent_s = 0.0
        self.beats = 0
        self.failed = 0
        self._sim = sim
        self._rng = random.Random(2)

    def begin(self) -> Meter:
        """Let all agents connect and send their first message. Return a new Meter."""
        for line in self.lines:
            line.begin()
            node = self._sim.store.view().get(Node, line.node_id)
            assert node is not None
            hello = Hello(
                description=node.description, address=node.status.addr, digest=line.digest
            )
            line.push(encode(hello))
        return self.measure()

    def measure(self) -> Meter:
        self.spent_s, self.beats, self.failed = 0.0, 0, 0
        return Meter()

    async def all_served(self) -> None:
        """Wait until every agent has its complete assignments."""
        for line in self.lines:
            await line.served.wait()

    def heard(self, line: Line, message: Said) -> None:
        line.welcomed |= message.type == "welcome"
        if message.type != "assign":
            return
        line.sequence, line.digest = message.sequence, message.digest
        line.served.set()
        line.push(encode(Applied(sequence=message.sequence)))
        updates = []
        for task in message.tasks:
            if task.desired_state is TaskState.RUNNING and task.status.state < TaskState.RUNNING:
                updates.append((task.id, TaskState.RUNNING))
            elif task.desired_state > TaskState.COMPLETE and task.status.state <= TaskState.RUNNING:
                updates.append((task.id, TaskState.SHUTDOWN))
        self.report(line, updates)

    def report(self, line: Line, updates: Iterable[tuple[str, TaskState]]) -> None:
        said = tuple(
            TaskStatusUpdate(task_id=id, status=TaskStatus(state=state)) for id, state in updates
        )
        if said:
            line.reports += 1
            line.push(encode(StatusReport(number=line.reports, updates=said)))

    async def live(self, fails_per_s: float) -> None:
        """Send heartbeats and failures of tasks, evenly distributed over time."""
        step_s, due, failing = 0.02, 0.0, 0.0
        turn, last = itertools.cycle(self.lines), time.perf_counter()
        while True:
            begin = time.perf_counter()
            passed, last = begin - last, begin
            due += len(self.lines) / HEARTBEAT_S * passed
            while due >= 1:
                line = next(turn)
                due -= 1
                if line.welcomed:
                    line.push(encode(Heartbeat(sequence=line.sequence, digest=line.digest)))
                    self.beats += 1
            failing += fails_per_s * passed
            while failing >= 1:
                failing -= 1
                self._fail_one()
            self.spent_s += time.perf_counter() - begin
            await asyncio.sleep(step_s - (time.perf_counter() - begin))

    def _fail_one(self) -> None:
        line = self._rng.choice(self.lines)
        for task in self._sim.store.view().find(Task, node_id=line.node_id):
            if task.status.state is TaskState.RUNNING and task.desired_state is TaskState.RUNNING:
                self.report(line, [(task.id, TaskState.FAILED)])
                self.failed += 1
                return


async def steady(case: str, agents: int, services: int, replicas: int, seconds: float) -> list[Row]:
    """Measure the start of all agents, their change to another leader, and normal operation."""
    sim = await settled(agents, services, replicas)
    cluster = Cluster(
        id="cluster",
        spec=ClusterSpec(
            name="default", dispatcher=DispatcherConfig(heartbeat_period=int(HEARTBEAT_S * SECOND))
        ),
        root_ca=RootCA(certificate="", key="", join_token_worker="", join_token_manager=""),
    )
    await sim.store.update(lambda tx: tx.put(cluster))
    simulated, fails = SimulatedAgents(sim, agents), services * replicas / 100 / 60
    first = await _term(case, sim, simulated, "connect without tasks", fails, 0.0)
    return first + await _term(case, sim, simulated, "connect to a new leader", fails, seconds)


async def _term(
    case: str, sim: Sim, agents: SimulatedAgents, what: str, fails_per_s: float, seconds: float
) -> list[Row]:
    """Measure the CPU time and delays of a new leader.

    The first measurement ends when all agents have their assignments. Five seconds later, a second
    measurement begins, which takes `seconds`. If `seconds` is 0, there is only the first one.
    """
    rows, count = [], len(agents.lines)
    async with asyncio.TaskGroup() as group:
        sim.lags.clear()
        meter = agents.begin()
        dispatcher = Dispatcher(sim.store, sim.clock, sim.rng, make_routes=RouteTable)
        tasks = [
            group.create_task(dispatcher.run()),
            group.create_task(leader_loops.run_leader_loops(sim.store, sim.loops(), sim.clock)),
            group.create_task(sim.watch_lag()),
        ]
        tasks += [group.create_task(dispatcher.serve(line.node_id, line)) for line in agents.lines]
        tasks.append(group.create_task(agents.live(fails_per_s)))
        await agents.all_served()
        cost = meter.read()
        note = f"{cost.cpu_s - agents.spent_s:.1f} s CPU of the manager; {late(sim)}"
        rows.append(Row(case, what, cost, count, note))
        if seconds:
            await asyncio.sleep(5.0)
            sim.lags.clear()
            meter = agents.measure()
            await asyncio.sleep(seconds)
            cost = meter.read()
            share = (cost.cpu_s - agents.spent_s) / cost.wall_s
            note = (
                f"CPU share of the manager {share:.0%}; {agents.beats / cost.wall_s:.0f} beats/s,"
                f" {agents.failed} tasks failed; {late(sim)}"
            )
            rows.append(Row(case, f"steady, {count} agents", cost, agents.failed, note))
        for task in tasks:
            task.cancel()
    return rows
