"""Silences nodes for seconds, for longer and for good, and checks what the others do meanwhile."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from common.errors import NotFound
from common.model.cluster import Cluster, DispatcherConfig
from common.model.extension_labels import LOSS_GRACE
from common.model.mounts import Mount
from common.model.node import Node, NodeState, NodeStatus
from common.model.service import ReplicatedJob, Service, ServiceMode, UpdateConfig
from common.model.task import SECOND, ContainerSpec, RestartPolicy, Task, TaskState
from common.protocol.dispatcher import ManagerAddress, Redirect
from common.protocol.overlay_probes import PathCheck, PathReport
from tests.support import build
from tests.support.simulation.agents_world import MANAGER, Machine
from tests.support.simulation.cluster_chaos import ClusterWorld, live

S = TaskState
JOB = ServiceMode(replicated_job=ReplicatedJob(max_concurrent=3, total_completions=3))
STOP_FIRST = UpdateConfig(parallelism=1, order="stop-first")
DATA = (Mount(source="data", target="/data"),)


class World(ClusterWorld):
    """Three nodes, all on the overlay. Those in `reached` answer probes even if they are silent."""

    def __init__(self, directory: Path, seed: int) -> None:
        super().__init__(directory, seed, nodes=3)
        self.reached: set[int] = set()
        for machine in self.machines:
            machine.paths = self._probe

    async def _probe(self, check: PathCheck) -> PathReport:
        dead = {one.number for one in self.machines if one.unreachable} - self.reached
        lost = dict.fromkeys(dead.intersection(check.peers), 0)
        return PathReport(number=check.number, began=0, ended=4e9, probes=True, lost=lost)

    async def deploy(self, name: str, mode=None, mounts=(), **more) -> Task:
        spec = build.service(name, networks=["net"], **more).spec
        container = ContainerSpec(image="app:1", mounts=mounts)
        spec = replace(spec, task_template=replace(spec.task_template, container_spec=container))
        service = await self.services.create(replace(spec, mode=mode or spec.mode))
        await asyncio.sleep(2)
        return self.store.view().find(Task, service_id=service.id)[0]

    def home(self, task: Task) -> Machine:
        return next(one for one in self.machines if one.id == task.node_id)

    def status(self, task: Task) -> NodeStatus:
        return self.store.view().get(Node, task.node_id).status

    def successor(self, task: Task) -> Task | None:
        slot = self.store.view().find(Task, slot=(task.service_id, task.slot))
        return next((t for t in slot if t.id != task.id and t.desired_state.to_run), None)

    def seen(self, task: Task) -> set[bool]:
        """Return `active` of the task's entries in the other nodes' tables."""
        others = (one.networks.items for one in self.machines if one.id != task.node_id)
        return {item.active for items in others for at, item in items.items() if task.id in at}

    def hold_starts(self) -> asyncio.Event:
        """Let no container start until the returned event is set."""
        may_start = asyncio.Event()
        for machine in self.machines:

            async def start(*args, start=machine.engine.start):
                await may_start.wait()
                return await start(*args)

            machine.engine.start = start
        return may_start


@contextlib.asynccontextmanager
async def cluster(directory: Path, seed: int) -> AsyncIterator[World]:
    world = World(directory, seed)
    async with world.running():
        await asyncio.sleep(1)
        await world.deploy("everywhere", global_=True)
        yield world


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    async with cluster(tmp_path, 1) as world:
        yield world


@pytest.mark.parametrize("seed", range(3))
async def test_faults_of_up_to_ten_seconds_cost_nothing(tmp_path: Path, seed: int) -> None:
    """No container starts or stops, no endpoint goes, and each service keeps an active one."""
    async with cluster(tmp_path, seed) as world:
        await world.deploy("web", replicas=2, ports=(build.port(80),))
        await world.deploy("solo", ports=(build.port(80),))
        await world.deploy("db", mounts=DATA)
        await world.deploy("job", JOB)

        def state() -> object:
            tables = [machine.networks.items for machine in world.machines]
            served = [
                {(at[0], one.service_id) for at, one in t.items() if getattr(one, "active", False)}
                for t in tables
            ]
            return {id for _, id, _ in live(world)}, [set(t) for t in tables], served

        before, rng = state(), world.rng

        async def stays(seconds: float) -> None:
            for _ in range(int(seconds * 10)):
                await asyncio.sleep(0.1)
                assert state() == before

        for _ in range(12):
            victim, left_s = rng.choice(world.machines), min(rng.uniform(2, 20), 10)
            victim.silence(True)
            if rng.random() < 0.3:  # it was the leader
                world.silent_managers.add(victim.id)
                await world.end_term()
                await stays(1)
                world.lead()
                left_s -= 1
            await stays(left_s)
            victim.silence(False)
            world.silent_managers.clear()
            await stays(rng.uniform(3, 6))


@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.parametrize("away_s", [15, 21.5, 100])
async def test_a_node_that_returns_before_the_successor_runs_keeps_its_task(
    world: World, replicas: int, away_s: float
) -> None:
    task = await world.deploy("web", replicas=replicas)
    may_start = world.hold_starts()
    world.home(task).silence(True)
    await asyncio.sleep(away_s)
    assert world.successor(task).node_id
    assert world.seen(task) == ({True} if replicas == 1 else set())
    world.home(task).silence(False)
    await asyncio.sleep(3)
    assert world.seen(task) == {True}
    may_start.set()
    await asyncio.sleep(30)
    assert world.seen(task) == {True}
    assert len(world.store.view().find(Task, service_id=task.service_id)) == replicas
    assert len(list(live(world))) == 3 + replicas


@pytest.mark.parametrize("attempts", [0, 1])
async def test_a_node_that_returns_keeps_a_task_whose_successors_fail(
    world: World, attempts: int
) -> None:
    task = await world.deploy("web", restart=RestartPolicy(max_attempts=attempts))
    for machine in world.machines:
        machine.engine.pull_error = NotFound("no such image")
    world.home(task).silence(True)
    await asyncio.sleep(24)
    assert bool(world.successor(task)) == (not attempts)
    world.home(task).silence(False)
    await asyncio.sleep(30)
    assert (world.seen(task), world.successor(task)) == ({True}, None)


async def test_an_update_begins_with_the_replica_on_a_silent_node(world: World) -> None:
    id = (await world.deploy("web", replicas=2, update=STOP_FIRST)).service_id
    working, silent = sorted(world.store.view().find(Task, service_id=id), key=lambda t: t.slot)
    may_start = world.hold_starts()
    world.home(silent).silence(True)
    await asyncio.sleep(4)
    old = world.store.view().get(Service, id)
    template = replace(old.spec.task_template, force_update=1)
    await world.services.update(id, old.version.index, replace(old.spec, task_template=template))
    await asyncio.sleep(5)
    assert world.seen(working) == {True}
    assert world.successor(silent)
    may_start.set()


async def test_a_task_with_files_gives_way_once_its_successor_has_a_node(world: World) -> None:
    task = await world.deploy("db", mounts=DATA, labels={"shoal.volumes": "anywhere"})
    may_start = world.hold_starts()
    world.home(task).silence(True)
    await asyncio.sleep(15)
    assert world.seen(task) == set()
    world.home(task).silence(False)
    await world.until_state(task.id, S.SHUTDOWN)
    may_start.set()


@pytest.mark.parametrize("is_reached", [False, True])
async def test_endpoints_go_when_the_successor_runs_and_no_node_reaches_them(
    world: World, is_reached: bool
) -> None:
    task = await world.deploy("cache", ports=(build.port(80),))
    may_start = world.hold_starts()
    world.reached = {world.home(task).number} if is_reached else set()
    world.home(task).silence(True)
    await asyncio.sleep(20)
    await world.end_term()
    world.lead()
    await asyncio.sleep(20)
    assert (world.seen(task), bool(world.status(task).reached_by)) == ({True}, is_reached)
    may_start.set()
    await world.until_state(world.successor(task).id, S.RUNNING)
    await asyncio.sleep(1)
    assert world.seen(task) == ({False} if is_reached else set())
    world.reached.clear()
    await asyncio.sleep(3)
    assert world.seen(task) == set()


async def test_a_job_is_not_repeated_while_another_node_reaches_it(world: World) -> None:
    task = await world.deploy("job", JOB)
    world.reached = {world.home(task).number}
    world.home(task).silence(True)
    await asyncio.sleep(60)
    assert world.successor(task) is None
    world.reached.clear()
    await world.until(lambda: world.successor(task), 3)


async def test_clients_stay_beside_a_database_that_only_the_leader_has_lost(world: World) -> None:
    db = await world.deploy("db", mounts=DATA, labels={"shoal.volumes": "home"})
    id = (await world.deploy("web", replicas=3)).service_id
    [web] = (t for t in world.store.view().find(Task, service_id=id) if t.node_id == db.node_id)
    world.reached = {world.home(db).number}
    world.home(db).silence(True)
    await asyncio.sleep(60)
    assert world.successor(web) is None
    world.reached.clear()
    await world.until(lambda: world.successor(web), 3)


async def test_an_agent_follows_a_redirect_to_the_leader_that_closed_its_session(
    world: World,
) -> None:
    machine = world.machines[0]
    machine.cut()
    await world.until(lambda: not machine.agent.leader_address)
    redirect = Redirect(leader=ManagerAddress(node_id="leader", address=MANAGER))
    assert machine.agent._leader(redirect) == MANAGER


async def test_a_node_that_shuts_down_is_not_awaited(world: World) -> None:
    task = await world.deploy("web")
    may_start = world.hold_starts()
    await world.home(task).stop()
    await world.dispatcher.on_node_left(task.node_id)
    await asyncio.sleep(1)
    assert world.successor(task)
    assert world.seen(task) == {False}
    may_start.set()


@pytest.mark.parametrize(
    ("heartbeat_s", "grace", "wait_s"),
    [(1, "", 10), (1, "0s", 0), (1, "4s", 4), (1, "1m", 60), (0.5, "", 0), (2, "", 7), (5, "", 0)],
)
async def test_settings_decide_when_the_tasks_of_a_down_node_are_replaced(
    world: World, heartbeat_s: float, grace: str, wait_s: float
) -> None:
    [old] = world.store.view().find(Cluster)
    config = DispatcherConfig(heartbeat_period=int(heartbeat_s * SECOND))
    new = replace(old, spec=replace(old.spec, dispatcher=config))
    await world.store.update(lambda tx: tx.put(new))
    task = await world.deploy("web", labels={LOSS_GRACE: grace} if grace else {})
    world.home(task).silence(True)
    await world.until(lambda: world.status(task).state is NodeState.DOWN, 3 * heartbeat_s + 0.1)
    await world.until(lambda: world.successor(task), 70)
    waited = world.successor(task).created_at - world.status(task).down_since
    assert waited.total_seconds() == pytest.approx(wait_s, abs=0.3)
