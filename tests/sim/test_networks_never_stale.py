"""Makes changes and failures in a simulated cluster, and checks each node's network afterwards.

Tasks start, stop and reuse addresses. Services change their virtual IPs and ports. Agents restart,
daemons are killed, machines reboot, connections break, nodes stop answering, leaders change, and
kernels refuse requests because of low memory. Plain containers also take and release addresses.

At the end, each kernel must have exactly the entries that follow from the store. Shoal's own
comparisons may never have found a difference. The store must have the addresses of all running
plain containers, and no other addresses.
"""

import asyncio
import os
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import pytest

from common.model.node import Node, NodeState
from common.model.service import Service
from common.model.task import Task, TaskState
from manager.dispatcher.requests import network_attachments
from tests.support.ci_sample import first_in_ci
from tests.support.simulation.network_world import NetMachine, NetworkWorld
from worker.network import endpoint_table as table
from worker.network.controller import vips
from worker.network.controller.cluster_networks import ClusterNetworks
from worker.network.controller.standalone_attachments import StandaloneAttachments
from worker.network.controller.vips import VipManager
from worker.network.dns.resolver import Resolver
from worker.network.ingress.nat_table import NatTable
from worker.network.loadbalancer.ebpf_balancer import EbpfBalancer
from worker.network.overlay import encryption, overlay
from worker.network.overlay.routing_mesh import RoutingMesh

S = TaskState
SEEDS = int(os.environ.get("NETWORK_SEEDS", "4" if "SEEDS" in os.environ else "1"))
STEPS = 80
HEALED_S = 20
NAMES = ("web", "api", "db")


