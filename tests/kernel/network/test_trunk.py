"""Tests the macvlan links of a node and its sandboxes, and the bridge to which they belong."""

import asyncio
import json
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from msgspec.structs import replace

from tests.kernel.network.conftest import MakeLab
from tests.kernel.network.rig import Node, ask, sh
from worker.network.bridge.macvlan import MacvlanParent
from worker.network.model import Attachment, SandboxSpec
from worker.network.netlink import rtnl
from worker.network.netlink.codec import Message
from worker.network.netns_syscalls import setns_net

pytestmark = pytest.mark.root

OUTSIDE = "10.77.0.100"  # address of a machine outside the cluster
_IP_PKTINFO = 8  # from the kernel's header linux/in.h


async def test_sandboxes_with_macvlan_links_and_bridge_ports_reach_each_other(
    make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    lab = await make_lab(1)
    (node,) = lab.nodes
    boxes = [await node.networks.open_sandbox(SandboxSpec(id=name)) for name in ("a", "b")]
    monkeypatch.setattr(MacvlanParent, "create_link", lambda *_: False)
    boxes.append(await node.networks.open_sandbox(SandboxSpec(id="c")))
    ports = sh("ip", "-n", node.netns, "-br", "link", "show", "master", "shoal0-lan")
    assert len(ports.splitlines()) == 2
    known = sh("ip", "-n", node.netns, "neigh", "show", "dev", "shoal0")
    assert {line.split()[0] for line in known.splitlines()} == {box.node_address for box in boxes}
    for box in boxes:
        await lab.serve(box, box.id)
    a, b, c = boxes
    for asking, box in ((node.netns, a), (node.netns, c), (a.netns, b), (a.netns, c), (c.netns, a)):
        assert await ask(asking, box.node_address, 80) == {box.id: 1}


@pytest.mark.br_netfilter
async def test_sandboxes_reach_other_networks_if_bridged_packets_are_filtered(
    make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With the settings of Docker and Kubernetes, each packet passes the machine's tables twice."""
    lab = await make_lab(1)
    (node,) = lab.nodes
    child = await node.networks.open_sandbox(SandboxSpec(id="child"))
    monkeypatch.setattr(MacvlanParent, "create_link", lambda *_: False)
    box = await node.networks.open_sandbox(SandboxSpec(id="box"))
    filtered = "net.bridge.bridge-nf-call-iptables=1"
    sh("nsenter", f"--net=/run/netns/{node.netns}", "sysctl", "-w", filtered)
    await lab.serve(box, "box")
    await lab.serve(replace(box, netns=f"{lab.prefix}-client"), "outside")
    assert await ask(box.netns, OUTSIDE, 80) == {"outside": 1}
    assert await ask(child.netns, box.node_address, 80) == {"box": 1}
    assert await ask(node.netns, box.node_address, 80) == {"box": 1}


async def test_sandboxes_are_bridge_ports_if_the_kernel_has_no_macvlan(
    make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unknown(name: str, parent: int, mode: str, **_: object) -> Message:
        return rtnl._child("unknown", name, parent, b"", 0, "", -1)

    monkeypatch.setattr(rtnl, "add_macvlan", unknown)
    lab = await make_lab(1)
    (node,) = lab.nodes
    box = await node.networks.open_sandbox(SandboxSpec(id="box"))
    await lab.serve(box, "box")
    await lab.serve(replace(box, netns=f"{lab.prefix}-client"), "outside")
    assert await ask(box.netns, OUTSIDE, 80) == {"outside": 1}
    assert await ask(node.netns, box.node_address, 80) == {"box": 1}
    links = sh("ip", "-n", node.netns, "-br", "link")
    assert "shoal0-lan" in links
    assert "shoal0-trunk" not in links


async def test_links_of_sandboxes_have_numbers_that_the_machine_does_not_use(
    make_lab: MakeLab,
) -> None:
    lab = await make_lab(1)
    (node,) = lab.nodes
    box = await node.networks.open_sandbox(SandboxSpec(id="box"))
    listed = sh("nsenter", f"--net={box.netns}", "ip", "-j", "link", "show", "eth0")
    own = {link["ifindex"] for link in json.loads(sh("ip", "-n", node.netns, "-j", "link"))}
    assert json.loads(listed)[0]["ifindex"] not in own


async def test_the_mac_address_of_a_removed_sandbox_can_be_used_at_once(make_lab: MakeLab) -> None:
    """The kernel may still remove the old link."""
    lab = await make_lab(1)
    (node,) = lab.nodes
    wanted = Attachment(network_id="bridge", network_name="bridge", mac="02:42:aa:bb:cc:dd")
    for name in ("old", "new"):
        box = await node.networks.open_sandbox(SandboxSpec(id=name, attachments=(wanted,)))
        await lab.serve(box, name)
        assert await ask(node.netns, box.node_address, 80) == {name: 1}
        await node.networks.close_sandbox(name)


async def test_the_address_of_a_removed_sandbox_can_be_used_again(make_lab: MakeLab) -> None:
    """A process may still use the removed sandbox."""
    lab = await make_lab(1)
    (node,) = lab.nodes
    await node.networks.open_sandbox(SandboxSpec(id="other"))
    old = await node.networks.open_sandbox(SandboxSpec(id="old"))
    await node.networks.mark_sandbox_shared("old")
    await lab.serve(old, "guest")
    await node.networks.close_sandbox("old")
    await lab.restart(node)
    new = await node.networks.open_sandbox(SandboxSpec(id="new"))
    assert new.node_address == old.node_address
    await lab.serve(new, "new")
    assert await ask(node.netns, new.node_address, 80) == {"new": 1}


async def test_a_container_cannot_use_the_mac_address_of_its_gateway(make_lab: MakeLab) -> None:
    lab = await make_lab(1)
    (node,) = lab.nodes
    box = await node.networks.open_sandbox(SandboxSpec(id="box"))
    gateway = sh("ip", "-n", node.netns, "-br", "link", "show", "shoal0").split()[2]
    with pytest.raises(RuntimeError, match="in use"):
        sh("nsenter", f"--net={box.netns}", "ip", "link", "set", "eth0", "address", gateway)


async def test_packets_to_the_bridge_itself_are_dropped(make_lab: MakeLab) -> None:
    """Packets to the bridge would bypass an admin's rules for `shoal0`."""
    lab = await make_lab(1)
    (node,) = lab.nodes
    box = await node.networks.open_sandbox(SandboxSpec(id="box"))
    await lab.serve(box, "box")
    await lab.serve(replace(box, netns=f"{lab.prefix}-client"), "outside")
    assert await ask(node.netns, box.node_address, 80) == {"box": 1}
    assert await ask(box.netns, OUTSIDE, 80) == {"outside": 1}
    found = sh("ip", "-n", node.netns, "-j", "-4", "address", "show", "shoal0")
    gateway = json.loads(found)[0]["addr_info"][0]["local"]
    mac = sh("ip", "-n", node.netns, "-br", "link", "show", "shoal0-lan").split()[2]
    known = f"ip neigh replace {gateway} lladdr {mac} dev eth0"
    sh("nsenter", f"--net={box.netns}", *known.split())
    unanswered = ask(node.netns, box.node_address, 80), ask(box.netns, OUTSIDE, 80)
    assert await asyncio.gather(*unanswered) == [{"!TimeoutError": 1}] * 2


async def test_a_node_receives_a_broadcast_only_once_through_its_own_link(
    make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The link receives broadcasts a little later than other packets.

    So the second packet may arrive first.
    """
    monkeypatch.setattr(MacvlanParent, "create_link", lambda *_: False)
    lab = await make_lab(1)
    (node,) = lab.nodes
    box = await node.networks.open_sandbox(SandboxSpec(id="box"))
    inside = ("nsenter", f"--net={box.netns}", "ip")
    gateway = sh(*inside, "route", "show", "default").split()[2]
    with udp(f"/run/netns/{node.netns}", gateway) as server, udp(box.netns, "0.0.0.0") as client:
        server.settimeout(5)
        server.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)
        for number, mac in enumerate(("ff:ff:ff:ff:ff:ff", mac_of(node))):
            sh(*inside, *f"neigh replace {gateway} lladdr {mac} dev eth0".split())
            client.sendto(bytes([number]), server.getsockname())
        link = json.loads(sh("ip", "-n", node.netns, "-j", "link", "show", "shoal0"))[0]["ifindex"]
        assert {received(server), received(server)} == {(b"\0", link), (b"\1", link)}


def received(server: socket.socket) -> tuple[bytes, int]:
    """Return the next datagram, and the number of the link through which it came."""
    data, ancillary, _, _ = server.recvmsg(9, socket.CMSG_SPACE(12))
    return data, struct.unpack_from("=i", ancillary[0][2])[0]


def mac_of(node: Node) -> str:
    return sh("ip", "-n", node.netns, "-br", "link", "show", "shoal0").split()[2]


async def test_a_sandbox_cannot_send_from_the_addresses_of_its_node(make_lab: MakeLab) -> None:
    lab = await make_lab(1)
    (node,) = lab.nodes
    box = await node.networks.open_sandbox(SandboxSpec(id="box"))
    inside = ("nsenter", f"--net={box.netns}", "ip")
    gateway = sh(*inside, "route", "show", "default").split()[2]
    broadcast = node.address.rpartition(".")[0] + ".255"
    others = {
        node.address: gateway,
        gateway: node.address,
        broadcast: gateway,
        box.node_address: gateway,
    }
    with udp(f"/run/netns/{node.netns}", "0.0.0.0") as server:
        server.settimeout(5)
        port = server.getsockname()[1]
        for source, target in others.items():
            if source != box.node_address:
                sh(*inside, "address", "add", f"{source}/32", "dev", "eth0")
            with udp(box.netns, source) as client:
                client.sendto(source.encode(), (target, port))
            if source != box.node_address:
                sh(*inside, "address", "del", f"{source}/32", "dev", "eth0")
        assert server.recv(99).decode() == box.node_address


@contextmanager
def udp(netns: str, address: str) -> Iterator[socket.socket]:
    """Open a UDP socket in a network namespace, on a port of `address`."""
    with open("/proc/thread-self/ns/net") as home, open(netns) as there:
        setns_net(there.fileno())
        try:
            found = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        finally:
            setns_net(home.fileno())
    with found:
        found.bind((address, 0))
        yield found


async def test_a_removed_trunk_link_is_created_again(make_lab: MakeLab) -> None:
    lab = await make_lab(1)
    (node,) = lab.nodes
    await node.networks.open_sandbox(SandboxSpec(id="old"))
    sh("ip", "-n", node.netns, "link", "del", "shoal0-trunk")
    box = await node.networks.open_sandbox(SandboxSpec(id="new"))
    await lab.serve(box, "new")
    assert await ask(node.netns, box.node_address, 80) == {"new": 1}
    await node.networks.close_sandbox("old")  # some kernels removed its link's rules with the link


async def test_a_removed_bridge_is_created_again(
    make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The bridge may be removed while the daemon does not run."""
    lab = await make_lab(1)
    lab.broken = True
    (node,) = lab.nodes
    boxes = [await node.networks.open_sandbox(SandboxSpec(id="trunk"))]
    with monkeypatch.context() as patch:
        patch.setattr(MacvlanParent, "create_link", lambda *_: False)
        boxes.append(await node.networks.open_sandbox(SandboxSpec(id="port")))
    for box in boxes:
        await lab.serve(box, box.id)
    sh("ip", "-n", node.netns, "link", "del", "shoal0-lan")
    assert {item.part for item in await node.networks.repair_drift()} == {"links"}
    for stopped in (False, True):
        if stopped:
            await node.networks.close()
            sh("ip", "-n", node.netns, "link", "del", "shoal0-lan")
            node.networks = lab.make_networks(node)
            await node.networks.open()
        assert await node.networks.repair_drift() == []
        assert "shoal1" not in sh("ip", "-n", node.netns, "link")
        for box in boxes:
            assert await ask(node.netns, box.node_address, 80) == {box.id: 1}
        assert await ask(boxes[0].netns, boxes[1].node_address, 80) == {"port": 1}


async def test_sandboxes_of_an_older_daemon_keep_their_network(make_lab: MakeLab) -> None:
    """The bridge was their gateway. The new gateway has the same MAC address."""
    lab = await make_lab(1)
    (node,) = lab.nodes
    old = await node.networks.open_sandbox(SandboxSpec(id="old"))
    await lab.serve(old, "old")
    link = json.loads(sh("ip", "-n", node.netns, "-j", "address", "show", "shoal0"))[0]
    mac, own = link["address"], link["addr_info"][0]
    for words in (
        "del shoal0",
        f"set shoal0-trunk address {mac}",
        "set shoal0-lan down",
        f"set shoal0-lan name shoal0 address {mac} up arp on",
    ):
        sh("ip", "-n", node.netns, "link", *words.split())
    address = f"{own['local']}/{own['prefixlen']}"
    sh("ip", "-n", node.netns, "address", "add", address, "dev", "shoal0")
    assert await ask(node.netns, old.node_address, 80) == {"old": 1}
    await lab.restart(node)
    assert sh("ip", "-n", node.netns, "-br", "link", "show", "shoal0").split()[2] == mac
    new = await node.networks.open_sandbox(SandboxSpec(id="new"))
    await lab.serve(new, "new")
    for asking, box in ((node.netns, old), (node.netns, new), (old.netns, new), (new.netns, old)):
        assert await ask(asking, box.node_address, 80) == {box.id: 1}


async def test_the_other_end_of_the_parent_link_is_switched_on_again(make_lab: MakeLab) -> None:
    lab = await make_lab(1)
    (node,) = lab.nodes
    box = await node.networks.open_sandbox(SandboxSpec(id="box"))
    await lab.serve(box, "box")
    lab.broken = True  # the test causes a difference on purpose
    sh("ip", "-n", node.netns, "link", "set", "shoal0-port", "down")
    await node.networks.repair_drift()
    assert "LOWER_UP" in sh("ip", "-n", node.netns, "link", "show", "shoal0-trunk")
    assert await ask(node.netns, box.node_address, 80) == {"box": 1}


@pytest.mark.br_netfilter
async def test_a_repair_keeps_filtering_on_for_a_newer_bridge_of_another_program(
    make_lab: MakeLab,
) -> None:
    lab = await make_lab(1)
    (node,) = lab.nodes
    sysctl = ("nsenter", f"--net=/run/netns/{node.netns}", "sysctl")
    name = "net.bridge.bridge-nf-call-iptables"
    assert sh(*sysctl, "-n", name).strip() == "0"
    sh("ip", "-n", node.netns, "link", "add", "docker0", "type", "bridge")
    sh(*sysctl, "-w", f"{name}=1")
    lab.broken = True  # the test causes a difference on purpose
    sh("ip", "-n", node.netns, "link", "set", "shoal0", "down")
    await node.networks.repair_drift()
    assert sh(*sysctl, "-n", name).strip() == "1"
