"""Checks that senders with a fixed UDP source port follow each change of a published port."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from msgspec.structs import replace

from common.protocol.endpoint_table import PublishedPort
from tests.kernel.network.conftest import MakeLab
from tests.kernel.network.flows import say
from tests.kernel.network.rig import NETWORK, Lab, Service, enter, sh, spec
from tests.support.stale_flows import flush_stale_flows
from worker.network.model import HostPort, Sandbox
from worker.network.netlink import conntrack

pytestmark = pytest.mark.root

PORT = PublishedPort(protocol="udp", published=5514, target=80)
REFUSED = "!ConnectionRefusedError"

Senders = list[asyncio.subprocess.Process]


@asynccontextmanager
async def senders(lab: Lab) -> AsyncIterator[Senders]:
    """Start UDP senders: for each node, one outside the cluster, and one on the node itself."""
    client = f"{lab.prefix}-client"
    ways = [(client, node.address) for node in lab.nodes]
    ways += [(node.netns, "127.0.0.1") for node in lab.nodes]
    found = [
        await asyncio.create_subprocess_exec(
            *enter(netns, "keep", address, "5514", "udp"),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
        )
        for netns, address in ways
    ]
    yield found
    for process in found:
        process.kill()
        await process.communicate()


async def heard(flows: Senders) -> set[str]:
    """Let each sender send a request, and return the names of the tasks that answer, or errors."""
    return {await say(process) for process in flows}


async def test_udp_senders_follow_each_change_of_a_published_port(
    make_lab: MakeLab,
) -> None:
    lab = await make_lab(2)
    await lab.join()
    web = Service(lab, "log", "10.0.1.2")
    await lab.put(NETWORK, web.entry)
    first = await web.add(lab.nodes[0], "10.0.1.10")
    async with senders(lab) as flows:
        assert await heard(flows) == {REFUSED}
        await lab.put(replace(web.entry, ports=(PORT,)))
        assert await heard(flows) == {"log.10"}
        await web.activate(first, False)
        assert await heard(flows) == {REFUSED}
        await web.add(lab.nodes[1], "10.0.1.11")
        assert await heard(flows) == {"log.11"}
        await lab.put(replace(web.entry, ports=(replace(PORT, target=81),)))
        assert await heard(flows) == {REFUSED}
        await lab.put(replace(web.entry, ports=(PORT,)))
        assert await heard(flows) == {"log.11"}
        await lab.put(web.entry)
        assert await heard(flows) == {REFUSED}


async def test_connections_to_the_same_port_of_another_machine_are_not_forgotten(
    make_lab: MakeLab,
) -> None:
    """Otherwise, the node's firewall could drop the next answer."""
    lab = await make_lab(1)
    await lab.join()
    (node,) = lab.nodes
    client = f"{lab.prefix}-client"
    await lab.serve(Sandbox(id="far", netns=client), "far", PORT.published)
    (far,) = sh("ip", "-n", client, "-4", "-br", "address", "show", "eth0").split()[2:]
    address = far.partition("/")[0]
    web = Service(lab, "log", "10.0.1.2", (PORT,))
    await lab.put(NETWORK, replace(web.entry, ports=()))
    run, channel = node.networks._helper.run, node.networks._machine._filter
    process = await asyncio.create_subprocess_exec(
        *enter(node.netns, "keep", address, str(PORT.published), "udp"),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        assert await say(process) == "far"
        await lab.put(web.entry)
        assert socket.inet_aton(address) in await run(conntrack.connected_backends, channel)
    finally:
        process.kill()
        await process.communicate()


async def test_udp_senders_reach_the_host_port_of_a_new_container(make_lab: MakeLab) -> None:
    lab = await make_lab(1)
    await lab.join()
    await lab.put(NETWORK)
    port = HostPort(protocol="udp", published=5514, target=80)
    async with senders(lab) as flows:
        for name in ("one", "two"):
            assert await heard(flows) == {REFUSED}
            box = await lab.nodes[0].networks.open_sandbox(
                spec(name, "10.0.1.10", host_ports=(port,))
            )
            await lab.serve(box, name)
            await flush_stale_flows(lab.nodes[0].networks)
            assert await heard(flows) == {name}
            await lab.nodes[0].networks.close_sandbox(name)
            await flush_stale_flows(lab.nodes[0].networks)