class Chaos:
    def __init__(self, world: NetworkWorld) -> None:
        self.world = world
        self.rng = world.rng
        self.tasks: dict[str, NetMachine] = {}
        self._boxes = 0

    async def step(self) -> None:
        world, rng = self.world, self.rng
        node: Any = rng.choice(world.machines)
        kinds = {
            "create": 30, "stop": 20, "end": 6, "service": 8, "unserve": 2, "cut": 6, "silence": 3,
            "restart": 3, "crash": 3, "reboot": 2, "leader": 2, "trouble": 5, "audit": 4,
            "box": 12, "unbox": 8, "forget": 1,
        }  # fmt: skip
        match rng.choices([*kinds], [*kinds.values()])[0]:
            case "create":
                await self._create(node)
            case "stop" if self.tasks:
                await world.want(rng.choice([*self.tasks]), rng.choice([S.SHUTDOWN, S.REMOVE]))
            case "end":
                await self._end(node)
            case "service":
                await self._serve(rng.choice(NAMES))
            case "unserve" if world.services():
                id = rng.choice(world.services()).id
                await world.store.update(lambda tx: tx.delete(Service, id))
            case "cut":
                node.cut()
            case "silence":
                node.silence(True)
                await asyncio.sleep(rng.uniform(0, 6))
                node.silence(False)
            case "restart":
                await node.restart()
            case "crash" | "reboot" as how:
                await getattr(node, how)()
                await asyncio.sleep(rng.uniform(0, 3))
                node.start()
            case "leader":
                await world.end_term()
                await asyncio.sleep(rng.uniform(0, 1))
                world.lead()
            case "trouble":
                world.kernel.trouble = 0.1
                for name in NAMES:
                    await self._create(rng.choice(world.machines))  # type: ignore[arg-type]
                    await self._serve(name)
                await asyncio.sleep(rng.uniform(0, 2))
                world.kernel.trouble = 0.0
            case "box":
                self._boxes += 1
                node.run_box(f"box-{self._boxes}", rng.choice([["other0"], ["other0", "other1"]]))
            case "unbox" if node.boxes:
                await node.end_box(rng.choice(sorted(node.boxes)))
            case "forget":  # release its containers' addresses, as after a day's absence
                await world.store.update(
                    lambda tx: network_attachments.delete_node_attachments(tx, node.id)
                )
            case "audit" if node.networks._operations.opened:
                await node.networks.repair_drift()
                for box in node.networks._resolvers.served:
                    node.names(box)  # containers send DNS queries all the time

    async def _create(self, node: NetMachine) -> None:
        services = self.world.services()
        if not services:
            return
        networks = self.rng.choice([["net-1"], ["net-2"], ["net-1", "net-2"]])
        id = await self.world.add(node, self.rng.choice(services), networks)
        if id is not None:
            self.tasks[id] = node

    async def _end(self, node: NetMachine) -> None:
        live = [
            id
            for id in node.engine.task_ids()
            if (s := node.engine.container_state(id)) and s.is_live
        ]
        if live and node.networks._operations.opened:
            await node.engine.end(self.rng.choice(live), 1)  # type: ignore[attr-defined]

    async def _serve(self, name: str) -> None:
        """Create or change a service, with or without a virtual IP and ports."""
        number = NAMES.index(name)
        vips = {
            net: f"{prefix}.{2 + number}"
            for net, prefix in (("net-1", "10.0.1"), ("net-2", "10.0.2"))
        }
        chosen = {net: vip for net, vip in vips.items() if self.rng.random() < 0.7}
        ports = {8000 + 10 * number + k: 80 for k in range(self.rng.randint(0, 2))}
        await self.world.serve(name, chosen, ports)

    def wrong(self) -> list[str]:
        """Return a text for each difference between the store, the containers and the kernels."""
        world, found = self.world, []
        for id, node in self.tasks.items():
            task = world.store.view().get(Task, id)
            seen = node.engine.container_state(id)
            if task is not None and task.desired_state is S.RUNNING:
                if task.status.state < S.RUNNING or (
                    task.status.state is S.RUNNING and not (seen and seen.is_live)
                ):
                    found.append(f"{id} does not run: {task.status} {seen}")
            elif task is not None and task.status.state <= S.RUNNING:
                found.append(f"{id} has not ended")
        held = sorted((item.node_id, item.container_id) for item in world.attachments())
        running = sorted(
            (item.id, name)
            for item in world.machines
            for name, box in item.networks.sandboxes().items()
            for one in box.attachments
            if one.shared
        )
        if held != running:
            found.append(f"containers have addresses: {held}, run: {running}")
        for item in world.machines:
            node = world.store.view().get(Node, item.id)
            if node is None or node.status.state is not NodeState.READY:
                found.append(f"{item.id} is not ready")
            elif item.networks.digest() != world.dispatcher._assignments.feed.digest(item.id):
                found.append(f"{item.id} has another table")
            else:
                assert isinstance(item, NetMachine)
                wanted, actual = item.expected(), item.actual()
                found += [f"{item.id} lacks {fact}" for fact in wanted - actual]
                found += [f"{item.id} still has {fact}" for fact in actual - wanted]
        return found


async def healed(chaos: Chaos) -> list[str]:
    """Give the cluster time to recover, and return the differences that remain."""
    for _ in range(HEALED_S):
        await asyncio.sleep(1)
        if not chaos.wrong():
            return []
    return chaos.wrong()


