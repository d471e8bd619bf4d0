"""Tests how a virtual IP spreads connections over the tasks."""

from collections import Counter

import pytest

from tests.kernel.network.conftest import MakeLab
from tests.kernel.network.rig import NETWORK, Service, ask, resolve, run, sh, spec
from worker.network.model import SandboxSpec

pytestmark = pytest.mark.root


async def test_a_virtual_ip_spreads_connections_evenly_over_tasks(
    make_lab: MakeLab,
) -> None:
    """Two tasks get about equal shares of 10,000 connections. The standard deviation is 50.

    The test uses UDP sockets, which are balanced like TCP connections, but are faster.
    """
    lab = await make_lab(2)
    await lab.join()
    web = Service(lab, "web", "10.0.1.2")
    await lab.put(NETWORK, web.entry)
    replicas = [
        await web.add(node, f"10.0.1.{number}") for number, node in enumerate(lab.nodes, 10)
    ]
    for replica in replicas:
        await lab.serve(replica.sandbox, f"{replica.endpoint.task_name}:81", 81)
    netns = replicas[0].sandbox.netns  # the client is itself a task behind the virtual IP
    answers = Counter(name for name, _ in await run(netns, "ask-udp", "10.0.1.2", "80", "10000"))
    assert answers.keys() == {"web.10", "web.11"}
    assert all(4750 <= count <= 5250 for count in answers.values()), answers
    assert (await ask(netns, "10.0.1.2", 80, 30)).keys() == {"web.10", "web.11"}
    assert (await ask(netns, "10.0.1.2", 81, 30)).keys() == {"web.10:81", "web.11:81"}
    # conntrack has no entries for the packets between the nodes, which use port 4789
    for node in lab.nodes:
        where = f"--net=/run/netns/{node.netns}"
        assert "4789" not in sh("nsenter", where, "conntrack", "-L", "-p", "udp")


async def test_sandboxes_without_a_virtual_ip_track_no_connections(make_lab: MakeLab) -> None:
    """DNS queries work without conntrack, which would slow down connections to published ports.

    A container's own firewall sees port 53 in both directions.
    """
    lab = await make_lab(1)
    netns = (await lab.nodes[0].networks.open_sandbox(SandboxSpec(id="plain"))).netns
    where = ("nsenter", f"--net={netns}")
    await resolve(netns, "localhost")
    assert sh(*where, "conntrack", "-L") == ""
    sh(*where, "nft", "add table ip own; add chain ip own in { type filter hook input priority 0; "
       "policy drop; }; add rule ip own in ct state new,established accept")  # fmt: skip
    for how in ("udp", "tcp"):
        await resolve(netns, "localhost", how=how)
        (flow,) = sh(*where, "conntrack", "-L", "-p", how).splitlines()
        assert "dport=53 src=127.0.0.11" in flow
        assert "sport=53" in flow
        assert "UNREPLIED" not in flow


async def test_clients_behind_a_container_reach_virtual_ips(make_lab: MakeLab) -> None:
    """The container is a VPN server, or runs containers of its own."""
    lab = await make_lab(1)
    await lab.join()
    (node,), web = lab.nodes, Service(lab, "web", "10.0.1.2")
    await lab.put(NETWORK, web.entry)
    task = await web.add(node, "10.0.1.10")
    wanted = spec("vpn", "10.0.1.20", sysctls={"net.ipv4.ip_forward": "1"})
    vpn, client = await node.networks.open_sandbox(wanted), f"{lab.prefix}-client"
    for line in (
        f"ip link add tun0 up type veth peer tun0 netns {client}",
        "ip address add 10.8.0.1/24 dev tun0",
        "nft add table ip own; add chain ip own out { type nat hook postrouting priority 100; }",
        "nft add rule ip own out oifname eth0 masquerade",
        f"ip -n {client} link set tun0 up",
        f"ip -n {client} address add 10.8.0.2/24 dev tun0",
        f"ip -n {client} route add 10.0.1.0/24 via 10.8.0.1",
    ):
        sh("nsenter", f"--net={vpn.netns}", *line.split())
    for address in ("10.0.1.10", "10.0.1.2"):
        assert await ask(client, address, 80) == {"web.10": 1}
    await web.drop(task)
    for address in ("10.0.1.10", "10.0.1.2"):
        assert await ask(client, address, 80) == {"!ConnectionRefusedError": 1}
