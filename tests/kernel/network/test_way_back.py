"""Tests that the answers of a published port find the way back to the client."""

from msgspec.structs import replace

from common.protocol.endpoint_table import NetworkChange, Peer, PublishedPort, Subnet
from tests.kernel.network.conftest import MakeLab
from tests.kernel.network.flows import client_of, say
from tests.kernel.network.rig import NETWORK, Service, run, seen_from, sh, six

CLIENT = "10.0.1.11"  # another task has this address, too


async def test_answers_leave_by_the_link_that_the_request_came_by(make_lab: MakeLab) -> None:
    """The client's address is in the subnet of the task's overlay."""
    lab = await make_lab(2)
    await lab.join()
    ports = [PublishedPort(protocol=kind, published=8080, target=80) for kind in ("tcp", "udp")]
    web, other = Service(lab, "web", "10.0.1.2", ports, ipv6=True), Service(lab, "o", "10.0.1.3")
    subnet6 = Subnet(subnet="fd00:1::/64", gateway="fd00:1::1")
    await lab.put(replace(NETWORK, subnets=(*NETWORK.subnets, subnet6)), web.entry, other.entry)
    task = (await web.add(lab.nodes[0], "10.0.1.10")).sandbox
    twin = (await other.add(lab.nodes[1], CLIENT)).sandbox
    sh("nsenter", f"--net={task.netns}", "sysctl", "-qw", "net.ipv4.conf.all.rp_filter=1")
    client = f"{lab.prefix}-client"
    sh(*f"ip -n {client} addr add {CLIENT}/32 dev lo".split())
    sh(*f"ip -n {client} route replace 10.77.0.0/24 dev eth0 src {CLIENT}".split())
    for node in lab.nodes:
        sh(*f"ip -n {node.netns} route add default via 10.77.0.100".split())

    await lab.restart(lab.nodes[0])
    rules = sh("nsenter", f"--net={task.netns}", "ip", "rule")
    assert rules.count(task.node_address) == 1
    for node in lab.nodes:
        assert await seen_from(client, node.address, 8080) == {CLIENT}
        assert await run(client, "ask-udp", node.address, "8080", "1") == [
            ["web.10", task.node_gateway]
        ]
    assert await seen_from(task.netns, CLIENT, 80) == {"10.0.1.10"}
    assert await run(twin.netns, "ask-udp", "10.0.1.10", "80", "1") == [["web.10", CLIENT]]

    # The cluster gets IPv6 while the task runs.
    first = lab.nodes[0]
    sh(*f"ip -n {client} addr add {six(CLIENT)}/128 dev eth0 nodad".split())
    sh(*f"ip -n {client} route add fd77::/64 dev eth0".split())
    sh(*f"ip -n {first.netns} addr add fd77::1/64 dev eth0 nodad".split())
    sh(*f"ip -n {first.netns} -6 route add default dev eth0".split())
    await lab.put(Peer(node_id="n1", index=1, address=first.address, ipv6=("fd77::1",)))
    assert await seen_from(client, "fd77::1", 8080) == {six(CLIENT)}
    assert (await run(client, "ask-udp", "fd77::1", "8080", "1"))[0][0] == "web.10"


async def test_a_udp_client_of_a_node_that_has_joined_again_gets_answers(make_lab: MakeLab) -> None:
    """The entry node forwards a packet before the task's node has heard of its new index."""
    lab = await make_lab(2)
    await lab.join()
    game = Service(
        lab, "game", "10.0.1.2", [PublishedPort(protocol="udp", published=80, target=80)]
    )
    await lab.put(NETWORK, game.entry)
    entry, host = lab.nodes
    await game.add(host, "10.0.1.10")
    present = Peer(node_id="n1", index=1, address=entry.address)
    await host.networks.apply(NetworkChange(puts=(replace(present, index=7),)))
    async with client_of(lab, entry) as client:
        assert await say(client) == "!TimeoutError"
        await lab.put(present)
        assert await say(client) == "game.10"
