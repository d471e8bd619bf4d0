"""Tests cluster volumes while plugins, nodes and leaders fail.

A volume must never be on two nodes at once, or be taken away from a running container. In the end,
it is on the node of the task that needs it, or deleted.
"""

import asyncio
import contextlib
import os
import random
from collections.abc import Mapping
from pathlib import Path

import pytest
from msgspec.structs import replace

from common.csi.client import PluginFailed
from common.ids import IdGenerator
from common.model.node import Availability, Node, NodeCSIInfo, NodeDescription
from common.model.service import Service
from common.model.task import Task
from common.model.volume import ClusterVolume, TopologyRequirement, VolumeInfo
from manager.allocator.allocator import Allocator
from manager.control.loop import Loop
from manager.csi.provisioner import Provisioner
from manager.deployments.compose_rules import ComposeRules
from manager.orchestrator.volume_drain import VolumeEnforcer
from manager.scheduler.scheduler import Scheduler
from tests.support import build
from tests.support.fakes.fake_agents import Leader
from tests.support.fakes.fake_storage import FakeStorage
from tests.support.simulation.agents_world import AgentsWorld, Machine

SEEDS = int(os.environ.get("VOLUME_SEEDS", "5"))
STEPS = 40


class Disk:
    """The storage that the plugins of all nodes share. It records forbidden calls in `wrong`."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        # probability that a call fails; half of the failed calls still have an effect
        self.troubles = 0.0
        self.wrong: list[str] = []
        self.exists = False
        self.attached: set[str] = set()
        self.mounted: set[str] = set()

    def _fail(self, *, done: bool) -> None:
        if self.rng.random() < self.troubles / 2:
            raise PluginFailed("the answer was lost" if done else "not now")

    def must(self, condition: bool, otherwise: str) -> None:
        """Record a broken rule. Shoal would take an exception for a failure of the plugin."""
        if not condition:
            self.wrong.append(otherwise)

    async def create(
        self,
        volume: ClusterVolume,
        secrets: Mapping[str, str],
        places: TopologyRequirement | None,
    ) -> VolumeInfo:
        self._fail(done=False)
        self.exists = True
        self._fail(done=True)
        return VolumeInfo(volume_id="disk")

    async def delete(self, volume: ClusterVolume, secrets: Mapping[str, str]) -> None:
        self._fail(done=False)
        self.must(not self.attached, f"deleted while {self.attached} have it")
        self.exists = False
        self._fail(done=True)

    async def publish(
        self, volume: ClusterVolume, node: str, secrets: Mapping[str, str]
    ) -> dict[str, str]:
        self._fail(done=False)
        self.must(self.exists, "brought to a node before it was made")
        self.must(self.attached <= {node}, f"brought to {node} while {self.attached} have it")
        self.attached.add(node)
        self._fail(done=True)
        return {}

    async def unpublish(self, volume: ClusterVolume, node: str, secrets: Mapping[str, str]) -> None:
        self._fail(done=False)
        self.must(node not in self.mounted, f"taken from {node} while it is mounted there")
        self.attached.discard(node)
        self._fail(done=True)


class NodePlugin(FakeStorage):
    """The storage plugin of one node."""

    def __init__(self, disk: Disk, machine: Machine) -> None:
        super().__init__()
        self._disk, self._machine = disk, machine

    async def call(self, method: str, **request: object) -> dict[str, object]:
        disk, node = self._disk, self._machine.id
        if method == "Node/NodeStageVolume":
            disk.must(node in disk.attached, f"mounted on {node} before it is there")
            disk.mounted.add(node)
        if method == "Node/NodeUnstageVolume":
            disk.must(not self._machine.running, f"unmounted on {node} under a container")
            disk.mounted.discard(node)
        if method.startswith(("Node/NodeStage", "Node/NodePublish", "Node/NodeUn")):
            disk._fail(done=False)
        return await super().call(method, **request)


class StorageMachine(Machine):
    """A node that starts a task only after its volumes are mounted."""

    disk: Disk

    def __init__(self, world: AgentsWorld, number: int) -> None:
        super().__init__(world, number)
        info = NodeCSIInfo(plugin_name="fake", node_id=self.id)
        self.description = NodeDescription(hostname=self.id, csi_info=(info,))
        self.storage = NodePlugin(self.disk, self)
        start = self.engine.start

        async def checked(task: Task) -> tuple[str, ...]:
            self.disk.must(self.id in self.disk.mounted, f"{task.id} starts without its volume")
            others = [machine.id for machine in world.machines if machine.running]
            self.disk.must(not others, f"{task.id} starts beside a task on {others}")
            return await start(task)

        self.engine.start = checked  # type: ignore[method-assign]

    @property
    def running(self) -> bool:
        return any(
            seen.is_live
            for seen in map(self.engine.container_state, self.engine.task_ids())
            if seen
        )


class Cluster:
    """A simulated cluster with two tasks that need the same volume. Only one of them can use it."""

    def __init__(self, directory: Path, seed: int) -> None:
        self.rng = random.Random(seed)
        self.disk = Disk(self.rng)
        kind = type("OfThisDisk", (StorageMachine,), {"disk": self.disk})
        self.world = AgentsWorld(directory, seed, nodes=3, machine=kind)
        self.leader = Leader(self.world.store, IdGenerator(self.rng), self._loops)
        self._provisioning: asyncio.Task[None] | None = None

    def _loops(self) -> list[Loop]:
        return [Allocator(), Scheduler(stacks=ComposeRules()), VolumeEnforcer()]

    def start(self) -> None:
        run = Provisioner(self.world.store, self.disk).run()
        self._provisioning = asyncio.get_running_loop().create_task(run)
        self.leader.start()

    async def stop(self) -> None:
        await self.leader.kill()
        assert self._provisioning is not None
        self._provisioning.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._provisioning

    async def step(self) -> None:
        machine = self.rng.choice(self.world.machines)
        match self.rng.choice(
            ("exit", "exit", "restart", "reboot", "silence", "leader", "drain", "update", "node")
        ):
            case "exit":
                for task_id in machine.engine.task_ids():
                    if (
                        seen := machine.engine.container_state(task_id)
                    ) is not None and seen.is_live:
                        machine.engine.exit(task_id, 1)
            case "restart":
                await machine.restart()
            case "reboot":
                await machine.stop()
                machine.engine.reboot()
                self.disk.mounted.discard(machine.id)
                machine.boot_id += "'"
                machine.start()
            case "silence":
                machine.silence(not machine.unreachable)
            case "leader":
                await self.stop()
                await self.world.end_term()
                self.world.lead()
                self.start()
            case "drain":
                await self.available(self.rng.choice((Availability.DRAIN, Availability.ACTIVE)))
            case "update":
                await self.change_service()
            case "node":
                await self.drain_other_nodes(*self.rng.sample(self.world.machines, 2))
        await asyncio.sleep(self.rng.choice((0.01, 0.5, 10)))

    async def available(self, availability: Availability) -> None:
        def write(tx) -> None:  # type: ignore[no-untyped-def]
            for volume in tx.find(ClusterVolume):
                spec = replace(volume.spec, availability=availability)
                tx.put(replace(volume, spec=spec))

        await self.world.store.update(write)

    async def drain_other_nodes(self, *machines: Machine) -> None:
        """Drain all nodes except `machines`."""
        active = {machine.id for machine in machines}

        def write(tx) -> None:  # type: ignore[no-untyped-def]
            for node in tx.find(Node):
                state = Availability.ACTIVE if node.id in active else Availability.DRAIN
                tx.put(replace(node, spec=replace(node.spec, availability=state)))

        await self.world.store.update(write)

    async def change_service(self) -> None:
        def write(tx) -> None:  # type: ignore[no-untyped-def]
            (service,) = tx.find(Service)
            template = service.spec.task_template
            template = replace(template, force_update=template.force_update + 1)
            tx.put(replace(service, spec=replace(service.spec, task_template=template)))

        await self.world.store.update(write)

    @property
    def volume(self) -> ClusterVolume | None:
        return next(iter(self.world.store.view().find(ClusterVolume)), None)

    def is_well(self) -> bool:
        assert self._provisioning is not None
        if self._provisioning.done():
            self._provisioning.result()
        running = [machine.id for machine in self.world.machines if machine.running]
        return len(running) == 1 and self.disk.attached == self.disk.mounted == {*running}


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_a_volume_is_never_on_two_nodes_or_deleted_too_early(
    tmp_path: Path, seed: int
) -> None:
    cluster = Cluster(tmp_path, seed)
    world, disk = cluster.world, cluster.disk
    async with world.running():
        cluster.start()
        service = build.service("db", replicas=2, container_spec=build.with_volumes("data"))
        await world.store.update(lambda tx: [tx.put(build.volume(made=False)), tx.put(service)])
        await world.until(cluster.is_well, 600)
        disk.troubles = cluster.rng.choice((0.0, 0.3))
        for _ in range(STEPS):
            await cluster.step()
        disk.troubles = 0.0
        for machine in world.machines:
            machine.silence(False)
        await cluster.available(Availability.ACTIVE)
        await cluster.drain_other_nodes(*world.machines)
        await world.until(cluster.is_well, 3600)

        def remove(tx) -> None:  # type: ignore[no-untyped-def]
            tx.put(replace(tx.get(Service, service.id), pending_delete=True))
            tx.put(replace(tx.get(ClusterVolume, "volume-data"), pending_delete=True))

        await world.store.update(remove)
        await world.until(lambda: cluster.volume is None, 3600)
        assert not disk.exists
        assert not [*tmp_path.glob("node-*/*")]  # noqa: ASYNC240 - no real time
        await cluster.stop()
        assert disk.wrong == []
