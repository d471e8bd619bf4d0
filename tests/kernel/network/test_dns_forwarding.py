"""Tests from which network namespace the DNS queries of sandboxes are forwarded."""

import asyncio
import socket
from contextlib import AsyncExitStack
from pathlib import Path

import msgspec

from tests.kernel.network.conftest import MakeLab
from tests.kernel.network.flows import FakeUpstream, endpoint
from tests.kernel.network.rig import NETWORK, resolve, spec
from worker.network.dns import tcp
from worker.network.dns.forwarder import SandboxSocketFactory
from worker.network.model import SandboxSpec

FOUND, SERVFAIL = (0, ["192.0.2.7"]), (2, [])
NAME = "elsewhere.example"


class Server(FakeUpstream):
    asked = 0

    def datagram_received(self, data, addr) -> None:
        self.asked += 1
        super().datagram_received(data, addr)


async def dns_server(stack: AsyncExitStack, namespace: str, address: str) -> Server:
    """Run a DNS server in a namespace, for UDP and for one query by TCP."""
    loop, sockets = asyncio.get_running_loop(), SandboxSocketFactory()
    udp, listener = [
        await sockets.open(Path(namespace), socket.AF_INET, kind)
        for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM)
    ]
    await sockets.close()
    udp.bind((address, 53))
    transport, server = await loop.create_datagram_endpoint(Server, sock=udp)
    stack.callback(transport.close)
    stack.enter_context(listener).bind((address, 53))
    listener.listen()

    async def by_tcp() -> None:
        with (await loop.sock_accept(listener))[0] as connection:
            query = await tcp.receive(connection)
            await tcp.send(connection, query[:2] + b"\x81\x83" + query[4:])

    stack.callback(loop.create_task(by_tcp()).cancel)
    return server


async def test_only_servers_on_an_internal_network_get_its_queries(make_lab: MakeLab) -> None:
    lab = await make_lab(1)
    await lab.join()
    networks, outside = lab.nodes[0].networks, "127.53.7.1"
    (lab.nodes[0].directory / "resolv.conf").write_text(f"nameserver {outside}\n")
    named = {"plain": (), "out": (outside,), "near": ("10.0.1.10",), "loop": ("127.0.0.11",)}
    ends = [endpoint(name, f"10.0.1.{10 + at}", "n1") for at, name in enumerate(named)]
    await lab.put(msgspec.structs.replace(NETWORK, internal=True), *ends)
    box = {}
    for name, item in zip(named, ends, strict=True):
        wanted = spec(name, item.address, dns_servers=named[name])
        box[name] = (await networks.open_sandbox(wanted)).netns
    loop = asyncio.get_running_loop()
    async with AsyncExitStack() as stack:
        transport, server = await loop.create_datagram_endpoint(Server, (outside, 53))
        stack.callback(transport.close)
        await dns_server(stack, box["plain"], "10.0.1.10")
        for name in ("plain", "out", "loop"):
            assert await resolve(box[name], NAME) == SERVFAIL
        assert await resolve(box["near"], NAME) == FOUND
        assert await resolve(box["near"], NAME, how="tcp") == (3, [])
        assert server.asked == 0

        # With a default route, a loopback address is the container's own, or else the node's.
        routed = await networks.open_sandbox(SandboxSpec(id="routed", dns_servers=(outside,)))
        assert await resolve(routed.netns, NAME) == FOUND
        own = await dns_server(stack, routed.netns, outside)
        assert await resolve(routed.netns, NAME) == FOUND
        assert (server.asked, own.asked) == (1, 1)


async def test_a_server_on_the_node_answers_at_each_of_its_addresses(make_lab: MakeLab) -> None:
    (node,) = (await make_lab(1)).nodes
    bridge = (await node.networks.open_sandbox(SandboxSpec(id="first"))).node_gateway
    async with AsyncExitStack() as stack:
        await dns_server(stack, f"/run/netns/{node.netns}", "0.0.0.0")
        for address in (node.address, bridge):
            box = await node.networks.open_sandbox(SandboxSpec(id=address, dns_servers=(address,)))
            assert await resolve(box.netns, NAME) == FOUND
