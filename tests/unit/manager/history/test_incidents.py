"""Tests the incidents that leaders record."""

import asyncio
import datetime as dt
import random
from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace

from common.ids import IdGenerator
from common.model.access_control import AccessRole, Caller
from common.model.alert import Incident, IncidentKind
from common.model.extension_labels import ROUTE, STACK
from common.model.node import Node, NodeState, NodeStatus
from common.model.task import Task, TaskState, TaskStatus
from common.protocol.usage_history import RouteTraffic
from common.reason_codes import Reason
from manager.access.scoped_view import ScopedView
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.diagnosis.crash_problems import crash_problems
from manager.dispatcher import node_status
from manager.history import incidents, route_incidents
from manager.history.incident_detector import IncidentDetector
from manager.history.leaderless_periods import LeaderlessPeriod
from manager.routes.monitor import RouteMonitor
from manager.store.store import Store
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock, MemoryProposer
from tests.support.simulation.loops import Loops

_WEB = build.service("shop_web", replicas=1)
WEB = replace(_WEB, spec=replace(_WEB.spec, labels={STACK: "shop"}))
CLUSTER = replace(build.cluster(), release="0.5.0")
M1, M2 = build.node("m1"), build.node("m2")
now = LoopClock().now


class World:
    def __init__(self) -> None:
        self.store, self.ids = Store(LoopClock()), IdGenerator(random.Random(1))
        self.store.become_leader(MemoryProposer(self.store))
        self.loops = Loops(self.store, IncidentDetector(self.ids, None))

    async def write(self, change, then_s: float = 0) -> None:
        await self.store.update(change)
        await self.loops.settle()
        await asyncio.sleep(then_s)
        await self.loops.settle()

    async def put(self, *objects, then_s: float = 0) -> None:
        await self.write(lambda tx: [tx.put(one) for one in objects], then_s)

    async def elect(self, after_s: float, previous: Node) -> None:
        start = now()
        await asyncio.sleep(after_s)
        gap = LeaderlessPeriod(start, now(), previous.id, self.store.version)
        self.loops = Loops(self.store, IncidentDetector(self.ids, gap))
        await self.write(node_status.set_all_unknown)

    async def lose(self, node: Node, then_s: float) -> None:
        grace = dt.timedelta(seconds=10)
        await self.write(lambda tx: node_status.set_down(tx, [node.id], now(), grace=grace), then_s)

    async def start_task(self, then_s: float = 0) -> None:
        self.task = build.task(WEB, slot=1, id=self.ids.new(), node=M2.id, state=TaskState.RUNNING)
        await self.put(self.task, then_s=then_s)

    async def end_task(self, state: TaskState, then_s: float, **status) -> None:
        await self.put(replace(self.task, status=replace(self.task.status, state=state, **status)))
        await self.write(lambda tx: tx.delete(Task, self.task.id), then_s)

    def lines(self) -> set[str]:
        found = self.store.view().all(Incident)
        return {f"{one.name} {incidents.describe(one, now())}" for one in found}


@pytest.fixture
async def world() -> AsyncIterator[World]:
    world = World()
    await world.put(CLUSTER, M1, M2, WEB)
    await world.start_task(100)
    yield world
    await world.store.close()


async def test_a_new_leader_ends_the_incidents_of_the_previous_one(world: World):
    await world.lose(M2, 2)
    assert "m2 has been silent for 5 s" in world.lines()
    await world.elect(1, M1)
    await asyncio.sleep(1)
    await world.put(M1, then_s=11)
    await world.put(M2, then_s=100)
    assert world.lines() == {
        "m1 was silent for 2 s: it was the leader",
        "m2 was silent for 18 s",
        "shop_web had no task for 18 s: m2 was down",
    }


async def test_a_lost_quorum_blames_only_the_nodes_that_stay_away(world: World):
    await world.elect(125, M2)
    await world.put(M2, then_s=3)
    await world.lose(M1, 2)
    await world.write(lambda tx: tx.delete(Node, M1.id), 50)
    assert world.lines() == {
        "the cluster had no quorum for 125 s: m2 led before",
        "m1 was silent for 130 s",
    }


async def test_a_task_that_other_nodes_reach_is_not_missing(world: World):
    down = NodeStatus(state=NodeState.DOWN, down_since=now(), awaited_until=now(), reached_by="m1")
    await world.put(replace(M2, status=down))
    assert world.lines() == {"m2 has been silent for 3 s"}


