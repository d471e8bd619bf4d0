"""Tests services' published ports, which all nodes have, and ports of single sandboxes."""

import asyncio
import json
import os
from collections.abc import Iterable
from itertools import pairwise

import msgspec
import pytest

from common.errors import Conflict, Unavailable
from common.model.cluster import NODE_POOL, ingress_address
from common.model.network import IPAM, IPAMConfig, NetworkSpec
from common.protocol.endpoint_table import Peer, PublishedPort
from tests.kernel.network.conftest import MakeLab
from tests.kernel.network.rig import (
    DEADLINE_S,
    NETWORK,
    Lab,
    Service,
    ask,
    enter,
    run,
    seen_from,
    sh,
)
from worker.network.conntrack_cleanup import ConntrackSweepQueue
from worker.network.ingress.filter_rules import TableAndLinkNames
from worker.network.ingress.nat_table import HostPortMapping, NatTable
from worker.network.ipam import Address
from worker.network.model import HostPort, Sandbox, SandboxSpec
from worker.network.netlink import nft
from worker.network.netlink.connection import NETFILTER, NetlinkSocket
from worker.network.netns import NetnsThread
from worker.network.sandbox.sandbox_manager import SandboxManager

pytestmark = pytest.mark.root

PORTS = (
    PublishedPort(protocol="tcp", published=8080, target=80),
    PublishedPort(protocol="udp", published=8080, target=80),
)


async def published(lab: Lab, nodes: int) -> Service:
    """Create a service with published ports. The first `nodes` machines have a replica each."""
    web = Service(lab, "web", "10.0.1.2", PORTS)
    await lab.put(NETWORK, web.entry)
    for number, node in enumerate(lab.nodes[:nodes], 10):
        await web.add(node, f"10.0.1.{number}")
    return web


async def test_a_published_port_answers_on_each_node_with_all_tasks(
    make_lab: MakeLab,
) -> None:
    """Nodes without a task answer, too, by TCP and UDP. The tasks see the client's address."""
    lab = await make_lab(3)
    await lab.join()
    web = await published(lab, 2)
    names = {replica.endpoint.task_name for replica in web.replicas}
    client = f"{lab.prefix}-client"
    for node in lab.nodes:
        assert (await ask(client, node.address, 8080, 60)).keys() == names
        assert await seen_from(client, node.address, 8080, 60) == {"10.77.0.100"}
        udp = await run(client, "ask-udp", node.address, "8080", "30")
        assert {name for name, _ in udp} == names
        assert {address for _, address in udp} == {"10.77.0.100"}


