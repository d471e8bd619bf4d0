"""Creates the test machines with the `ip` command, and runs programs in their sandboxes."""

import asyncio
import json
import os
import random
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from common.clock import Clock
from common.config import DaemonConfig
from common.protocol.endpoint_table import (
    IngressBackend,
    NetworkChange,
    NetworkItem,
    OverlayEndpoint,
    OverlayNetwork,
    Peer,
    PublishedPort,
    ServiceEntry,
    Subnet,
    entry_key,
)
from tests.support.stale_flows import flush_stale_flows
from worker.network.controller.controller import NetworkController
from worker.network.model import Attachment, Sandbox, SandboxSpec

PROGRAMS = Path(__file__).parent / "programs.py"
POOL = "10.192.0.0/10"
# time limit in seconds; even on a slow emulated machine, only a test that hangs reaches it
DEADLINE_S = 120.0


def sh(*words: str) -> str:
    """Run a command, and return its output.

    If it fails, raise RuntimeError with its error output.
    """
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"{' '.join(words)}: {done.stderr.strip()}")
    return done.stdout


@dataclass
class Node:
    number: int
    netns: str
    address: str
    directory: Path
    networks: NetworkController
    config: DaemonConfig


@dataclass
class Server:
    process: asyncio.subprocess.Process
    name: str


