"""Simulates agents and a dispatcher with Shoal's real network code on fake kernels.

`expected` derives each kernel's right state from the store, and `actual` reads its real state.
Tests compare these two, without Shoal's own code for comparisons.
"""

import asyncio
import base64
import contextlib
import os
import random
import shutil
import socket
import struct
from collections.abc import AsyncIterator, Callable, Iterable
from ipaddress import IPv4Address, ip_address
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from msgspec.structs import replace

from common.config import DaemonConfig
from common.errors import NotFound, ShoalError
from common.model.cluster import NODE_POOL, ingress_address
from common.model.network import IPAM, IPAMConfig, Network
from common.model.network_attachment import ContainerAttachment
from common.model.node import Node, NodeDescription
from common.model.service import Endpoint, Service, VirtualIP
from common.model.task import NetworkAttachment, PortConfig, Task, TaskState
from manager.allocator.ipam import mac_for_ip
from tests.support import build, dns_wire
from tests.support.fakes.fake_engine import FakeEngine
from tests.support.fakes.fake_kernel import FakeKernel, Namespace
from tests.support.fakes.memory_proposer import LoopClock
from tests.support.simulation.agents_world import AgentsWorld, Machine
from worker.network.controller.controller import NetworkController
from worker.network.dns import message
from worker.network.model import Attachment, SandboxSpec
from worker.network.netlink.codec import parse_attributes, parse_list
from worker.network.overlay.overlay import VXLAN

Facts = set[tuple[object, ...]]

SUBNETS = {"net-1": "10.0.1", "net-2": "10.0.2"}
SUBNETS6 = {"net-1": "fd00:1::"}  # IPv6 subnets of the networks that also have IPv4
ENCRYPTED = "net-2"
# last numbers of the addresses; only a few, so that each is used repeatedly
ADDRESSES = range(10, 22)


def both(network_id: str, address: str) -> tuple[str, ...]:
    """Return `address`, and the corresponding IPv6 address if its network has IPv6."""
    last = address.rpartition(".")[2]
    prefix = SUBNETS6.get(network_id)
    return (address,) if prefix is None else (address, f"{prefix}{last}")


def cidrs(network_id: str, address: str) -> tuple[str, ...]:
    return tuple(f"{at}/{64 if ':' in at else 24}" for at in both(network_id, address))


class SandboxEngine(FakeEngine):
    """A fake engine whose containers have a sandbox while they run."""

    def __init__(self, rng: random.Random, networks: Callable[[], NetworkController]) -> None:
        super().__init__(rng)
        self._networks = networks

    async def start(self, task: Task) -> tuple[str, ...]:
        await self._work()
        seen = self._containers.get(task.id)
        if seen is None:
            raise NotFound("no such container")
        attachments = tuple(
            Attachment(
                network_id=item.network_id,
                network_name=item.network_name,
                address=item.addresses[0],
                address6="".join(item.addresses[1:]),
                mac=item.mac,
            )
            for item in task.networks_attachments
        )
        spec = SandboxSpec(id=seen.id, attachments=attachments)
        box = await self._networks().open_sandbox(spec)
        self._count += 1
        pid = 1000 + self._count
        self.change(task.id, state="running", pid=pid, exit_code=0, node_address=box.node_address)
        return ()

    async def stop(self, task: Task) -> None:
        await super().stop(task)
        await self.close(task.id)

    async def remove(self, task_id: str) -> None:
        await self.close(task_id)
        await super().remove(task_id)

    async def end(self, task_id: str, code: int) -> None:
        self.exit(task_id, code)
        await self.close(task_id)

    async def close(self, task_id: str) -> None:
        seen = self._containers.get(task_id)
        if seen is not None:
            await self._networks().close_sandbox(seen.id)

    async def sweep(self, others: Iterable[str]) -> None:
        """Remove sandboxes of containers that do not run, like the real engine at its start."""
        live = {seen.id for seen in self._containers.values() if seen.is_live} | {*others}
        for name in self._networks().sandboxes().keys() - live:
            await self._networks().close_sandbox(name)


