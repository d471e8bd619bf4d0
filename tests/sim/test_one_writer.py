"""Tests that a volume has one writer, and that a node that returns keeps irreplaceable tasks."""

import asyncio
from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace

from common.model.mounts import Mount
from common.model.node import Availability, Node, NodeState
from common.model.service import (
    ReplicatedJob,
    ReplicatedService,
    Service,
    ServiceMode,
    UpdateConfig,
)
from common.model.task import ContainerSpec, Task, TaskState
from manager.api.services import Services
from manager.dispatcher.assignments import volume_fence as leader_fence
from tests.support import build
from tests.support.cluster.cluster import SimulatedCluster
from tests.support.cluster.machine import Machine
from tests.support.cluster.registry import Program
from tests.support.cluster.shim import Process
from tests.support.simulation.overlay_cluster import (
    orphan_tasks_after,
    overlay_cluster,
    replace_leader,
    set_availability,
)
from tests.support.waiting import Condition
from worker.agent import volume_fence as agent_fence

S = TaskState
HERE = ("node.hostname==w1",)
DATA = Mount(source="data", target="/data")


class World:
    """A cluster whose worker records each start beside a running container."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.home = cluster["w1"]
        self.overlaps: list[str] = []
        cluster.registry.push("db:1", Program(stop_s=8))
        cluster.on_start = self._on_start

    def _on_start(self, process: Process) -> None:
        if process.machine is self.home:
            self.overlaps += self.containers()

    @property
    def services(self) -> Services:
        return self.cluster.manager.api.services

    def containers(self) -> dict[str, Process]:
        """Return what runs on the worker, by task id."""
        running = self.cluster.running()
        return {process.task_id: process for process in running if process.machine is self.home}

    def task(self, id: str) -> Task:
        return self.cluster.view().get(Task, id)

    async def until(self, condition: Condition, deadline_s: float = 60) -> None:
        await self.cluster.until(condition, deadline_s)

    async def until_state(self, id: str, state: TaskState) -> None:
        await self.until(lambda: self.task(id).status.state is state)

    async def deploy(self, name: str = "db", mount: Mount = DATA, **more) -> Service:
        more.setdefault("constraints", HERE)
        mode = more.pop("job", None)
        spec = build.service(name, networks=["net"], **more).spec
        container = ContainerSpec(image="db:1", mounts=(mount,))
        spec = replace(spec, task_template=replace(spec.task_template, container_spec=container))
        return await self.services.create(replace(spec, mode=mode or spec.mode))

    async def change(self, service: Service, replicas: int | None = None) -> None:
        """Scale the service, or force an update."""
        now = self.services.get(service.id)
        spec, template = now.spec, now.spec.task_template
        if replicas is None:
            template = replace(template, force_update=template.force_update + 1)
            spec = replace(spec, task_template=template)
        else:
            spec = replace(spec, mode=ServiceMode(replicated=ReplicatedService(replicas=replicas)))
        await self.services.update(now.id, now.version.index, spec)

    def active(self, service: Service) -> list[Task]:
        tasks = self.cluster.view().find(Task, service_id=service.id)
        return [task for task in tasks if task.desired_state.to_run]

    async def runs(self, service: Service, but: str = "") -> Task:
        """Wait until the service has exactly one task, which runs and is not the task `but`."""

        def done() -> bool:
            return [(t.status.state, t.id == but) for t in self.active(service)] == [
                (S.RUNNING, False)
            ]

        await self.until(done, 120)
        return self.active(service)[0]

    async def lose(self, machine: Machine) -> None:
        machine.cut_off()
        view = self.cluster.view
        await self.until(lambda: view().get(Node, machine.node_id).status.state is NodeState.DOWN)
        await asyncio.sleep(15)  # longer than the default grace period

    async def until_it_waits(self, service: Service, volume: str) -> None:
        words = f"waits for volume {volume}, until container "
        await self.until(lambda: any(words in task.status.err for task in self.active(service)))


@pytest.fixture
async def world() -> AsyncIterator[World]:
    async with overlay_cluster(seed=3, workers=1) as cluster:
        yield World(cluster)


def old_agents(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agent_fence.VolumeFence, "start_blocker", lambda *_: "")


def old_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader_fence.VolumeFence, "put_task", lambda *_: None)


@pytest.mark.long_matrix
@pytest.mark.parametrize(
    "kind",
    [
        {},
        {"constraints": (), "memory": 6 * build.GIB, "labels": {"shoal.volumes": "anywhere"}},
        {"global_": True},
        {"job": ServiceMode(replicated_job=ReplicatedJob(max_concurrent=1, total_completions=1))},
    ],
    ids=["constraint", "resources", "global", "job"],
)
@pytest.mark.parametrize("new_leader", [False, True])
async def test_a_task_that_nothing_could_replace_keeps_running(
    world: World, kind: dict, new_leader: bool
) -> None:
    if "memory" in kind:
        world.cluster["m1"].memory = 4 * build.GIB
        await replace_leader(world.cluster)
        await asyncio.sleep(5)
    service = await world.deploy(**kind)
    task = await world.runs(service)
    for _ in range(2):
        await world.lose(world.home)
        assert world.task(task.id).desired_state is S.SHUTDOWN
        if new_leader:
            await replace_leader(world.cluster)
        await asyncio.sleep(70)
        world.home.reconnect()
        assert (await world.runs(service)).id == task.id
        await asyncio.sleep(15)
        [attachment] = task.networks_attachments
        assert world.home.networks.table.has_active_tasks(attachment.network_id, service.id)
    [process] = world.cluster.started
    assert (process.task_id, process.signals) == (task.id, [])
    assert [each.id for each in world.cluster.view().find(Task)] == [task.id]


async def test_a_task_that_was_replaced_is_stopped(world: World) -> None:
    await set_availability(world.cluster["m1"], Availability.PAUSE)
    service = await world.deploy(mount=Mount(type="tmpfs", target="/tmp"), constraints=())
    old = await world.runs(service)
    await set_availability(world.cluster["m1"], Availability.ACTIVE)
    await world.lose(world.home)
    new = await world.runs(service, but=old.id)
    world.home.reconnect()
    await world.until_state(old.id, S.SHUTDOWN)
    assert (await world.runs(service)).id == new.id


@pytest.mark.parametrize("meanwhile", ["drain", "scale", "remove"])
async def test_a_task_that_is_no_longer_wanted_is_stopped(world: World, meanwhile: str) -> None:
    service = await world.deploy()
    await world.runs(service)
    await world.lose(world.home)
    if meanwhile == "drain":
        await set_availability(world.home, Availability.DRAIN)
    elif meanwhile == "scale":
        await world.change(service, replicas=0)
    else:
        await world.services.remove(service.id)
    world.home.reconnect()
    await world.until(lambda: not world.containers())
    assert len(world.cluster.started) == 1


@pytest.mark.parametrize("older", [None, old_agents, old_leader])
@pytest.mark.parametrize("global_", [False, True])
async def test_a_task_that_was_updated_meanwhile_ends_before_its_successor_starts(
    world: World, monkeypatch: pytest.MonkeyPatch, older, global_: bool
) -> None:
    if older:
        older(monkeypatch)
    service = await world.deploy(global_=global_)
    old = await world.runs(service)
    await world.lose(world.home)
    await world.change(service)
    await asyncio.sleep(70)
    world.home.reconnect()
    new = await world.runs(service, but=old.id)
    assert (world.overlaps, new.status.err) == ([], "")


async def test_a_slot_has_one_writer_of_a_bind_mount(world: World) -> None:
    source = str(world.cluster.shared)
    service = await world.deploy(mount=Mount(type="bind", source=source, target="/data"))
    old = await world.runs(service)
    await world.lose(world.home)
    await world.change(service)
    world.home.reconnect()
    await world.runs(service, but=old.id)
    assert world.overlaps == []


@pytest.mark.long_matrix
@pytest.mark.parametrize("older", [None, old_agents])
@pytest.mark.parametrize("source", ["d-1", "d-{{.Task.Slot}}"])
async def test_a_new_service_waits_for_the_container_of_a_removed_one(
    world: World, monkeypatch: pytest.MonkeyPatch, older, source: str
) -> None:
    """The old task has an overlay, so its node hears of the new task before the stop."""
    if older:
        older(monkeypatch)
    first = await world.deploy(mount=replace(DATA, source=source))
    await world.runs(first)
    await world.services.remove(first.id)
    second = await world.deploy("other", replace(DATA, source="d-1"))
    if not older:
        await world.until_it_waits(second, "d-1")
    await world.runs(second)
    assert world.overlaps == []


@pytest.mark.parametrize("restart", [False, True])
async def test_a_task_waits_for_the_container_of_an_orphaned_task(
    world: World, monkeypatch: pytest.MonkeyPatch, restart: bool
) -> None:
    """The leader counts such a task as ended."""
    orphan_tasks_after(monkeypatch, 20)
    await replace_leader(world.cluster)
    service = await world.deploy()
    old = await world.runs(service)
    await world.lose(world.home)
    await world.until_state(old.id, S.ORPHANED)
    world.home.reconnect()
    await world.until_it_waits(service, "data")
    if restart:
        await world.home.restart_daemon()
    await world.runs(service, but=old.id)
    assert world.overlaps == []


async def test_start_first_and_running_containers_share_a_volume(world: World) -> None:
    service = await world.deploy(update=UpdateConfig(parallelism=1, order="start-first"))
    old = await world.runs(service)
    await world.change(service)
    new = await world.runs(service, but=old.id)
    assert world.overlaps == [old.id]
    await world.until_state(old.id, S.SHUTDOWN)
    await world.runs(await world.deploy("reader", labels={"shoal.volumes": "shared"}))
    assert world.overlaps == [old.id, new.id]


async def test_an_update_does_not_wait_for_a_sidecar_that_is_replaced_too(world: World) -> None:
    web = await world.deploy("web")
    cron = await world.deploy("cron", labels={"shoal.volumes": "shared"})
    old_web, old_cron = await world.runs(web), await world.runs(cron)
    await world.change(cron)
    await asyncio.sleep(2)
    world.containers()[old_web.id].program = Program(stop_s=0.1)
    world.overlaps.clear()
    await world.change(web)
    await world.runs(web, but=old_web.id)
    assert world.overlaps == [old_cron.id]


async def test_a_lost_task_is_replaced_in_its_own_slot(world: World) -> None:
    """In a free slot with a lower number, its successor would not wait for it."""
    service = await world.deploy(replicas=2, labels={"shoal.volumes": "per-node"})
    await world.until(lambda: len(world.containers()) == 2)
    first = next(task for task in world.active(service) if task.slot == 1)
    await world.until_state(first.id, S.RUNNING)
    world.containers()[first.id].exit(1)
    await world.until_state(first.id, S.FAILED)
    await world.change(service, replicas=1)
    task = await world.runs(service)
    assert task.slot == 2
    await world.lose(world.home)
    assert [each.slot for each in world.active(service)] == [2]
    world.home.reconnect()
    await world.until(lambda: world.task(task.id).desired_state is S.RUNNING)