@dataclass
class Lab:
    prefix: str
    directory: Path
    rng: random.Random
    clock: Clock
    nodes: list[Node] = field(default_factory=list)
    servers: list[Server] = field(default_factory=list)
    namespaces: list[str] = field(default_factory=list)
    broken: bool = False  # whether the test itself changes the nodes' kernel state
    table: dict[tuple[str, ...], NetworkItem] = field(default_factory=dict)

    async def start(self, count: int) -> None:
        switch = self._namespace("sw")
        sh("ip", "-n", switch, "link", "add", "br0", "type", "bridge")
        sh("ip", "-n", switch, "link", "set", "br0", "up")
        for number in range(1, count + 1):
            self._plug(switch, f"m{number}", f"10.77.0.{number}/24")
        self._plug(switch, "client", "10.77.0.100/24")
        for number in range(1, count + 1):
            await self._node(number)

    def _namespace(self, name: str) -> str:
        whole = f"{self.prefix}-{name}"
        sh("ip", "netns", "add", whole)
        self.namespaces.append(whole)
        sh("ip", "-n", whole, "link", "set", "lo", "up")
        return whole

    def _plug(self, switch: str, name: str, address: str) -> None:
        netns = self._namespace(name)
        near = f"p{name}"
        sh(*f"ip -n {switch} link add {near} type veth peer eth0 netns {netns}".split())
        sh("ip", "-n", switch, "link", "set", near, "master", "br0", "up")
        sh("ip", "-n", netns, "addr", "add", address, "dev", "eth0")
        sh("ip", "-n", netns, "link", "set", "eth0", "up")

    async def _node(self, number: int) -> None:
        directory = self.directory / f"m{number}"
        config = DaemonConfig(state_dir=directory / "state", run_dir=directory / "run")
        resolv = directory / "resolv.conf"
        directory.mkdir()
        resolv.write_text("nameserver 127.53.0.1\nsearch example.test\n")
        netns = f"{self.prefix}-m{number}"
        # On real machines, links of a sandbox can have the same numbers as links of the machine.
        sh(*f"ip -n {netns} link add own10 index 10 type veth peer own11 index 11".split())
        node = Node(number, netns, f"10.77.0.{number}", directory, None, config)  # type: ignore[arg-type]
        node.networks = self.make_networks(node)
        self.nodes.append(node)
        await node.networks.open()

    def make_networks(self, node: Node) -> NetworkController:
        descriptor = os.open(f"/run/netns/{node.netns}", os.O_RDONLY)
        networks = NetworkController(
            node.config,
            self.clock,
            self.rng,
            resolv_conf=node.directory / "resolv.conf",
            machine=descriptor,
        )
        self._descriptors.append(descriptor)
        return networks

    _descriptors: list[int] = field(default_factory=list)

    async def restart(self, node: Node) -> None:
        """Restart the network controller of a node, like a restarted daemon."""
        await node.networks.close()
        node.networks = self.make_networks(node)
        await node.networks.open()

    async def join(self) -> None:
        for node in self.nodes:
            await node.networks.join(f"n{node.number}", node.number, POOL, node.address, 4789)
        await self.put(
            *(
                Peer(
                    node_id=f"n{node.number}",
                    index=node.number,
                    address=node.address,
                    tunnel_key=node.networks.tunnel_key,
                )
                for node in self.nodes
            )
        )

    async def put(self, *items: NetworkItem) -> None:
        """Apply new items of the endpoint table on all nodes."""
        self.table |= {entry_key(item): item for item in items}
        await self._apply(NetworkChange(puts=items))

    async def remove(self, *items: NetworkItem) -> None:
        for item in items:
            self.table.pop(entry_key(item))
        removes = tuple(entry_key(item) for item in items)
        await self._apply(NetworkChange(removes=removes))

    async def _apply(self, change: NetworkChange) -> None:
        await asyncio.gather(*(node.networks.apply(change) for node in self.nodes))
        await asyncio.gather(*(flush_stale_flows(node.networks) for node in self.nodes))

    async def serve(self, sandbox: Sandbox, name: str, port: int = 80) -> Server:
        """Run the test server in a sandbox until the lab ends."""
        process = await asyncio.create_subprocess_exec(
            *enter(sandbox.netns, "serve", name, str(port)), stdout=asyncio.subprocess.PIPE
        )
        server = Server(process, name)
        self.servers.append(server)
        assert process.stdout is not None
        async with asyncio.timeout(DEADLINE_S):
            await process.stdout.readline()
        return server

    async def stop_server(self, server: Server) -> None:
        if server.process.returncode is None:
            server.process.kill()
        await server.process.wait()

    async def stop(self) -> None:
        for server in self.servers:
            await self.stop_server(server)
        differences = await self.differences()
        for node in self.nodes:
            for name in node.networks.sandboxes() if node.networks._operations.opened else ():
                await node.networks.close_sandbox(name)
            await node.networks.close()
        for descriptor in self._descriptors:
            os.close(descriptor)
        for name in self.namespaces:
            await asyncio.to_thread(sh, "ip", "netns", "del", name)  # noqa: TID251
        assert differences == []

    async def differences(self) -> list[str]:
        """Return all differences between the nodes' kernels and endpoint tables, now or earlier."""
        found = []
        for node in self.nodes:
            if node.networks._operations.opened:
                found += [f"n{node.number}: {item}" for item in await node.networks.repair_drift()]
                counts = node.networks.counts
                if not found and counts.differences and not self.broken:
                    found.append(f"n{node.number} had {counts.differences}")
        return found


def enter(netns: str, *words: str) -> tuple[str, ...]:
    path = netns if netns.startswith("/") else f"/run/netns/{netns}"
    return ("nsenter", f"--net={path}", sys.executable, "-I", "-S", str(PROGRAMS), *words)