class NetMachine(Machine):
    """A node with a fake kernel."""

    world: "NetworkWorld"
    networks: NetworkController

    def __init__(self, world: "NetworkWorld", number: int) -> None:
        super().__init__(world, number)
        self.engine = SandboxEngine(world.rng, lambda: self.networks)
        self.config = DaemonConfig(
            state_dir=world.directory / self.id / "state", run_dir=world.directory / self.id / "run"
        )
        self.address = f"192.0.2.{number}"
        # published ports answer at the IPv6 addresses of all nodes as soon as one node has any
        if number == 1:
            self._described = replace(self._described, addresses6=("2001:db8::1",))
        self.home = world.kernel.machine(self.address)
        # number of differences that the node's earlier daemons found in its kernel
        self.counted = 0
        self._crash = False
        self.boxes: set[str] = set()  # running containers of this node that are not tasks
        self._boxing: set[asyncio.Task[None]] = set()  # containers that are being started

    @property
    def description(self) -> NodeDescription:  # type: ignore[override]
        return replace(self._described, tunnel_key=self.networks.tunnel_key)

    @description.setter
    def description(self, said: NodeDescription) -> None:
        self._described = said

    def start(self) -> None:
        self._crash = False
        self.networks = NetworkController(
            self.config,
            LoopClock(),
            self.world.rng,
            resolv_conf=Path("/dev/null"),
            machine=self.home,
            lost=self._lose,
        )
        super().start()

    async def _run(self) -> None:
        trouble, self.world.kernel.trouble = self.world.kernel.trouble, 0.0
        await self.networks.open()
        self.world.kernel.trouble = trouble
        await self.engine.sweep(self.boxes)  # type: ignore[attr-defined]
        try:
            await super()._run()
        finally:
            for starting in self._boxing:
                starting.cancel()
            await asyncio.gather(*self._boxing, return_exceptions=True)
            self.counted += sum(self.networks.counts.differences.values())
            if self._crash:
                await abandon(self.networks)
            else:
                await self.networks.close()

    async def crash(self) -> None:
        """Stop the daemon as if it were killed: nothing is closed or saved."""
        self._crash = True
        await self.stop()

    async def reboot(self) -> None:
        await self.crash()
        self.world.kernel.power_off(self.config.run_dir)
        shutil.rmtree(self.config.run_dir, ignore_errors=True)
        self.home = self.world.kernel.machine(self.address)
        self.engine.reboot()
        self.boxes.clear()
        self.boot_id = f"boot {self.world.rng.random()}"

    # Containers that are no tasks

    def run_box(self, name: str, networks: Iterable[str]) -> None:
        """Start a plain container on these cluster networks.

        If this fails, there is no container.
        """
        items = (Attachment(network_id="", network_name=net, shared=True) for net in networks)
        work = self._box(SandboxSpec(id=name, name=name, attachments=tuple(items)))
        starting = asyncio.get_running_loop().create_task(work)
        self._boxing.add(starting)
        starting.add_done_callback(self._boxing.discard)

    async def _box(self, spec: SandboxSpec) -> None:
        with contextlib.suppress(ShoalError):
            await self.networks.open_sandbox(spec)
            self.boxes.add(spec.id)

    async def end_box(self, name: str) -> None:
        self.boxes.remove(name)
        # if the daemon ends here, the next daemon removes the sandbox
        with contextlib.suppress(ShoalError):
            await self.networks.close_sandbox(name)

    async def _lose(self, name: str, network_id: str) -> None:
        """Disconnect a container from a network. In this simulation, the container ends."""
        await self.end_box(name)

    # The real state of each kernel

    def actual(self) -> Facts:
        facts: Facts = set()
        kernel = self.world.kernel
        home = kernel.namespace(self.home)
        table, ipv6 = (home.tables.get(name) for name in ("shoal0", "shoal0 ip6"))
        if ipv6 is not None:
            for key, members in _groups(ipv6.maps, 8, 20).items():
                names = {(str(ip_address(m[:16])), _port(m[16:])) for m in members}
                facts |= {("port6", _port(key[4:]), *item) for item in names}
                facts.add(("published6", _port(key[4:])))
        if table is not None:
            for key, members in _groups(table.maps, 8, 8).items():
                names = {(str(IPv4Address(m[:4])), _port(m[4:])) for m in members}
                facts |= {("port", _port(key[4:]), *item) for item in names}
                facts.add(("published", _port(key[4:])))
            facts |= {("known", str(IPv4Address(key))) for key in table.maps["vteps"]}
            facts |= {("entry", int.from_bytes(key[2:], "big")) for key in table.maps["nodes"]}
        for name, box in self.networks.sandboxes().items():
            tables = kernel.kept(Path(box.netns)).tables
            groups = _groups(tables["shoal"].maps, 4, 4)
            if "shoal ip6" in tables:
                groups |= _groups(tables["shoal ip6"].maps, 16, 16)
            for vip, members in groups.items():
                whole = sorted(str(ip_address(item)) for item in members)
                facts.add(("vip", name, str(ip_address(vip)), *whole))
            facts |= {("name", name, *answer) for answer in self.names(name)}
        for network_id in SUBNETS:
            path = self.config.run_dir / "netns" / f"overlay-{network_id}"
            if path.exists():
                facts |= _forwarding(network_id, kernel.kept(path))
        tunnel = kernel.kept(self.config.run_dir / "netns" / "tunnel")
        is_needed = (self.config.run_dir / "netns" / f"overlay-{ENCRYPTED}").exists()
        for key, data in tunnel.peers.items() if is_needed else ():
            peer = parse_attributes(data)
            inner = next(map(parse_attributes, parse_list(peer[9])))[2]
            facts.add(("tunnel", key, str(IPv4Address(peer[4][4:8])), str(IPv4Address(inner))))
        return facts

    def names(self, sandbox: str) -> Facts:
        """Return the addresses of the services, as the sandbox's DNS resolver answers."""
        resolver = self.networks._resolvers.served[sandbox]
        found: Facts = set()
        for service in self.world.services():
            for name in (service.spec.name, f"tasks.{service.spec.name}"):
                for kind in (message.A, message.AAAA):
                    query = message.parse_query(dns_wire.make_query(1, name, kind))
                    answer = resolver._own(query, stream=True)
                    if answer is not None:
                        records = dns_wire.parse_answer(answer).records
                        found.add((name, kind, *sorted(str(ip_address(item)) for item in records)))
        return found

    # The expected state of each kernel

    def expected(self) -> Facts:
        facts: Facts = set()
        world = self.world
        nodes = {node.id: node for node in world.store.view().find(Node)}
        others = [node for node in nodes.values() if node.id != self.id and node.index]
        facts |= {("known", node.status.addr) for node in others}
        if others:  # requests of a node itself may come from the address that all nodes share
            facts.add(("known", str(ingress_address(NODE_POOL).ip)))
        facts |= {("entry", node.index) for node in others}
        tasks = [t for t in world.store.view().find(Task) if t.status.state <= TaskState.RUNNING]
        for service in world.services():
            for port in service.endpoint.ports:
                facts |= {(kind, port.published_port) for kind in ("published", "published6")}
                for task in world.serving(service.id):
                    address = task.status.node_address
                    facts.add(("port", port.published_port, address, port.target_port))
                    inner = str(ip_address(f"fd53:686f:616c::{address}"))
                    facts.add(("port6", port.published_port, inner, port.target_port))
        spots = [
            Spot(task.id, task.node_id, item.network_id, item.addresses[0], item.mac)
            for task in tasks
            for item in task.networks_attachments
        ]
        spots += [
            Spot(item.container_id, item.node_id, item.network_id, item.address, item.mac)
            for item in world.attachments()
        ]
        # id of a task or plain container -> its sandbox on this node
        here = {name: name for name in self.boxes}
        for task in tasks:
            seen = self.engine.container_state(task.id)
            if task.node_id == self.id and seen is not None and seen.is_live:
                here[task.id] = seen.id
        own = [spot for spot in spots if spot.owner in here]
        for owner, box in here.items():
            networks = sorted(spot.network_id for spot in own if spot.owner == owner)
            for service in world.services():
                facts |= self._balanced(box, service, networks)
        used = {spot.network_id for spot in own}
        if ENCRYPTED in used:
            for node in others:
                key = base64.b64decode(node.description.tunnel_key)
                facts.add(("tunnel", key, node.status.addr, f"100.64.0.{node.index}"))
        for spot in spots:
            if spot.network_id in used:
                facts |= self._way(spot, nodes, here)
        return facts

    def _balanced(self, box: str, service: Service, networks: list[str]) -> Facts:
        """Return the expected virtual IPs and DNS names of a service in a sandbox.

        If the service is on several networks of the sandbox, its names are those of the first one
        where it has an active task, or else of the first one.
        """
        facts: Facts = set()
        name = service.spec.name
        vips = {
            vip.network_id: vip.addr.split("/")[0]
            for vip in service.endpoint.virtual_ips
            if ":" not in vip.addr
        }
        ranked = sorted(networks, key=lambda id: not self.world.active(service.id, id))
        for network_id in reversed(ranked):
            active = sorted(self.world.active(service.id, network_id))
            families = list(zip(*(both(network_id, at) for at in active), strict=True))
            vip = vips.get(network_id)
            for place, one in enumerate(both(network_id, vip) if vip else ()):
                facts.add(("vip", box, one, *(sorted(families[place]) if families else ())))
            if network_id in vips or self.world.endpoints(service.id, network_id):
                facts = {fact for fact in facts if fact[0] != "name"}
                told = [vips[network_id]] if network_id in vips else active
                for asked, addresses in ((name, told), (f"tasks.{name}", active)):
                    known = {address for at in addresses for address in both(network_id, at)}
                    ipv6 = {address for address in known if ":" in address}
                    facts.add(("name", box, asked, message.A, *sorted(known - ipv6)))
                    facts.add(("name", box, asked, message.AAAA, *sorted(ipv6)))
        return facts

    def _way(self, spot: "Spot", nodes: Any, here: Any) -> Facts:
        address = spot.address.split("/")[0]
        if spot.node_id != self.id:
            there = nodes[spot.node_id]
            is_tunnelled = spot.network_id == ENCRYPTED
            vtep = f"100.64.0.{there.index}" if is_tunnelled else there.status.addr
            return {
                ("vtep", spot.network_id, spot.mac, vtep),
                ("remote", spot.network_id, spot.mac),
                *(
                    ("neighbour", spot.network_id, at, spot.mac)
                    for at in both(spot.network_id, address)
                ),
            }
        return {("local", spot.network_id, spot.mac)} if spot.owner in here else set()


