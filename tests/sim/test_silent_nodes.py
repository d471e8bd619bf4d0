"""Silences nodes for seconds, for longer and for good, and checks what the others do meanwhile."""

import asyncio
import random
from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace

from common.model.cluster import Cluster, DispatcherConfig
from common.model.extension_labels import LOSS_GRACE
from common.model.mounts import Mount
from common.model.node import Availability, Node, NodeState, NodeStatus
from common.model.service import ReplicatedJob, Service, ServiceMode, UpdateConfig
from common.model.task import SECOND, ContainerSpec, RestartPolicy, Task, TaskState
from common.protocol.dispatcher import ManagerAddress, Redirect
from common.protocol.endpoint_table import NetworkItem, entry_key
from tests.support import build
from tests.support.cluster.cluster import SimulatedCluster
from tests.support.cluster.machine import Machine
from tests.support.simulation.overlay_cluster import (
    overlay_cluster,
    replace_leader,
    set_availability,
)
from tests.support.waiting import until
from worker.agent.executor import EngineExecutor

S = TaskState
JOB = ServiceMode(replicated_job=ReplicatedJob(max_concurrent=3, total_completions=3))
STOP_FIRST = UpdateConfig(parallelism=1, order="stop-first")
DATA = (Mount(source="data", target="/data"),)


def endpoint_table(machine: Machine) -> dict[tuple[str, ...], NetworkItem]:
    return {entry_key(item): item for item in machine.networks.table.items()}


class World:
    """A cluster in which the three `machines` run tasks."""

    def __init__(self, cluster: SimulatedCluster, patch: pytest.MonkeyPatch) -> None:
        self.cluster = cluster
        self.machines = cluster.machines[-3:]
        self._patch = patch

    def cut_from_leader(self, task: Task) -> None:
        """Silence the task's node, but let the other workers reach it."""
        addresses = self.home(task).address, self.cluster.leader.address
        self.cluster.network.set_link(*addresses, is_up=False)

    async def until_state(self, id: str, state: TaskState) -> None:
        await self.cluster.until(
            lambda: self.cluster.view().get(Task, id).status.state is state, 60
        )

    async def deploy(self, name: str, mode=None, mounts=(), **more) -> Task:
        spec = build.service(name, networks=["net"], **more).spec
        container = ContainerSpec(image=f"{name}:1", mounts=mounts)
        spec = replace(spec, task_template=replace(spec.task_template, container_spec=container))
        service = await self.cluster.manager.api.services.create(
            replace(spec, mode=mode or spec.mode)
        )
        await asyncio.sleep(2)
        return self.cluster.view().find(Task, service_id=service.id)[0]

    def home(self, task: Task) -> Machine:
        return next(machine for machine in self.machines if machine.node_id == task.node_id)

    def status(self, task: Task) -> NodeStatus:
        return self.cluster.view().get(Node, task.node_id).status

    def successor(self, task: Task) -> Task | None:
        slot = self.cluster.view().find(Task, slot=(task.service_id, task.slot))
        return next((t for t in slot if t.id != task.id and t.desired_state.to_run), None)

    def seen(self, task: Task) -> set[bool]:
        """Return `active` of the task's entries in the other nodes' tables."""
        others = (endpoint_table(each) for each in self.machines if each is not self.home(task))
        return {item.active for items in others for at, item in items.items() if task.id in at}

    def hold_starts(self) -> asyncio.Event:
        """Let no container start until the returned event is set."""
        may_start = asyncio.Event()
        start = EngineExecutor.start

        async def start_later(*arguments, **options):
            await may_start.wait()
            return await start(*arguments, **options)

        self._patch.setattr(EngineExecutor, "start", start_later)
        return may_start