async def run(netns: str, *words: str) -> Any:
    """Run a test program in a namespace, and return the JSON that it prints."""
    process = await asyncio.create_subprocess_exec(
        *enter(netns, *words),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        async with asyncio.timeout(DEADLINE_S):
            output, errors = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode:
        raise RuntimeError(f"{' '.join(words)}: {errors.decode()}")
    return json.loads(output)


async def ask(netns: str, address: str, port: int, count: int = 1) -> Counter[str]:
    """Open `count` connections, and return the number of answers of each server.

    Errors are counted by their class, such as "!TimeoutError".
    """
    answers: list[list[str]] = await run(netns, "ask", address, str(port), str(count))
    return Counter(server for server, _ in answers)


async def seen_from(netns: str, address: str, port: int, count: int = 1) -> set[str]:
    """Open connections, and return the client addresses that the servers saw."""
    answers: list[list[str]] = await run(netns, "ask", address, str(port), str(count))
    return {client for _, client in answers}


async def resolve(netns: str, name: str, kind: int = 1, how: str = "udp") -> tuple[int, list[str]]:
    """Resolve a name in a sandbox.

    Return the DNS result code, and the sorted addresses or names.
    """
    code, found = await run(netns, "resolve", name, str(kind), how)
    return code, sorted(found)


NETWORK = OverlayNetwork(
    id="net1", name="blue", vni=4097, subnets=(Subnet(subnet="10.0.1.0/24", gateway="10.0.1.1"),)
)
OTHER = OverlayNetwork(
    id="net2", name="red", vni=4098, subnets=(Subnet(subnet="10.0.2.0/24", gateway="10.0.2.1"),)
)


@dataclass
class Replica:
    node: Node
    sandbox: Sandbox
    endpoint: OverlayEndpoint
    backend: IngressBackend
    server: Server


def mac_of(address: str) -> str:
    return "02:42:" + ":".join(f"{int(part):02x}" for part in address.split("."))


def six(address: str) -> str:
    """Return the IPv6 address that corresponds to an IPv4 address on the test's networks."""
    return f"fd00:1::{address.rpartition('.')[2]}"


def spec(
    name: str,
    address: str,
    network: OverlayNetwork = NETWORK,
    *,
    ipv6: bool = False,
    **more: Any,
) -> SandboxSpec:
    attachment = Attachment(
        network_id=network.id,
        network_name=network.name,
        address=f"{address}/24",
        mac=mac_of(address),
        address6=f"{six(address)}/64" if ipv6 else "",
    )
    return SandboxSpec(id=name, attachments=(attachment,), hostname=name, **more)


class Service:
    """A service whose tasks start in the same steps as in a cluster: endpoint, sandbox, active."""

    def __init__(
        self,
        lab: Lab,
        name: str,
        vip: str,
        ports: Iterable[PublishedPort] = (),
        *,
        ipv6: bool = False,
    ) -> None:
        self.lab = lab
        self.ipv6 = ipv6
        self.entry = ServiceEntry(
            service_id=f"svc-{name}",
            name=name,
            vips={NETWORK.id: vip} if vip else {},
            aliases={NETWORK.id: (f"{name}-alias",)},
            ports=tuple(ports),
            vips6={NETWORK.id: six(vip)} if ipv6 else msgspec.UNSET,
        )
        self.replicas: list[Replica] = []

    async def add(self, node: Node, address: str) -> Replica:
        name = f"{self.entry.name}.{address.rsplit('.', 1)[1]}"
        endpoint = OverlayEndpoint(
            task_id=f"task-{name}",
            network_id=NETWORK.id,
            node_id=f"n{node.number}",
            address=address,
            mac=mac_of(address),
            task_name=name,
            service_id=self.entry.service_id,
            address6=six(address) if self.ipv6 else msgspec.UNSET,
        )
        await self.lab.put(endpoint)
        wanted = spec(f"box-{name}", address, ipv6=self.ipv6)
        sandbox = await node.networks.open_sandbox(wanted)
        server = await self.lab.serve(sandbox, name)
        backend = IngressBackend(
            task_id=endpoint.task_id,
            service_id=self.entry.service_id,
            node_id=f"n{node.number}",
            address=sandbox.node_address,
        )
        replica = Replica(node, sandbox, endpoint, backend, server)
        self.replicas.append(replica)
        await self.activate(replica, True)
        return replica

    async def activate(self, replica: Replica, active: bool) -> None:
        replica.endpoint = msgspec.structs.replace(replica.endpoint, active=active)
        replica.backend = msgspec.structs.replace(replica.backend, active=active)
        await self.lab.put(replica.endpoint, replica.backend)

    async def drop(self, replica: Replica) -> None:
        await self.activate(replica, False)
        await self.lab.stop_server(replica.server)
        await self.lab.remove(replica.endpoint, replica.backend)
        await replica.node.networks.close_sandbox(replica.sandbox.id)
        self.replicas.remove(replica)