class Spot(NamedTuple):
    """A network address that the store has assigned to a task or plain container."""

    owner: str  # id of a task or container
    node_id: str
    network_id: str
    address: str  # with prefix length
    mac: str


def _groups(
    maps: dict[str, dict[bytes, Any]], width: int, backend: int
) -> dict[bytes, list[bytes]]:
    """Return the load balancing groups in nftables maps: key -> addresses of the backends.

    `width` and `backend` are the lengths of a key and of a backend in bytes.
    """
    found = {}
    for key, data in maps["vips"].items():
        (count,) = struct.unpack("=I", data)
        assert maps["by"][data] == f"n{count}"
        places = (key + struct.pack("=I", place) for place in range(count))
        found[key] = [maps["be"].get(place, bytes(backend)) for place in places]
    if sum(map(len, found.values())) != len(maps["be"]):  # some backends belong to no group
        found[bytes(width)] = []
    for key in maps["dead"]:
        assert (key in found, len(key)) == (False, width)
        found[key] = []
    return found


def _port(data: bytes) -> int:
    return int(struct.unpack_from("!H", data)[0])


def _forwarding(network_id: str, namespace: Namespace) -> Facts:
    facts: Facts = set()
    for (index, kind, _, _), entry in namespace.neighbours.items():
        values = parse_attributes(entry.body, 12)
        hardware = values[2].hex(":")
        if entry.body[0] in (socket.AF_INET, socket.AF_INET6):
            facts.add(("neighbour", network_id, str(ip_address(values[1])), hardware))
        elif kind == 0x02:
            facts.add(("vtep", network_id, hardware, str(IPv4Address(values[1]))))
        else:
            facts.add(("remote" if index == VXLAN else "local", network_id, hardware))
    return facts


