"""Makes random changes, and compares each node's real kernel with its endpoint table.

Neither Shoal's own comparison nor the output of the `bridge`, `ip` and `nft` commands may show a
difference.
"""

import json
import random
from typing import Any

import msgspec
import pytest

from common.protocol.endpoint_table import (
    IngressBackend,
    NetworkChange,
    NetworkItem,
    OverlayEndpoint,
    Peer,
    PublishedPort,
    ServiceEntry,
    entry_key,
)
from tests.kernel.network.conftest import MakeLab
from tests.kernel.network.rig import NETWORK, POOL, Lab, Node, mac_of, sh, six, spec
from tests.kernel.network.sandboxes import DUAL
from worker.network.dns.name_resolution import NetworkScope, lookup
from worker.network.model import HostPort

pytestmark = pytest.mark.root

STEPS = 70
SERVICES = ("web", "api")


class Series:
    """Makes random changes of endpoints and nodes. Some nodes miss some of these changes."""

    def __init__(self, lab: Lab, seed: int) -> None:
        self.lab = lab
        self.rng = random.Random(seed)
        self.table: dict[tuple[str, ...], NetworkItem] = dict(lab.table)
        self.away: set[int] = set()  # numbers of nodes that receive no changes
        self.boxes: dict[str, Node] = {}  # address -> node of its sandbox

    async def change(self, *puts: NetworkItem, removes: tuple[tuple[str, ...], ...] = ()) -> None:
        for at in removes:
            self.table.pop(at)
        self.table |= {entry_key(item): item for item in puts}
        for node in self.lab.nodes:
            if node.number not in self.away:
                await node.networks.apply(NetworkChange(puts=puts, removes=removes))

    async def come_back(self) -> None:
        for node in self.lab.nodes:
            if node.number in self.away:
                await node.networks.join(f"n{node.number}", node.number, POOL, node.address, 4789)
                puts = tuple(self.table.values())
                await node.networks.apply(NetworkChange(complete=True, puts=puts))
        self.away.clear()

    async def step(self) -> None:
        rng = self.rng
        address = f"10.0.1.{rng.randint(10, 15)}"
        place = ("endpoint", NETWORK.id, f"task-{address}")
        kinds = ["add", "add", "flip", "flip", "remove", "service", "away", "restart", "peer",
                 "reach"]  # fmt: skip
        match rng.choice(kinds):
            case "add" if place not in self.table:
                await self.add(address, rng.randint(1, 4), rng.choice(SERVICES))
            case "flip" if place in self.table:
                await self.flip(address)
            case "remove" if place in self.table:
                await self.remove(address)
            case "service":
                await self.serve(rng.choice(SERVICES))
            case "away":
                self.away.add(rng.choice(self.lab.nodes).number)
            case "restart":
                await self.lab.restart(rng.choice(self.lab.nodes))
                self.away |= {node.number for node in self.lab.nodes}
                await self.come_back()
            case "peer":
                await self.peer(rng.choice((3, 4)))
            case "reach":
                await self.reach(rng.choice(self.lab.nodes))

    async def add(self, address: str, number: int, service: str) -> None:
        """Add an endpoint.

        Nodes 3 and 4 exist only in the table. On the other nodes, the endpoint gets a sandbox.
        """
        endpoint = OverlayEndpoint(
            task_id=f"task-{address}",
            network_id=NETWORK.id,
            node_id=f"n{number}",
            address=address,
            mac=mac_of(address),
            task_name=f"{service}.{address[-2:]}",
            service_id=f"svc-{service}",
            address6=six(address),
        )
        await self.change(endpoint)
        if number <= len(self.lab.nodes):
            await self.come_back()
            node = self.lab.nodes[number - 1]
            own = (HostPort(protocol="tcp", published=9000, target=80, host_ip=""),)
            ports = own if self.rng.random() < 0.3 and not self.has_port(node) else ()
            box = spec(f"box-{address}", address, ipv6=True, host_ports=ports)
            await node.networks.open_sandbox(box)
            self.boxes[address] = node
        await self.flip(address)

    def has_port(self, node: Node) -> bool:
        return any(box.host_ports for box in node.networks.sandboxes().values())

    async def flip(self, address: str) -> None:
        old: Any = self.table["endpoint", NETWORK.id, f"task-{address}"]
        backend = IngressBackend(
            task_id=old.task_id,
            service_id=old.service_id,
            node_id=old.node_id,
            address=f"10.192.9.{address[-2:]}",
            active=not old.active,
        )
        await self.change(msgspec.structs.replace(old, active=not old.active), backend)

    async def remove(self, address: str) -> None:
        task = f"task-{address}"
        await self.change(removes=(("endpoint", NETWORK.id, task), ("ingress", task)))
        node = self.boxes.pop(address, None)
        if node is not None:
            await node.networks.close_sandbox(f"box-{address}")

    async def serve(self, name: str) -> None:
        number = SERVICES.index(name)
        if ("service", f"svc-{name}") in self.table and self.rng.random() < 0.3:
            await self.change(removes=(("service", f"svc-{name}"),))
            return
        ports = range(8080 + 10 * number, 8080 + 10 * number + self.rng.randint(0, 2))
        entry = ServiceEntry(
            service_id=f"svc-{name}",
            name=name,
            vips={NETWORK.id: f"10.0.1.{self.rng.choice((2, 4)) + number}"},
            ports=tuple(PublishedPort(protocol="tcp", published=p, target=80) for p in ports),
        )
        entry = msgspec.structs.replace(entry, vips6={NETWORK.id: six(entry.vips[NETWORK.id])})
        await self.change(entry)

    async def peer(self, number: int) -> None:
        """Remove a node, or let it return with another address."""
        if ("peer", f"n{number}") in self.table:
            await self.change(removes=(("peer", f"n{number}"),))
        else:
            address = f"10.77.0.{self.rng.randint(60, 62) + 10 * number}"
            await self.change(Peer(node_id=f"n{number}", index=number, address=address))

    async def reach(self, node: Node) -> None:
        """Give a node an IPv6 address that other nodes can reach, or remove this address."""
        old: Any = self.table["peer", f"n{node.number}"]
        ipv6 = msgspec.UNSET if old.ipv6 else (f"fd77::{node.number}",)
        await self.change(msgspec.structs.replace(old, ipv6=ipv6))

    # Comparison with the kernel's own tools

    def check(self, node: Node) -> None:
        overlay = f"--net={node.config.run_dir}/netns/overlay-{NETWORK.id}"
        here = [address for address, at in self.boxes.items() if at is node]
        if here:
            entries = sh("nsenter", overlay, "bridge", "fdb", "show", "dev", "vxlan0")
            found = {line.split()[0] for line in entries.splitlines() if " dst " in f"{line} "}
            assert found == {end.mac for end in self.remotes(node)}
        for address in here:
            netns = node.networks.sandboxes()[f"box-{address}"].netns
            assert vips(netns) == self.vips()
        table = node.networks._table
        for service in SERVICES:
            answer = lookup(table, [NetworkScope(NETWORK.id, "")], f"tasks.{service}")
            known = ("service", f"svc-{service}") in self.table
            active = self.active(f"svc-{service}")
            both = active | set(map(six, active))
            assert (answer is not None and set(answer.addresses)) == (known and both)

    def remotes(self, node: Node) -> list[OverlayEndpoint]:
        return [
            item
            for item in self.table.values()
            if isinstance(item, OverlayEndpoint)
            and item.node_id != f"n{node.number}"
            and ("peer", item.node_id) in self.table
        ]

    def active(self, service_id: str) -> set[str]:
        return {
            item.address
            for item in self.table.values()
            if isinstance(item, OverlayEndpoint) and item.active and item.service_id == service_id
        }

    def vips(self) -> dict[str, set[str]]:
        return {
            item.vips[NETWORK.id]: self.active(item.service_id)
            for item in self.table.values()
            if isinstance(item, ServiceEntry)
        }


