"""Checks that unpublished ports cannot be reached by adding a route to a node."""

import pytest
from msgspec.structs import replace

from common.protocol.endpoint_table import Peer, PublishedPort
from tests.kernel.network.conftest import MakeLab
from tests.kernel.network.rig import NETWORK, Node, Service, ask, sh
from worker.network.model import HostPort, SandboxSpec

pytestmark = pytest.mark.root

TIMEOUT = {"!TimeoutError": 1}


def inside(node: Node, *words: str) -> str:
    return sh("ip", "netns", "exec", node.netns, *words)


async def test_a_route_to_a_node_does_not_lead_to_unpublished_ports(make_lab: MakeLab) -> None:
    """Another machine with a route to the containers' subnets cannot reach them.

    This is true for containers of the node and for tasks, by IPv4 and IPv6. Published ports still
    answer, and containers reach other networks.
    """
    lab = await make_lab(2)
    await lab.join()
    first, second = lab.nodes
    client = f"{lab.prefix}-client"
    sh("ip", "-n", client, "addr", "add", "fd77::100/64", "dev", "eth0", "nodad")
    for node in lab.nodes:
        own = f"fd77::{node.number}"
        sh("ip", "-n", node.netns, "addr", "add", f"{own}/64", "dev", "eth0", "nodad")
        await lab.put(
            Peer(node_id=f"n{node.number}", index=node.number, address=node.address, ipv6=(own,))
        )
    web = Service(lab, "web", "", (PublishedPort(protocol="tcp", published=8080, target=80),))
    await lab.put(NETWORK, web.entry)
    task = (await web.add(first, "10.0.1.10")).sandbox
    port = HostPort(protocol="tcp", published=8081, target=80)
    box = await first.networks.open_sandbox(SandboxSpec(id="box", host_ports=(port,)))
    await lab.serve(box, "box")
    await lab.serve(replace(box, netns=client), "outside")
    for node in lab.nodes:  # as if another program had allowed the machine to forward packets
        inside(node, "iptables", "--policy", "FORWARD", "ACCEPT")
        inside(node, "ip6tables", "--policy", "FORWARD", "ACCEPT")
    inner = sh(*f"nsenter --net={task.netns} ip -6 -br addr show to fd53:686f:616c::/96".split())
    for node in lab.nodes:
        sh("ip", "-n", client, "route", "replace", "10.192.0.0/10", "via", node.address)
        sh(*f"ip -n {client} -6 route replace fd53::/16 via fd77::{node.number}".split())
        targets = (task.node_address, box.node_address, inner.split()[2].partition("/")[0])
        for target in targets:
            assert await ask(client, target, 80) == TIMEOUT, (node.number, target)
        for at in (node.address, f"fd77::{node.number}"):
            assert await ask(client, at, 8080) == {"web.10": 1}
    assert await ask(client, first.address, 8081) == {"box": 1}
    for sandbox in (task, box):
        assert await ask(sandbox.netns, "10.77.0.100", 80) == {"outside": 1}
        assert await ask(sandbox.netns, second.address, 8080) == {"web.10": 1}


async def test_a_node_does_not_forward_packets_of_other_machines(
    make_lab: MakeLab,
) -> None:
    """Shoal switches on forwarding for its own containers.

    Docker sets the same firewall policy, but only if it switches on forwarding itself. So if Shoal
    starts first, Shoal must protect Docker's containers.
    """
    lab = await make_lab(1)
    (node,) = lab.nodes
    box = await node.networks.open_sandbox(SandboxSpec(id="box"))
    client = f"{lab.prefix}-client"
    await lab.serve(replace(box, netns=client), "outside")
    assert "-P FORWARD DROP" in inside(node, "iptables", "--list-rules", "FORWARD")
    assert await ask(box.netns, "10.77.0.100", 80) == {"outside": 1}
    inside(node, "iptables", "--policy", "FORWARD", "ACCEPT")
    await lab.restart(node)
    assert "-P FORWARD ACCEPT" in inside(node, "iptables", "--list-rules", "FORWARD")
    lab.broken = True  # the test causes a difference on purpose
    inside(node, "sysctl", "-q", "net.ipv4.ip_forward=0")
    assert {found.part for found in await node.networks.repair_drift()} == {"settings"}
    assert "-P FORWARD DROP" in inside(node, "iptables", "--list-rules", "FORWARD")
    assert await node.networks.repair_drift() == []
    assert await ask(box.netns, "10.77.0.100", 80) == {"outside": 1}


async def test_ports_at_loopback_addresses_are_closed_to_other_machines(make_lab: MakeLab) -> None:
    lab = await make_lab(1)
    await lab.join()
    (node,) = lab.nodes
    at = PublishedPort(protocol="tcp", published=8080, target=80, at=("127.0.0.1/32",))
    web = Service(lab, "web", "", (at,))
    await lab.put(NETWORK, web.entry)
    await web.add(node, "10.0.1.10")
    port = HostPort(protocol="tcp", published=8081, target=80, host_ip="127.0.0.1")
    box = await node.networks.open_sandbox(SandboxSpec(id="box", host_ports=(port,)))
    await lab.serve(box, "box")
    client = f"{lab.prefix}-client"
    sh("ip", "netns", "exec", client, "sysctl", "net.ipv4.conf.eth0.route_localnet=1")
    sh("ip", "-n", client, "addr", "flush", "dev", "lo")
    sh("ip", "-n", client, "route", "add", "127.0.0.1", "via", node.address)
    for number, name in ((8081, "box"), (8080, "web.10")):
        assert await ask(node.netns, "127.0.0.1", number) == {name: 1}
        assert await ask(client, "127.0.0.1", number) == TIMEOUT