async def abandon(networks: NetworkController) -> None:
    """Stop a daemon as if it were killed.

    Its descriptors are closed, and the kernel keeps its state.
    """
    networks._auditor.close()
    networks._sweeper._task.cancel()
    await networks._operations.close()
    await asyncio.gather(*(item.stop() for item in networks._resolvers.served.values()))
    machine = networks._machine
    for part in (*machine._namespaces.values(), *machine._networks.overlays.values()):
        part.close()
    if networks._machine.sandboxes._spare is not None:
        os.close(networks._machine.sandboxes._spare.descriptor)
    networks._machine.tunnel.close()
    networks._helper.close()


class NetworkWorld(AgentsWorld):
    """A cluster of nodes with fake kernels, and services with virtual IPs and published ports."""

    def __init__(self, directory: Path, seed: int, nodes: int, patch: pytest.MonkeyPatch) -> None:
        self.kernel = FakeKernel(random.Random(seed))
        self.kernel.install(patch)
        super().__init__(directory, seed, nodes, NetMachine)  # type: ignore[arg-type]

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator["NetworkWorld"]:
        def found(tx: Any) -> None:
            for number, (id, prefix) in enumerate(SUBNETS.items()):
                configs = [IPAMConfig(subnet=f"{prefix}.0/24", gateway=f"{prefix}.1")]
                if id in SUBNETS6:
                    ipv6 = SUBNETS6[id]
                    configs.append(IPAMConfig(subnet=f"{ipv6}/64", gateway=f"{ipv6}1"))
                network = build.network(f"other{number}", id=id, attachable=True)
                options = {"encrypted": ""} if id == ENCRYPTED else None
                network = replace(network, vni=4097 + number, ipam=IPAM(config=tuple(configs)))
                tx.put(replace(network, spec=replace(network.spec, options=options)))

        async with super().running():
            # `AgentsWorld` has already created one of the networks, but without a subnet.
            await self.store.update(lambda tx: tx.delete(Network, "net-1"))
            await self.store.update(found)
            giving = asyncio.get_running_loop().create_task(self._give_addresses())
            yield self
            giving.cancel()
        self.kernel.end()

    async def _give_addresses(self) -> None:
        """Assign addresses to plain containers, like the allocator.

        Sometimes, refuse an address.
        """
        with self.store.watch() as watcher:
            while True:
                await watcher.next()
                await self.store.update(self._address_some)

    def _address_some(self, tx: Any) -> None:
        for item in tx.find(ContainerAttachment):
            if not item.address and not item.error:
                free = self._free(tx, item.network_id)
                if free and self.rng.random() < 0.9:
                    address = item.wish and f"{item.wish}/24"
                    if address not in ("", *free):
                        tx.put(replace(item, error="Address already in use"))
                        continue
                    address = address or self.rng.choice(free)
                    _, *ipv6 = cidrs(item.network_id, address.partition("/")[0])
                    given = {
                        "address": address,
                        "address6": "".join(ipv6),
                        "mac": mac_for_ip(address),
                    }
                    tx.put(replace(item, **given))
                else:
                    tx.put(replace(item, error="no free address"))

    def attachments(self) -> list[ContainerAttachment]:
        return [item for item in self.store.view().find(ContainerAttachment) if item.address]

    def _free(self, view: Any, network_id: str) -> list[str]:
        """Return the addresses of a network that no unfinished task and no plain container has."""
        taken = {item.address for item in view.find(ContainerAttachment)} | {
            item.addresses[0]
            for task in view.find(Task)
            if task.status.state <= TaskState.RUNNING
            for item in task.networks_attachments
        }
        choices = (f"{SUBNETS[network_id]}.{number}/24" for number in ADDRESSES)
        return [address for address in choices if address not in taken]

    def services(self) -> list[Service]:
        return self.store.view().find(Service)

    def endpoints(self, service_id: str, network_id: str) -> list[tuple[Task, str]]:
        """Return a service's unfinished tasks on a network, with their addresses."""
        return [
            (task, item.addresses[0].split("/")[0])
            for task in self.store.view().find(Task)
            if task.service_id == service_id and task.status.state <= TaskState.RUNNING
            for item in task.networks_attachments
            if item.network_id == network_id
        ]

    def serving(self, service_id: str) -> list[Task]:
        return [
            task
            for task in self.store.view().find(Task)
            if task.service_id == service_id
            and task.status.state is TaskState.RUNNING
            and task.desired_state is TaskState.RUNNING
        ]

    def active(self, service_id: str, network_id: str) -> set[str]:
        serving = self.serving(service_id)
        return {at for task, at in self.endpoints(service_id, network_id) if task in serving}

    async def serve(self, name: str, vips: dict[str, str], ports: dict[int, int]) -> None:
        """Create a service, or change it."""
        endpoint = Endpoint(
            ports=tuple(
                PortConfig(target_port=target, published_port=port)
                for port, target in ports.items()
            ),
            virtual_ips=tuple(
                VirtualIP(network_id=network_id, addr=address)
                for network_id, vip in vips.items()
                for address in cidrs(network_id, vip)
            ),
        )
        service = build.service(name, networks=["net-1", "net-2"])
        old = self.store.view().get(Service, service.id)
        made = replace(old or service, endpoint=endpoint)
        await self.store.update(lambda tx: tx.put(made))

    async def add(self, machine: Machine, service: Service, networks: list[str]) -> str | None:
        """Create a task with a free address; return None if there is none."""
        attachments = []
        for network_id in networks:
            free = self._free(self.store.view(), network_id)
            if not free:
                return None
            address = self.rng.choice(free)
            name = "other0" if network_id == "net-1" else "other1"
            attachments.append(
                NetworkAttachment(
                    network_id=network_id,
                    network_name=name,
                    addresses=cidrs(network_id, address.partition("/")[0]),
                    mac=mac_for_ip(address),
                )
            )
        self._tasks += 1
        task = build.task(
            service,
            slot=self._tasks,
            id=f"task-{self._tasks:04}",
            node=machine.id,
            state=TaskState.ASSIGNED,
            networks_attachments=tuple(attachments),
        )
        await self.store.update(lambda tx: tx.put(task))
        return task.id