@pytest.fixture
async def world(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[World]:
    """All workers are on the overlay, and the manager runs no tasks."""
    async with overlay_cluster(seed=1, workers=3) as cluster:
        await set_availability(cluster["m1"], Availability.DRAIN)
        world = World(cluster, monkeypatch)
        await world.deploy("everywhere", global_=True)
        yield world


@pytest.mark.long_matrix
@pytest.mark.parametrize("seed", range(3))
async def test_faults_of_up_to_ten_seconds_cost_nothing(
    monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """No container starts or stops, no endpoint goes, and each service keeps an active one."""
    async with overlay_cluster(seed, managers=3) as cluster:
        world = World(cluster, monkeypatch)
        await world.deploy("everywhere", global_=True)
        await world.deploy("web", replicas=2, ports=(build.port(80),))
        await world.deploy("solo", ports=(build.port(80),))
        await world.deploy("db", mounts=DATA)
        await world.deploy("job", JOB)

        def state() -> object:
            tables = [endpoint_table(machine) for machine in world.machines]
            served = [
                {(at[0], one.service_id) for at, one in t.items() if getattr(one, "active", False)}
                for t in tables
            ]
            return cluster.running(), [set(t) for t in tables], served

        before, rng = state(), random.Random(seed)

        async def stays(seconds: float) -> None:
            for _ in range(int(seconds * 10)):
                await asyncio.sleep(0.1)
                assert state() == before

        for _ in range(12):
            victim = rng.choice(world.machines)  # one in three is the leader
            victim.cut_off()
            await stays(min(rng.uniform(2, 20), 10))
            victim.reconnect()
            await stays(rng.uniform(3, 6))


@pytest.mark.long_matrix
@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.parametrize("away_s", [15, 21.5, 100])
async def test_a_node_that_returns_before_the_successor_runs_keeps_its_task(
    world: World, replicas: int, away_s: float
) -> None:
    task = await world.deploy("web", replicas=replicas)
    may_start = world.hold_starts()
    world.home(task).cut_off()
    await asyncio.sleep(away_s)
    assert world.successor(task).node_id
    assert world.seen(task) == ({True} if replicas == 1 else set())
    world.home(task).reconnect()
    await asyncio.sleep(3)
    assert world.seen(task) == {True}
    may_start.set()
    await asyncio.sleep(30)
    assert world.seen(task) == {True}
    assert len(world.cluster.view().find(Task, service_id=task.service_id)) == replicas
    assert len(world.cluster.running()) == 3 + replicas


@pytest.mark.parametrize("attempts", [0, 1])
async def test_a_node_that_returns_keeps_a_task_whose_successors_fail(
    world: World, attempts: int
) -> None:
    task = await world.deploy("web", restart=RestartPolicy(max_attempts=attempts))
    world.cluster.registry.remove("web:1")
    world.home(task).cut_off()
    await asyncio.sleep(24)
    assert bool(world.successor(task)) == (not attempts)
    world.home(task).reconnect()
    await asyncio.sleep(30)
    assert (world.seen(task), world.successor(task)) == ({True}, None)


async def test_an_update_begins_with_the_replica_on_a_silent_node(world: World) -> None:
    id = (await world.deploy("web", replicas=2, update=STOP_FIRST)).service_id
    working, silent = sorted(world.cluster.view().find(Task, service_id=id), key=lambda t: t.slot)
    may_start = world.hold_starts()
    world.home(silent).cut_off()
    await asyncio.sleep(4)
    old = world.cluster.view().get(Service, id)
    template = replace(old.spec.task_template, force_update=1)
    await world.cluster.manager.api.services.update(
        id, old.version.index, replace(old.spec, task_template=template)
    )
    await asyncio.sleep(5)
    assert world.seen(working) == {True}
    assert not world.successor(silent), "the old task may still run"
    await asyncio.sleep(6)
    assert world.seen(working) == {True}
    assert world.successor(silent)
    may_start.set()


async def test_a_task_with_files_gives_way_once_its_successor_has_a_node(world: World) -> None:
    task = await world.deploy("db", mounts=DATA, labels={"shoal.volumes": "anywhere"})
    may_start = world.hold_starts()
    world.home(task).cut_off()
    await asyncio.sleep(15)
    assert world.seen(task) == set()
    world.home(task).reconnect()
    await world.until_state(task.id, S.SHUTDOWN)
    may_start.set()


@pytest.mark.long_matrix
@pytest.mark.parametrize("is_reached", [False, True])
async def test_endpoints_go_when_the_successor_runs_and_no_node_reaches_them(
    world: World, is_reached: bool
) -> None:
    task = await world.deploy("cache", ports=(build.port(80),))
    may_start = world.hold_starts()
    if is_reached:
        world.cut_from_leader(task)
    else:
        world.home(task).cut_off()
    await asyncio.sleep(20)
    await replace_leader(world.cluster)
    await asyncio.sleep(20)
    assert (world.seen(task), bool(world.status(task).reached_by)) == ({True}, is_reached)
    may_start.set()
    await world.until_state(world.successor(task).id, S.RUNNING)
    await asyncio.sleep(1)
    assert world.seen(task) == ({False} if is_reached else set())
    world.home(task).cut_off()
    await asyncio.sleep(3)
    assert world.seen(task) == set()


async def test_a_job_is_not_repeated_while_another_node_reaches_it(world: World) -> None:
    task = await world.deploy("job", JOB)
    world.cut_from_leader(task)
    await asyncio.sleep(60)
    assert world.successor(task) is None
    world.home(task).cut_off()
    await world.cluster.until(lambda: world.successor(task), 3)


async def test_clients_stay_beside_a_database_that_only_the_leader_has_lost(world: World) -> None:
    db = await world.deploy("db", mounts=DATA, labels={"shoal.volumes": "home"})
    id = (await world.deploy("web", replicas=3)).service_id
    [web] = (t for t in world.cluster.view().find(Task, service_id=id) if t.node_id == db.node_id)
    world.cut_from_leader(db)
    await asyncio.sleep(60)
    assert world.successor(web) is None
    world.home(db).cut_off()
    await world.cluster.until(lambda: world.successor(web), 3)


async def test_an_agent_follows_a_redirect_to_the_leader_that_closed_its_session(
    world: World,
) -> None:
    machine = world.machines[0]
    agent = machine.daemon.swarm.member._agent
    address = agent.leader_address
    world.cluster.network.close_connections(machine.address)
    await until(lambda: not agent.leader_address, deadline_s=1, period_s=0.001)
    redirect = Redirect(leader=ManagerAddress(node_id="leader", address=address))
    assert agent._leader(redirect) == address


async def test_a_node_that_shuts_down_is_not_awaited(world: World) -> None:
    task = await world.deploy("web")
    may_start = world.hold_starts()
    await world.home(task).shut_down()
    await asyncio.sleep(1)
    assert world.successor(task)
    assert world.seen(task) == {False}
    may_start.set()


@pytest.mark.long_matrix
@pytest.mark.parametrize(
    ("heartbeat_s", "grace", "wait_s"),
    [(1, "", 10), (1, "0s", 0), (1, "4s", 4), (1, "1m", 60), (0.5, "", 0), (2, "", 7), (5, "", 0)],
)
async def test_settings_decide_when_the_tasks_of_a_down_node_are_replaced(
    world: World, heartbeat_s: float, grace: str, wait_s: float
) -> None:
    [old] = world.cluster.view().find(Cluster)
    config = DispatcherConfig(heartbeat_period=int(heartbeat_s * SECOND))
    new = replace(old, spec=replace(old.spec, dispatcher=config))
    await world.cluster.manager.store.update(lambda tx: tx.put(new))
    task = await world.deploy("web", labels={LOSS_GRACE: grace} if grace else {})
    world.home(task).cut_off()
    await world.cluster.until(
        lambda: world.status(task).state is NodeState.DOWN, 3 * heartbeat_s + 0.1
    )
    await world.cluster.until(lambda: world.successor(task), 70)
    waited = world.successor(task).created_at - world.status(task).down_since
    assert waited.total_seconds() == pytest.approx(wait_s, abs=0.3)