async def test_a_crash_loop_is_counted_and_reported_without_any_history_of_tasks(world: World):
    short = replace(CLUSTER.spec.orchestration, task_history_retention_limit=1)
    await world.put(replace(CLUSTER, spec=replace(CLUSTER.spec, orchestration=short)))
    for crashes in range(1, 5):
        await world.end_task(TaskState.FAILED, 5, reason_code=Reason.OUT_OF_MEMORY)
        await world.start_task(20)
        assert len([*crash_problems(ClusterSnapshot(world.store.view(), now()))]) == (crashes >= 3)
    assert world.lines() == {
        "shop_web ran out of memory 4 times: a task on m2 was killed",
        "shop_web had no task 4 times, for 20 s in all",
    }
    await asyncio.sleep(60)
    assert not [*crash_problems(ClusterSnapshot(world.store.view(), now()))]


@pytest.mark.parametrize(("gap_s", "count"), [(3, 0), (30, 1)])
async def test_only_a_slow_replacement_is_an_incident(world: World, gap_s: int, count: int):
    await world.end_task(TaskState.SHUTDOWN, gap_s)
    await world.start_task(60)
    assert len(world.lines()) == count


async def test_scaling_to_zero_is_no_incident(world: World):
    await world.put(build.service("shop_web", replicas=0))
    await world.end_task(TaskState.SHUTDOWN, 60)
    assert not world.lines()


@pytest.mark.parametrize(("stack", "names"), [("shop", {"m2", "shop_web"}), ("blog", {"m2"})])
async def test_roles_see_nodes_and_their_own_stacks(world: World, stack: str, names: set[str]):
    await world.lose(M2, 5)
    caller = Caller(name="ann", via="tls", role=AccessRole.VIEW, stacks=(stack,))
    assert {one.name for one in ScopedView(world.store.view(), caller).find(Incident)} == names


async def test_a_noisy_stack_displaces_only_its_own_incidents_and_all_expire(world: World):
    await world.lose(M1, 2)
    await world.put(M1, then_s=100)
    noise = Incident(id="", kind=IncidentKind.TASK_FAILED, stack="x", start=now(), end=now())
    await world.put(*(replace(noise, id=f"i{n}", subject=f"s{n}") for n in range(1100)))
    await world.write(lambda tx: incidents.prune(tx, now()))
    assert len(world.store.view().find(Incident)) == incidents.COUNT_MAX
    assert "m1 was silent for 5 s" in world.lines()
    await world.write(lambda tx: incidents.prune(tx, now() + incidents.AGE_MAX))
    assert not world.lines()


async def test_lasting_errors_of_a_route_are_one_incident(world: World):
    await world.put(replace(WEB, spec=replace(WEB.spec, labels={ROUTE: "shop.test:80"})))
    monitor = RouteMonitor(world.store, LoopClock(), "")
    traffic = monitor.traffic
    async with asyncio.TaskGroup() as group:
        task = group.create_task(route_incidents.run(world.store, monitor, LoopClock(), world.ids))
        for n in range(40):
            sums = RouteTraffic(
                route="shop.test", requests=9 * n, errors=9 * min(n, 15), latency_s=0
            )
            traffic.record({"m1": [sums]}, {"shop.test"}, now())
            await asyncio.sleep(10)
        task.cancel()
    assert world.lines() == {"shop_web gave status 5xx for 150 s: shop.test"}


async def test_an_outage_lasts_until_its_service_is_removed(world: World):
    await world.end_task(TaskState.FAILED, 40)
    await world.write(lambda tx: tx.delete(type(WEB), WEB.id), 50)
    assert "shop_web had no task for 40 s" in world.lines()


@pytest.mark.parametrize(
    ("fates", "outage"),
    [
        (["rebooted"], "m1 rebooted"),
        (["rebooted", "rebooted"], "m2 rebooted"),
        (["rebooted", "lost"], "m2 was down"),
        (["rebooted", "stayed"], ""),
        (["stayed", "rebooted"], ""),
    ],
)
async def test_a_power_loss_is_an_outage_until_the_first_task_is_back(world: World, fates, outage):
    async def boot(node: Node, boot_id: str) -> None:
        await world.put(replace(node, boot_id=boot_id), then_s=4)
        status = TaskStatus(state=TaskState.RUNNING, boot_id=boot_id)
        await world.put(build.task(WEB, id=node.id, node=node, status=status), then_s=2)

    nodes = [M1, M2][: len(fates)]
    for node in nodes:
        await boot(node, "stayed")
    await world.end_task(TaskState.SHUTDOWN, 100)
    await world.elect(120, M1)
    for node, fate in zip(nodes, fates, strict=True):
        await (world.lose(node, 1) if fate == "lost" else boot(node, fate))
    found = [line for line in world.lines() if line.startswith("shop_web")]
    assert found == [f"shop_web had no task for 124 s: {outage}"] * bool(outage)


async def test_an_outage_that_the_previous_leader_could_not_store(world: World):
    await world.end_task(TaskState.SHUTDOWN, 0)
    await world.put(build.task(WEB))
    await world.elect(60, M1)
    await world.start_task(5)
    assert "shop_web had no task for 60 s" in world.lines()
