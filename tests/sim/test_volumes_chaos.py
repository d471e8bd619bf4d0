"""Tests cluster volumes while plugins, nodes and leaders fail.

A volume must never be on two nodes at once, or be taken away from a running container. In the end,
it is on the node of the task that needs it, or deleted.
"""

import asyncio
import random
from collections.abc import Mapping

import pytest
from msgspec.structs import replace

from common.csi.client import PluginFailed
from common.model.node import Availability, Node
from common.model.service import Service
from common.model.volume import ClusterVolume, TopologyRequirement, VolumeInfo
from tests.support import build
from tests.support.cluster.cluster import SimulatedCluster
from tests.support.cluster.daemon_process import current_machine
from tests.support.cluster.machine import Machine
from tests.support.cluster.shim import Process
from tests.support.fakes.fake_storage import FakeStorage
from tests.support.simulation.chaos_seeds import chaos_seeds
from tests.support.simulation.overlay_cluster import (
    overlay_cluster,
    replace_leader,
)

SEEDS = chaos_seeds("VOLUME_SEEDS", 2)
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
        disk, node = self._disk, self._machine.name
        if method == "Node/NodeGetInfo":
            return await super().call(method) | {"node_id": node}
        if method == "Node/NodeStageVolume":
            disk.must(node in disk.attached, f"mounted on {node} before it is there")
            disk.mounted.add(node)
        if method == "Node/NodeUnstageVolume":
            disk.must(not running_on(self._machine), f"unmounted on {node} under a container")
            disk.mounted.discard(node)
        if method.startswith(("Node/NodeStage", "Node/NodePublish", "Node/NodeUn")):
            disk._fail(done=False)
        return await super().call(method, **request)


def running_on(machine: Machine) -> list[Process]:
    return [process for process in machine.cluster.running() if process.machine is machine]


class Chaos:
    """Disturbs a cluster with two tasks that need the same volume. Only one of them can use it."""

    def __init__(self, cluster: SimulatedCluster, disk: Disk) -> None:
        self.cluster = cluster
        self.disk = disk
        self.rng = disk.rng
        cluster.on_start = self._check_start

    def _check_start(self, process: Process) -> None:
        is_mounted = process.machine.name in self.disk.mounted
        self.disk.must(is_mounted, f"{process} starts without its volume")
        others = self.cluster.running()
        self.disk.must(not others, f"{process} starts beside {others}")

    async def step(self) -> None:
        machine = self.rng.choice(self.cluster.machines)
        match self.rng.choice(
            ("exit", "exit", "restart", "reboot", "silence", "leader", "drain", "update", "node")
        ):
            case "exit":
                for process in running_on(machine):
                    process.exit(1)
            case "restart":
                await machine.restart_daemon()
            case "reboot":
                machine.power_off()
                self.disk.mounted.discard(machine.name)
                await machine.start()
            case "silence" if machine.is_cut_off:
                machine.reconnect()
            case "silence":
                machine.cut_off()
            case "leader":
                await replace_leader(self.cluster)
            case "drain":
                await self.available(self.rng.choice((Availability.DRAIN, Availability.ACTIVE)))
            case "update":
                await self.change_service()
            case "node":
                await self.drain_other_nodes(*self.rng.sample(self.cluster.machines, 2))
        await asyncio.sleep(self.rng.choice((0.01, 0.5, 10)))
        await self.cluster.until(self.cluster.find_leader)

    async def available(self, availability: Availability) -> None:
        def write(tx) -> None:  # type: ignore[no-untyped-def]
            for volume in tx.find(ClusterVolume):
                spec = replace(volume.spec, availability=availability)
                tx.put(replace(volume, spec=spec))

        await self.cluster.manager.store.update(write)

    async def drain_other_nodes(self, *machines: Machine) -> None:
        """Drain all nodes except `machines`."""
        active = {machine.node_id for machine in machines}

        def write(tx) -> None:  # type: ignore[no-untyped-def]
            for node in tx.find(Node):
                state = Availability.ACTIVE if node.id in active else Availability.DRAIN
                tx.put(replace(node, spec=replace(node.spec, availability=state)))

        await self.cluster.manager.store.update(write)

    async def change_service(self) -> None:
        def write(tx) -> None:  # type: ignore[no-untyped-def]
            (service,) = tx.find(Service)
            template = service.spec.task_template
            template = replace(template, force_update=template.force_update + 1)
            tx.put(replace(service, spec=replace(service.spec, task_template=template)))

        await self.cluster.manager.store.update(write)

    @property
    def volume(self) -> ClusterVolume | None:
        return next(iter(self.cluster.view().find(ClusterVolume)), None)

    def is_well(self) -> bool:
        running = [process.machine.name for process in self.cluster.running()]
        return len(running) == 1 and self.disk.attached == self.disk.mounted == {*running}


@pytest.mark.long_matrix
@pytest.mark.parametrize("seed", SEEDS)
async def test_a_volume_is_never_on_two_nodes_or_deleted_too_early(
    monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    disk = Disk(random.Random(seed))
    monkeypatch.setattr("manager.components.CSIController", lambda _: disk)
    monkeypatch.setattr(
        "node.agent_factory.CSIPlugins", lambda _: NodePlugin(disk, current_machine())
    )
    async with overlay_cluster(seed, workers=2) as cluster:
        chaos = Chaos(cluster, disk)
        service = build.service("db", replicas=2, container_spec=build.with_volumes("data"))
        await cluster.manager.store.update(
            lambda tx: [tx.put(build.volume(made=False)), tx.put(service)]
        )
        await cluster.until(chaos.is_well, 600)
        disk.troubles = chaos.rng.choice((0.0, 0.3))
        for _ in range(STEPS):
            await chaos.step()
        disk.troubles = 0.0
        for machine in cluster.machines:
            machine.reconnect()
        await chaos.available(Availability.ACTIVE)
        await chaos.drain_other_nodes(*cluster.machines)
        await cluster.until(chaos.is_well, 3600)

        def remove(tx) -> None:  # type: ignore[no-untyped-def]
            tx.put(replace(tx.get(Service, service.id), pending_delete=True))
            tx.put(replace(tx.get(ClusterVolume, "volume-data"), pending_delete=True))

        await cluster.manager.store.update(remove)
        await cluster.until(lambda: chaos.volume is None, 3600)
        assert not disk.exists
        for machine in cluster.machines:
            assert not [*machine.config.state_dir.glob("csi/*")]
        assert disk.wrong == []
