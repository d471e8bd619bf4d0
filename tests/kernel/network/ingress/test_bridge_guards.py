"""Tests users' bridges with forged packets, without an IP version, or with a name that is taken."""

import socket

import pytest

from tests.kernel.network.conftest import MakeLab
from tests.kernel.network.rig import DEADLINE_S, Node, sh
from tests.kernel.network.sandboxes import address_on, box, create_network, reaches
from tests.support.lab.packets import PORT, Place, frame
from worker.network.local.spec import LINK_NAME

pytestmark = pytest.mark.root

LAN = {LINK_NAME: "lan"}


def on(node: Node, command: str) -> str:
    return sh("nsenter", f"--net=/run/netns/{node.netns}", *command.split())


@pytest.mark.parametrize("target", ["127.0.0.1", "10.77.0.1", "10.77.0.100"])
async def test_no_ipv4_packet_leaves_a_bridge_without_ipv4(make_lab: MakeLab, target: str) -> None:
    """The targets are the node, twice, and another machine."""
    lab = await make_lab(1)
    (node,) = lab.nodes
    only6 = {"enable_ipv4": False, "enable_ipv6": True}
    await create_network(lab, "six", "fd00:6::/64", internal=True, options=LAN, **only6)
    on(node, "iptables -P FORWARD ACCEPT")
    inside = Place("box", (await box(lab, "one", "six")).netns)
    home = Place("node", f"/run/netns/{node.netns}")
    far = Place("client", f"/run/netns/{lab.prefix}-client") if target.endswith("100") else home
    macs = inside.addresses[0].mac, next(one.mac for one in home.addresses if one.link == "lan")
    with (
        inside.socket(socket.AF_PACKET, socket.SOCK_RAW) as raw,
        home.socket(socket.AF_INET, socket.SOCK_DGRAM) as own,
        far.socket(socket.AF_INET, socket.SOCK_DGRAM) as listener,
    ):
        listener.bind((target, PORT))
        listener.settimeout(DEADLINE_S)
        raw.sendto(frame(macs, ("10.77.0.50", target), b"container"), ("eth0", 0))
        own.sendto(b"node", (target, PORT))
        assert listener.recv(100) == b"node"


async def test_ipv6_stays_off_on_a_bridge_without_ipv6(make_lab: MakeLab) -> None:
    """Such a bridge has no rules for IPv6."""
    lab = await make_lab(1)
    lab.broken = True
    (node,) = lab.nodes
    await create_network(lab, "four", "172.20.0.0/24", internal=True, options=LAN)
    on(node, "sysctl -w net.ipv6.conf.lan.disable_ipv6=0")
    await node.networks.repair_drift()
    assert on(node, "sysctl -n net.ipv6.conf.lan.disable_ipv6") == "1\n"


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_foreign_interface_with_a_bridges_name_harms_only_that_network(
    make_lab: MakeLab, restarts: bool
) -> None:
    lab = await make_lab(1)
    lab.broken = True
    (node,) = lab.nodes
    await create_network(lab, "front", "172.20.0.0/24", options=LAN)
    await create_network(lab, "back", "172.21.0.0/24")
    one = await box(lab, "one", "front")
    on(node, "ip link del lan")
    on(node, "ip link add lan type bridge")
    await (lab.restart(node) if restarts else node.networks.repair_drift())

    assert '"lan"' not in on(node, "nft list ruleset")
    assert on(node, "sysctl -n net.ipv4.conf.lan.route_localnet") == "0\n"
    assert on(node, "ip link show master lan") == ""
    (warning,) = node.networks.warnings
    assert warning.startswith("network front does not work: interface lan exists already")
    on(node, "nft delete table ip shoal0-nets")
    assert await node.networks.repair_drift()
    assert await node.networks.repair_drift() == []

    on(node, "ip link del lan")
    await node.networks.repair_drift()
    assert node.networks.warnings == ()
    await reaches(node.netns, [f"{address_on(one, 'front')}:80"])


@pytest.mark.parametrize("target", ["172.20.0.1", "172.20.0.255", "255.255.255.255", "224.0.0.1"])
async def test_no_forged_source_reaches_the_node(make_lab: MakeLab, target: str) -> None:
    """The overlays' port trusts the addresses of nodes, and receives broadcasts, too."""
    lab = await make_lab(1)
    (node,) = lab.nodes
    await create_network(lab, "front", "172.20.0.0/24", internal=True, options=LAN)
    made = await box(lab, "one", "front")
    inside, home = Place("box", made.netns), Place("node", f"/run/netns/{node.netns}")
    macs = inside.addresses[0].mac, next(one.mac for one in home.addresses if one.link == "lan")
    with (
        inside.socket(socket.AF_PACKET, socket.SOCK_RAW) as raw,
        home.socket(socket.AF_INET, socket.SOCK_DGRAM) as listener,
    ):
        listener.bind(("", PORT))
        listener.settimeout(DEADLINE_S)
        raw.sendto(frame(macs, ("10.77.0.2", target), b"forged"), ("eth0", 0))
        raw.sendto(frame(macs, (address_on(made, "front"), target), b"own"), ("eth0", 0))
        assert listener.recv(100) == b"own"
        raw.sendto(frame(macs, ("0.0.0.0", "255.255.255.255"), b"DHCP"), ("eth0", 0))
        assert listener.recv(100) == b"DHCP"