async def test_replies_through_other_nodes_also_work_on_older_kernels(
    make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Linux before 5.16 cannot change the MAC address of outgoing frames.

    On older kernels, replies use one routing rule for each node.
    """
    lab = await make_lab(3)
    with monkeypatch.context() as old:
        # this hook number exists in no kernel, so Shoal behaves as on an old one
        old.setattr(nft, "EGRESS", 9)
        await lab.join()
        await published(lab, 1)
        task, *others = lab.nodes
        client = f"{lab.prefix}-client"
        assert _marks(task.netns) == {"0x10002", "0x10003"}
        for node in others:
            assert await seen_from(client, node.address, 8080, 5) == {"10.77.0.100"}
        assert await task.networks.repair_drift() == []
    await lab.restart(task)
    assert _marks(task.netns) == {"0x10000/0xffff0000"}
    assert await task.networks.repair_drift() == []
    for node in others:
        assert await seen_from(client, node.address, 8080, 5) == {"10.77.0.100"}


def _marks(netns: str) -> set[str]:
    """Return the packet marks in a node's routing rules for replies."""
    words = sh("ip", "-n", netns, "rule", "show", "pref", "100").split()
    return {after for word, after in pairwise(words) if word == "fwmark"}


async def test_nodes_and_their_containers_reach_published_ports(
    make_lab: MakeLab,
) -> None:
    lab = await make_lab(3)
    await lab.join()
    web = await published(lab, 2)
    names = {replica.endpoint.task_name for replica in web.replicas}
    shared = str(ingress_address(NODE_POOL).ip)
    for node in lab.nodes:
        for address in ("127.0.0.1", node.address, shared):
            assert (await ask(node.netns, address, 8080, 40)).keys() == names
    for replica in web.replicas:
        for address in (*(node.address for node in lab.nodes), shared):
            answers = await ask(replica.sandbox.netns, address, 8080, 40)
            assert answers.keys() == names, (replica.endpoint.task_name, address)


async def test_a_published_port_without_an_active_task_is_refused(make_lab: MakeLab) -> None:
    """The port of another service is not affected."""
    lab = await make_lab(2)
    await lab.join()
    web = await published(lab, 1)
    client = f"{lab.prefix}-client"
    await web.activate(web.replicas[0], False)
    for node in lab.nodes:
        assert (await ask(client, node.address, 8080)).keys() == {"!ConnectionRefusedError"}
        assert (await ask(node.netns, "127.0.0.1", 8080)).keys() == {"!ConnectionRefusedError"}
        udp = await run(node.netns, "ask-udp", "127.0.0.1", "8080", "1")
        assert udp == [["!ConnectionRefusedError", ""]]
    await web.activate(web.replicas[0], True)
    moved = msgspec.structs.replace(
        web.entry, ports=(PublishedPort(protocol="tcp", published=9090, target=80),)
    )
    await lab.put(moved)
    for node in lab.nodes:
        assert (await ask(client, node.address, 9090)).keys() == {"web.10"}
        assert (await ask(client, node.address, 8080)).keys() == {"!ConnectionRefusedError"}


@pytest.mark.parametrize("lacking", ["task", "service"])
async def test_a_source_port_that_was_refused_gets_through_once_a_task_is_active(
    make_lab: MakeLab, lacking: str
) -> None:
    lab = await make_lab(1)
    await lab.join()
    (node,) = lab.nodes
    sh("ip", "-n", node.netns, "addr", "add", "fd77::1/64", "dev", "eth0", "nodad")
    await lab.put(Peer(node_id="n1", index=1, address=node.address, ipv6=("fd77::1",)))
    web = await published(lab, 1)
    (replica,) = web.replicas
    ways = [
        (f"{lab.prefix}-client", node.address),
        (replica.sandbox.netns, node.address),
        (node.netns, node.address),
        (node.netns, "127.0.0.1"),
        (node.netns, "fd77::1"),
    ]

    async def answers() -> list[str]:
        return [(await run(netns, "one-port", "8080", "tcp", at))[0][0] for netns, at in ways]

    await (web.activate(replica, False) if lacking == "task" else lab.remove(web.entry))
    assert await answers() == ["!ConnectionRefusedError"] * len(ways)
    await (web.activate(replica, True) if lacking == "task" else lab.put(web.entry))
    assert await answers() == ["web.10"] * len(ways)


async def test_a_port_without_a_task_does_not_keep_a_node_from_that_port_elsewhere(
    make_lab: MakeLab,
) -> None:
    lab = await make_lab(1)
    await lab.join()
    await published(lab, 0)
    outside = Sandbox(id="outside", netns=f"/run/netns/{lab.prefix}-client")
    await lab.serve(outside, "outside", 8080)
    assert await ask(lab.nodes[0].netns, "10.77.0.100", 8080) == {"outside": 1}


async def test_a_published_port_can_be_limited_to_some_addresses(make_lab: MakeLab) -> None:
    """Tasks are not replaced for such a change."""
    lab = await make_lab(2)
    await lab.join()
    web = await published(lab, 1)
    client = f"{lab.prefix}-client"
    first, second = lab.nodes
    refused = {"!ConnectionRefusedError"}
    narrow = tuple(msgspec.structs.replace(port, at=(f"{second.address}/32",)) for port in PORTS)
    await lab.put(msgspec.structs.replace(web.entry, ports=narrow))
    for _ in range(2):
        assert (await ask(client, second.address, 8080)).keys() == {"web.10"}
        assert (await ask(client, first.address, 8080)).keys() == refused
        for node in lab.nodes:
            assert (await ask(node.netns, "127.0.0.1", 8080)).keys() == refused
            assert await node.networks.repair_drift() == []
        await lab.restart(first)
    await lab.put(web.entry)
    for node in lab.nodes:
        assert (await ask(client, node.address, 8080)).keys() == {"web.10"}


async def test_published_ports_answer_while_a_daemon_starts(
    make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    lab = await make_lab(2)
    await lab.join()
    await published(lab, 1)
    task, entry = lab.nodes
    answers = []

    def ask_halfway(boxes: SandboxManager, others: Iterable[str]) -> list[Address]:
        for node in lab.nodes:
            command = enter(f"{lab.prefix}-client", "ask", node.address, "8080", "3")
            answers.append(json.loads(sh(*command)))
        return sweep(boxes, others)

    sweep = SandboxManager.remove_orphans
    monkeypatch.setattr(SandboxManager, "remove_orphans", ask_halfway)
    for node in (task, entry):
        await lab.restart(node)
    assert answers == [[["web.10", "10.77.0.100"]] * 3] * 4


async def test_a_host_port_leads_to_one_sandbox_and_cannot_be_used_twice(
    make_lab: MakeLab,
) -> None:
    lab = await make_lab(2)
    first, second = lab.nodes
    port = HostPort(protocol="tcp", published=8081, target=80)
    box = await first.networks.open_sandbox(SandboxSpec(id="one", host_ports=(port,)))
    await lab.serve(box, "one")
    client = f"{lab.prefix}-client"
    assert await ask(client, first.address, 8081) == {"one": 1}
    assert await seen_from(client, first.address, 8081) == {"10.77.0.100"}
    assert await ask(first.netns, "127.0.0.1", 8081) == {"one": 1}
    with pytest.raises(
        Conflict, match=r"Bind for 0\.0\.0\.0:8081/tcp failed: port is already allocated"
    ):
        await first.networks.open_sandbox(SandboxSpec(id="two", host_ports=(port,)))
    await first.networks.close_sandbox("one")
    again = await first.networks.open_sandbox(SandboxSpec(id="two", host_ports=(port,)))
    assert again.host_ports == (port,)
    assert "two" not in second.networks.sandboxes()


async def test_a_port_that_a_process_listens_on_is_refused(make_lab: MakeLab) -> None:
    lab = await make_lab(1)
    (node,) = lab.nodes
    outside = msgspec.structs.replace(
        await node.networks.open_sandbox(SandboxSpec(id="box")), netns=f"/run/netns/{node.netns}"
    )
    await lab.serve(outside, "process", 8082)
    port = HostPort(protocol="tcp", published=8082, target=80)
    with pytest.raises(Conflict, match=r"0\.0\.0\.0:8082/tcp: address already in use"):
        await node.networks.open_sandbox(SandboxSpec(id="two", host_ports=(port,)))
    assert set(node.networks.sandboxes()) == {"box"}


async def test_a_node_reports_the_networks_of_its_machine_but_not_shoals(make_lab: MakeLab) -> None:
    lab = await make_lab(2)
    await lab.join()
    node = lab.nodes[0]
    sh(*f"ip -n {node.netns} route add 172.30.0.0/16 via 10.77.0.2".split())
    sh(*f"ip -n {node.netns} route add blackhole 172.31.0.0/16".split())
    await node.networks.open_sandbox(SandboxSpec(id="box"))
    await lab.restart(node)
    assert node.networks.host_networks == (
        ("10.77.0.0/24",),
        ("172.30.0.0/16",),
        (),
        (node.address,),
    )
    assert node.networks.warnings == ()
    ipam = IPAM(config=(IPAMConfig(subnet="10.88.0.0/24"),))
    await node.networks.create(NetworkSpec(name="own", ipam=ipam), "own-id")
    assert node.networks.host_networks.networks == ("10.77.0.0/24", "10.88.0.0/24")
    await node.networks.remove("own")
    assert node.networks.host_networks.networks == ("10.77.0.0/24",)
    # The first address is in an unused part of the node pool, the second in another node's subnet.
    sh(*f"ip -n {node.netns} addr add 10.200.0.1/24 dev eth0".split())
    sh(*f"ip -n {node.netns} addr add 10.192.9.1/24 dev eth0".split())
    await lab.restart(node)
    (warning,) = node.networks.warnings
    assert "10.192.9.0/24, a network of this machine, overlaps with 10.192.8.0/22" in warning


async def test_a_port_that_a_program_uses_on_one_node_answers_on_others(
    make_lab: MakeLab,
) -> None:
    """The other nodes also reach tasks on this node. A warning names the port."""
    lab = await make_lab(2)
    await lab.join()
    first, second = lab.nodes
    web = Service(lab, "web", "10.0.1.2", PORTS)
    await lab.put(NETWORK)
    await web.add(first, "10.0.1.10")
    outside = msgspec.structs.replace(web.replicas[0].sandbox, netns=f"/run/netns/{first.netns}")
    process = await lab.serve(outside, "process", 8080)
    await lab.put(web.entry)
    client = f"{lab.prefix}-client"
    for _ in range(2):
        assert (await ask(client, first.address, 8080)).keys() == {"process"}
        assert (await ask(first.netns, "127.0.0.1", 8080)).keys() == {"process"}
        assert (await ask(client, second.address, 8080)).keys() == {"web.10"}
        (warning,) = [text for text in first.networks.warnings if "8080/tcp" in text]
        assert "address already in use by python" in warning
        assert second.networks.warnings == ()
        await lab.restart(first)
    await lab.stop_server(process)
    async with asyncio.timeout(DEADLINE_S):
        while first.networks.warnings:
            await first.networks.moved(2 * DEADLINE_S)
    assert (await ask(client, first.address, 8080)).keys() == {"web.10"}


async def test_a_shared_port_goes_to_the_other_program_while_no_task_is_active(
    make_lab: MakeLab,
) -> None:
    lab = await make_lab(1)
    await lab.join()
    (node,) = lab.nodes
    web = await published(lab, 1)
    shared = tuple(msgspec.structs.replace(port, over=True) for port in PORTS)
    await lab.put(msgspec.structs.replace(web.entry, ports=shared))
    outside = msgspec.structs.replace(web.replicas[0].sandbox, netns=f"/run/netns/{node.netns}")
    await lab.serve(outside, "process", 8080)
    for is_active, name in ((True, "web.10"), (False, "process"), (True, "web.10")):
        await lab.put(msgspec.structs.replace(web.replicas[0].backend, active=is_active))
        for _ in range(2):
            assert (await ask(f"{lab.prefix}-client", node.address, 8080)).keys() == {name}
            assert await node.networks.repair_drift() == []
            assert node.networks.warnings == ()
            await lab.restart(node)


async def test_a_host_port_can_be_random_or_limited_to_one_address(make_lab: MakeLab) -> None:
    lab = await make_lab(1)
    (node,) = lab.nodes
    box = await node.networks.open_sandbox(
        SandboxSpec(
            id="box",
            host_ports=(
                HostPort(protocol="tcp", published=0, target=80),
                HostPort(protocol="tcp", published=8083, target=80, host_ip="127.0.0.1"),
            ),
        )
    )
    await lab.serve(box, "box")
    client = f"{lab.prefix}-client"
    chosen = box.host_ports[0].published
    assert await ask(client, node.address, chosen) == {"box": 1}
    assert await ask(node.netns, "127.0.0.1", 8083) == {"box": 1}
    assert (await ask(client, node.address, 8083)).keys() == {"!ConnectionRefusedError"}


async def test_containers_reach_other_machines_with_the_nodes_address(make_lab: MakeLab) -> None:
    lab = await make_lab(2)
    box = await lab.nodes[0].networks.open_sandbox(SandboxSpec(id="box"))
    assert [item.network_name for item in box.interfaces] == ["bridge"]
    target = msgspec.structs.replace(box, netns=f"{lab.prefix}-client")
    await lab.serve(target, "outside")
    assert await seen_from(box.netns, "10.77.0.100", 80) == {"10.77.0.1"}
    sh("nsenter", f"--net={box.netns}", "ip", "link", "show", "eth0")


async def test_an_error_names_the_program_that_uses_the_port_of_overlays(make_lab: MakeLab) -> None:
    lab = await make_lab(1)
    (node,) = lab.nodes
    here = f"/run/netns/{node.netns}"
    box = await node.networks.open_sandbox(SandboxSpec(id="box"))
    process = await lab.serve(msgspec.structs.replace(box, netns=here), "process", 4789)
    with pytest.raises(Unavailable, match=r"UDP port 4789 .* in use by python.*--data-path-port"):
        await lab.join()
    await lab.stop_server(process)
    await lab.join()


async def test_a_container_keeps_a_port_that_a_service_wants_at_other_addresses(
    make_lab: MakeLab,
) -> None:
    lab = await make_lab(1)
    await lab.join()
    (node,) = lab.nodes
    port = HostPort(protocol="tcp", published=8080, target=80)
    box = await node.networks.open_sandbox(SandboxSpec(id="box", host_ports=(port,)))
    await lab.serve(box, "box")
    narrow = msgspec.structs.replace(PORTS[0], at=("192.0.2.0/24",))
    await lab.put(NETWORK, Service(lab, "web", "", (narrow,)).entry)
    assert await ask(f"{lab.prefix}-client", node.address, 8080) == {"box": 1}


def test_a_long_range_of_ports_can_be_the_first_for_ipv6() -> None:
    """The table does not exist yet, and the kernel's errors must fit into the socket's buffer."""
    helper = NetnsThread()
    namespace, channel = helper.create(lambda: NetlinkSocket.open(NETFILTER))
    names = TableAndLinkNames(nft.Ip6TableName("shoal0"), "shoal0", "shoal0-ing")
    table = NatTable(channel=channel, names=names, flows=ConntrackSweepQueue())
    ports = [HostPortMapping("::", "udp", port, "fd00::2", port) for port in range(10000, 15000)]
    try:
        table.add_host_ports(ports)
        assert sum(fact[0] == "hp" for fact in table.actual_state()) == len(ports)
    finally:
        channel.close()
        os.close(namespace)
        helper.close()


async def test_a_node_reaches_its_task_at_the_second_address_of_another(make_lab: MakeLab) -> None:
    lab = await make_lab(3)
    await lab.join()
    (replica,) = (await published(lab, 1)).replicas
    for number, node in enumerate(lab.nodes, 1):
        second = f"10.78.0.{number}"
        sh(*f"ip -n {node.netns} addr add {second}/24 dev eth0".split())
        await lab.put(
            Peer(node_id=f"n{number}", index=number, address=node.address, ipv4=(second,))
        )
    for caller in (replica.node.netns, replica.sandbox.netns):
        assert await ask(caller, "10.78.0.2", 8080) == {"web.10": 1}
    assert await seen_from(lab.nodes[2].netns, "10.78.0.2", 8080) == {"10.78.0.3"}