async def run(directory: Path, seed: int, patch: pytest.MonkeyPatch) -> list[str]:
    """Run one simulation.

    Return the differences that remain in the end. If there are none, return those that Shoal's own
    comparisons found.
    """
    world = NetworkWorld(directory, seed, 4, patch)
    async with world.running():
        chaos = Chaos(world)
        for name in NAMES:
            await chaos._serve(name)
        for _ in range(STEPS):
            await chaos.step()
            await asyncio.sleep(chaos.rng.expovariate(4))
        if wrong := await healed(chaos):
            return [f"seed {seed}: {line}" for line in wrong]
        found = []
        for node in world.machines:
            found += [
                f"seed {seed}: {node.id}: {item}" for item in await node.networks.repair_drift()
            ]
            counts = node.networks.counts.differences
            if counts or node.counted:  # type: ignore[attr-defined]
                found.append(f"seed {seed}: {node.id} had differences: {counts}")
        return found


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_each_kernel_matches_the_store_after_random_failures(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    wrong = await run(tmp_path, seed, monkeypatch)
    assert wrong == [], "\n".join(wrong)


def old_routes_stay(patch: pytest.MonkeyPatch) -> None:
    plan = overlay.plan_fdb_changes
    patch.setattr(overlay, "plan_fdb_changes", lambda old, new: ([], plan(old, new)[1]))


def old_backends_stay(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(VipManager, "_rebalance", lambda self, touched, table: None)


def old_ipv6_backends_stay(patch: pytest.MonkeyPatch) -> None:
    steps = vips.balancer_updates
    patch.setattr(
        vips, "balancer_updates", lambda edits: [s for s in steps(edits) if not s.shape.is_ipv6]
    )


def old_backends_stay_in_the_socket_balancer(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(EbpfBalancer, "update_backends", lambda self, vni, edits: None)


def old_entries_stay_in_the_table(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(table, "_discard", lambda index, outer, inner: None)


def old_published_ports_stay(patch: pytest.MonkeyPatch) -> None:
    publish = NatTable.publish_ports
    patch.setattr(NatTable, "publish_ports", lambda self, gone, ports: publish(self, (), ports))


def routes_to_nodes_are_missing(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RoutingMesh, "set_peers", lambda self, peers: None)


def old_public_keys_stay(patch: pytest.MonkeyPatch) -> None:
    """Add a fault: other nodes keep the old public key of a node that has rebooted."""
    program = encryption.WireGuardDevice.set_peers

    def remembered(
        self: encryption.WireGuardDevice, ends: Mapping[int, encryption.TunnelPeer]
    ) -> None:
        program(self, {index: self._known.get(index, end) for index, end in ends.items()})

    patch.setattr(encryption.WireGuardDevice, "set_peers", remembered)


async def _nothing(self: ClusterNetworks) -> None:
    pass


def refused_changes_are_not_repeated(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ClusterNetworks, "repair", _nothing)


def dns_answers_are_cached_forever(patch: pytest.MonkeyPatch) -> None:
    """Add a fault: DNS answers are cached forever, even if the endpoint table has changed."""
    own, kept = Resolver._own, dict[Any, Any]()

    def remembered(self: Resolver, query: Any, stream: bool) -> Any:
        return kept.setdefault((self, query.name), own(self, query, stream))

    patch.setattr(Resolver, "_own", remembered)


def container_addresses_are_not_released(patch: pytest.MonkeyPatch) -> None:
    """Add a fault: the address of a plain container is not released when it ends."""
    patch.setattr(StandaloneAttachments, "_give_back", lambda self, ids: None)


@pytest.mark.parametrize(
    "defect",
    first_in_ci(
        container_addresses_are_not_released,
        old_routes_stay,
        old_backends_stay,
        old_backends_stay_in_the_socket_balancer,
        old_ipv6_backends_stay,
        old_entries_stay_in_the_table,
        old_published_ports_stay,
        routes_to_nodes_are_missing,
        old_public_keys_stay,
        refused_changes_are_not_repeated,
        dns_answers_are_cached_forever,
    ),
)
async def test_the_simulation_finds_an_added_defect(
    tmp_path: Path, defect: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    defect(monkeypatch)
    monkeypatch.setattr(sys.modules[__name__], "HEALED_S", 3)
    for seed in range(10):
        directory = tmp_path / str(seed)
        directory.mkdir()
        try:
            found = await run(directory, seed, monkeypatch)
        except (AssertionError, KeyError):  # raised if nftables maps do not fit each other
            return
        if found:
            return
    raise AssertionError("nothing was found")