def vips(netns: str) -> dict[str, set[str]]:
    """Return the virtual IPs and their tasks in a sandbox, as the nft command lists them."""
    text = sh("nsenter", f"--net={netns}", "nft", "-j", "list", "table", "ip", "shoal")
    parts = [part.get("map") or part.get("set") for part in json.loads(text)["nftables"]]
    maps = {part["name"]: part.get("elem", []) for part in parts if part is not None}
    found: dict[str, set[str]] = {vip: set() for vip, _ in maps["vips"]}
    found |= {vip: set() for vip in maps["dead"]}
    for place, backend in maps["be"]:
        found[place["concat"][0]].add(backend)
    return found


@pytest.mark.long_matrix
@pytest.mark.parametrize("seed", [1, 2])
async def test_the_kernels_match_the_endpoint_table_after_random_changes(
    make_lab: MakeLab, seed: int
) -> None:
    lab = await make_lab(2)
    await lab.join()
    await lab.put(DUAL)
    series = Series(lab, seed)
    for _ in range(STEPS):
        await series.step()
        for node in lab.nodes:
            assert await node.networks.repair_drift() == []
    await series.come_back()
    for node in lab.nodes:
        assert await node.networks.repair_drift() == []
        series.check(node)
        assert not node.networks.counts.differences
        assert not node.networks.counts.repairs
        sh("nsenter", f"--net=/run/netns/{node.netns}", "nft", "list", "ruleset")
