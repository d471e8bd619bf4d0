"""Creates services and endpoints, and keeps connections to their tasks open."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from common.protocol.endpoint_table import OverlayEndpoint, OverlayNetwork, PublishedPort
from tests.kernel.network.rig import DEADLINE_S, NETWORK, Lab, Node, Service, enter, mac_of

PORT = (PublishedPort(protocol="tcp", published=8080, target=80),)
CLIENT_PORT = "40000"


async def service(lab: Lab, per_node: int = 1) -> Service:
    await lab.join()
    web = Service(lab, "web", "10.0.1.2", PORT)
    await lab.put(NETWORK, web.entry)
    for number, node in enumerate(lab.nodes * per_node, 10):
        await web.add(node, f"10.0.1.{number}")
    return web


def endpoint(
    name: str, address: str, node_id: str, network: OverlayNetwork = NETWORK, **more: Any
) -> OverlayEndpoint:
    return OverlayEndpoint(
        task_id=f"task-{name}",
        network_id=network.id,
        node_id=node_id,
        address=address,
        mac=mac_of(address),
        task_name=f"{name}.1",
        **more,
    )


async def flow_to(netns: str, address: str, kind: str, name: str) -> asyncio.subprocess.Process:
    """Open connections until one leads to the task `name`, and return the program that keeps it."""
    while True:
        process = await asyncio.create_subprocess_exec(
            *enter(netns, "keep", address, "80", kind),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
        )
        if await say(process) == name:
            return process
        process.kill()
        await process.communicate()


@asynccontextmanager
async def client_of(lab: Lab, node: Node) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run a UDP client of the published port 80 that keeps its source port."""
    process = await asyncio.create_subprocess_exec(
        *enter(f"{lab.prefix}-client", "stay", node.address, "80", CLIENT_PORT),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        yield process
    finally:
        process.kill()
        await process.communicate()


async def say(process: asyncio.subprocess.Process) -> str:
    assert process.stdin is not None
    process.stdin.write(b"\n")
    return await heard(process)


async def heard(process: asyncio.subprocess.Process) -> str:
    """Return the next line that the program prints."""
    assert process.stdout is not None
    async with asyncio.timeout(DEADLINE_S):
        return (await process.stdout.readline()).decode().strip()


class FakeUpstream(asyncio.DatagramProtocol):
    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        record = bytes.fromhex("c00c 0001 0001 0000003c 0004 c0000207")
        answer = data[:2] + bytes.fromhex("8180 0001 0001 0000 0000") + data[12:] + record
        self.transport.sendto(answer, addr)
