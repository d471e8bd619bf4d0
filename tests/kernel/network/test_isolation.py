"""Tests who reaches whom after changes.

tests/integration/network/test_reachability.py has the table.
"""

import errno
from socket import AF_INET, SOCK_DGRAM

import pytest

from common.protocol.endpoint_table import PublishedPort
from tests.kernel.network.conftest import MakeLab
from tests.kernel.network.rig import NETWORK, OTHER, Service, ask, sh, spec
from tests.support.lab.packets import PORT, Place, Probes, frame, vxlan
from worker.network.model import Attachment, SandboxSpec
from worker.network.netlink import nft
from worker.network.netlink.connection import NetlinkError

pytestmark = pytest.mark.root
BRIDGE = Attachment(network_id="bridge", network_name="bridge")


def heard(sender: Place, target: Place, ip: str, witness: Place) -> bool:
    """Whether a packet of `sender` reaches `ip`, before a later one of `witness` is answered."""
    with Probes([target]) as probes:
        probes.send(sender, ip, PORT, probes.token("sender"))
        for turn in ("first", "second"):
            probes.send(witness, ip, PORT, probes.token(turn))
            probes.wait({turn})
        return "sender" in probes.arrived


@pytest.mark.parametrize("egress", [True, False], ids=["Linux 5.16", "older"])
async def test_a_container_is_open_on_the_bridge_only_while_it_is_connected_to_it(
    make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch, egress: bool
) -> None:
    transaction = nft.send_transaction

    def without_egress(channel, messages):
        if any(
            nft.is_add_rule(one) and b"shoal-link" in one.body and b"out\0" in one.body
            for one in messages
        ):
            raise NetlinkError(errno.EOPNOTSUPP)
        transaction(channel, messages)

    if not egress:
        monkeypatch.setattr(nft, "send_transaction", without_egress)
    lab = await make_lab(1)
    await lab.join()
    await lab.put(NETWORK)
    (node,) = lab.nodes
    wanted = spec("task", "10.0.1.10")
    box = await node.networks.open_sandbox(wanted)
    plain = Place("plain", (await node.networks.open_sandbox(SandboxSpec(id="plain"))).netns)
    task, machine = Place("task", box.netns), Place("node", f"/run/netns/{node.netns}")
    # without asking for the address, the first packet leaves at once
    mac = next(one.mac for one in task.addresses if one.ip == box.node_address)
    known = f"ip neigh replace {box.node_address} lladdr {mac} dev eth0"
    sh("nsenter", f"--net={plain.netns}", *known.split())
    assert not heard(plain, task, box.node_address, machine)
    await node.networks.set_attachments("task", (*wanted.attachments, BRIDGE))
    assert heard(plain, task, box.node_address, machine)
    await node.networks.set_attachments("task", wanted.attachments)
    assert not heard(plain, task, box.node_address, machine)


async def test_plain_containers_from_before_and_after_joining_reach_each_other(
    make_lab: MakeLab,
) -> None:
    lab = await make_lab(1)
    (node,) = lab.nodes
    old = await node.networks.open_sandbox(SandboxSpec(id="old"))
    await lab.join()
    new = await node.networks.open_sandbox(SandboxSpec(id="new"))
    for box, other in ((old, new), (new, old)):
        await lab.serve(box, box.id)
        assert await ask(other.netns, box.node_address, 80) == {box.id: 1}


async def test_a_container_cannot_take_the_requests_to_a_published_port(make_lab: MakeLab) -> None:
    lab = await make_lab(1)
    await lab.join()
    (node,) = lab.nodes
    web = Service(lab, "web", "", (PublishedPort(protocol="tcp", published=8080, target=80),))
    await lab.put(NETWORK, web.entry)
    address = (await web.add(node, "10.0.1.10")).sandbox.node_address
    thief = await node.networks.open_sandbox(SandboxSpec(id="thief"))
    await lab.serve(thief, "thief")
    inside = ("nsenter", f"--net={thief.netns}", "ip")
    sh(*inside, "address", "add", f"{address}/32", "dev", "eth0")
    with Place("thief", thief.netns).socket(AF_INET, SOCK_DGRAM) as sock:
        sock.bind((address, 0))
        sock.sendto(b"", (thief.node_gateway, 9))  # its ARP request names that address
    assert await ask(f"{lab.prefix}-client", node.address, 8080) == {"web.10": 1}


async def test_other_programs_can_share_the_port_of_the_overlays(make_lab: MakeLab) -> None:
    """Their VNIs stay open to their own peers. nft(8) can show all rules."""
    lab = await make_lab(1)
    await lab.join()
    await lab.put(NETWORK)
    (node,) = lab.nodes
    box = await node.networks.open_sandbox(spec("task", "10.0.1.10"))
    for words in (
        "link add docker up type vxlan id 4098 dstport 4789 nolearning",
        "address add 10.9.0.1/24 dev docker",
    ):
        sh("ip", "-n", node.netns, *words.split())
    machine, task = Place("node", f"/run/netns/{node.netns}"), Place("task", box.netns)
    client = Place("client", f"/run/netns/{lab.prefix}-client")
    docker = next(one for one in machine.addresses if one.link == "docker")
    with Probes([machine, task]) as probes:
        for vni, target in ((NETWORK.vni, task.addresses[0]), (4098, docker)):
            ips = target.ip.rpartition(".")[0] + ".99", target.ip
            inner = frame(("02:00:00:00:00:01", target.mac), ips, probes.token(vni))
            probes.send(client, node.address, 4789, vxlan(vni, inner))
        probes.wait(set(), {4098})
        assert probes.arrived == {4098}
    for place in (machine, task):
        assert "drop" in sh("nsenter", f"--net={place.netns}", "nft", "list", "ruleset")


async def test_a_container_is_no_way_to_the_virtual_ips_of_its_other_network(
    make_lab: MakeLab,
) -> None:
    lab = await make_lab(1)
    await lab.join()
    (node,), web = lab.nodes, Service(lab, "web", "10.0.1.2")
    await lab.put(NETWORK, OTHER, web.entry)
    task = Place("task", (await web.add(node, "10.0.1.10")).sandbox.netns)
    two = spec("both", "10.0.1.20").attachments + spec("both", "10.0.2.20", OTHER).attachments
    both = await node.networks.open_sandbox(SandboxSpec(id="both", attachments=two))
    far = await node.networks.open_sandbox(spec("far", "10.0.2.21", OTHER))
    sh("nsenter", f"--net={both.netns}", "sysctl", "-qw", "net.ipv4.ip_forward=1")
    sh("nsenter", f"--net={far.netns}", "ip", "route", "add", "10.0.1.2", "via", "10.0.2.20")
    assert not heard(Place("far", far.netns), task, "10.0.1.2", Place("both", both.netns))
