"""Tests networks of one machine: isolation, changes while containers run, crashes, firewalls."""

import asyncio
import subprocess

import pytest
from msgspec.structs import replace

from common.docker.driver_opts import ENDPOINT_SYSCTLS
from common.errors import Conflict, Forbidden, Invalid, NotFound, Unavailable
from common.model.network import NetworkSpec
from tests.kernel.network.conftest import MakeLab
from tests.kernel.network.rig import DEADLINE_S, ask, resolve, sh
from tests.kernel.network.sandboxes import address_on, attachment_to, box, create_network, reaches
from worker.network.local import spec as local_spec
from worker.network.model import (
    HostPort,
)

pytestmark = pytest.mark.root

WEB = (HostPort(protocol="tcp", published=8080, target=80),)


async def test_bridges_are_isolated_except_for_published_ports(make_lab: MakeLab) -> None:
    """The machine's firewall may drop forwarded packets."""
    lab = await make_lab(1)
    node, client = lab.nodes[0], f"{lab.prefix}-client"
    sh("ip", "-n", client, "route", "add", "172.20.0.0/14", "via", node.address)
    sh("ip", "-n", client, "route", "add", "10.192.0.0/10", "via", node.address)
    await create_network(lab, "front", "172.20.0.0/24", options={local_spec.LINK_NAME: "lan"})
    await create_network(lab, "quiet", "172.21.0.0/24", options={local_spec.ICC: "false"})
    await create_network(lab, "back", "172.22.0.0/24", internal=True,
               options={local_spec.GATEWAY_MODE: "isolated"})  # fmt: skip
    await create_network(
        lab, "open", "172.23.0.0/24", options={local_spec.GATEWAY_MODE: "nat-unprotected"}
    )
    with pytest.raises(Forbidden, match="overlaps"):
        await create_network(lab, "again", "10.77.0.0/16")
    with pytest.raises(Conflict, match="eth0 exists already"):
        await create_network(lab, "taken", "172.24.0.0/24", options={local_spec.LINK_NAME: "eth0"})
    web = await box(lab, "web", "front", "back", ports=WEB)
    other = await box(lab, "other", "front")
    quiet = [await box(lab, f"quiet{number}", "quiet") for number in (1, 2)]
    wide = await box(lab, "wide", attachment_to(node.networks, "open", link_local=("169.254.7.7",)))
    assert "169.254.7.7/16" in sh("nsenter", f"--net={wide.netns}", "ip", "-4", "address")
    plain, inner = await box(lab, "plain", "bridge"), await box(lab, "inner", "back")
    for firewall in ("", "iptables", "nft"):
        if firewall == "iptables":
            lab.broken = True  # the test causes a difference on purpose
            for change in (("--policy", "FORWARD", "DROP"), ("--flush", "FORWARD")):
                sh("ip", "netns", "exec", node.netns, "iptables-nft", *change)
            assert {found.part for found in await node.networks.repair_drift()} == {"firewall"}
            assert await node.networks.repair_drift() == []
        if firewall == "nft":
            chain = "passing { type filter hook forward priority 0; policy drop; }"
            mine = f"add table ip mine; add chain ip mine {chain}"
            sh("ip", "netns", "exec", node.netns, "nft", mine)
            await node.networks.repair_drift()
            (warning,) = node.networks.warnings
            commands = warning.partition("packets: ")[2]
            sh("ip", "netns", "exec", node.netns, "sh", "-ec", commands)
        hidden = f"{address_on(inner, 'back')}:80"
        unasked, direct = f"{address_on(web, 'front')}:80", f"{address_on(plain, 'bridge')}:80"
        free = f"{address_on(wide, 'open')}:80"
        port = f"{node.address}:8080"
        await asyncio.gather(
            reaches(other.netns, [unasked, port], hidden, free),
            reaches(inner.netns, [f"{address_on(web, 'back')}:80"], port),
            reaches(quiet[0].netns, [port], hidden, unasked, f"{address_on(quiet[1], 'quiet')}:80"),
            reaches(plain.netns, [port], hidden, unasked, free),
            reaches(client, [port, free], hidden, unasked, direct),
            reaches(node.netns, [port, "127.0.0.1:8080"], hidden),
            reaches(web.netns, [port]),
        )  # fmt: skip
    await node.networks.close_sandbox("box-inner")
    await node.networks.close_sandbox("box-web")
    await node.networks.remove("back")
    assert "br-back" not in sh("ip", "-n", node.netns, "link")


async def test_containers_are_connected_again_when_their_bridge_is_restored(
    make_lab: MakeLab,
) -> None:
    """The bridge was removed by another program."""
    lab = await make_lab(1)
    lab.broken = True
    (node,) = lab.nodes
    await create_network(lab, "one", "172.20.0.0/24")
    old = await box(lab, "old", "one")
    sh("ip", "-n", node.netns, "link", "del", "br-one000000000")
    new = await box(lab, "new", "one")
    await reaches(new.netns, [f"{address_on(old, 'one')}:80"])


async def test_changes_of_a_containers_networks_survive_a_killed_daemon(make_lab: MakeLab) -> None:
    lab = await make_lab(1)
    node = lab.nodes[0]
    await create_network(lab, "one", "172.20.0.0/24")
    await create_network(lab, "two", "172.21.0.0/24")
    web = await box(lab, "web", "one", ports=WEB)
    peer = await box(lab, "peer", attachment_to(node.networks, "two", aliases=("friend",)))
    here = node.networks
    options = {ENDPOINT_SYSCTLS: "net.ipv4.conf.IFNAME.log_martians=1"}
    two = attachment_to(here, "two", priority=5, options=options)
    web = await here.set_attachments(web.id, (attachment_to(here, "one"), two))
    read = ("cat", "/proc/sys/net/ipv4/conf/eth1/log_martians")
    assert sh("nsenter", f"--net={web.netns}", *read) == "1\n"
    wrong = replace(two, network_id="", network_name="bridge",
                    options={ENDPOINT_SYSCTLS: "net.ipv4.conf.IFNAME.nosuch=1"})  # fmt: skip
    with pytest.raises(Invalid, match="nosuch=1 is refused"):
        await here.set_attachments(web.id, (attachment_to(here, "one"), two, wrong))
    await reaches(web.netns, [f"{address_on(peer, 'two')}:80"])
    assert await resolve(web.netns, "friend") == (0, [address_on(peer, "two")])
    assert await resolve(peer.netns, "web") == (0, [address_on(web, "two")])
    await reaches(node.netns, [f"{node.address}:8080"])
    with pytest.raises(Forbidden, match='active endpoints \\(name:"web"'):
        await here.remove("two")

    # as if the daemon was killed after it stored the new networks, and before it changed the kernel
    sandboxes = here._machine.sandboxes
    old = sandboxes.records[web.id]
    left = here._planner.plan_attachments(
        old, replace(old.spec, attachments=(attachment_to(here, "two"),))
    )
    sandboxes._journal.put("sandboxes", web.id, replace(left, changing=True))
    sh("ip", "-n", node.netns, "link", "del", "br-two000000000")
    sh("ip", "-n", node.netns, "link", "add", "br-gone", "type", "bridge")
    sh(
        "ip",
        "-n",
        node.netns,
        "link",
        "set",
        "br-gone",
        "alias",
        f"{here._config.state_dir}#{'9' * 64}",
    )
    await lab.restart(node)
    here = node.networks
    await reaches(web.netns, [f"{address_on(peer, 'two')}:80"])
    links = sh("ip", "netns", "exec", node.netns, "nsenter", f"--net={web.netns}", "ip", "-br", "l")
    assert [line.split("@")[0] for line in links.splitlines()[1:]] == ["eth1"]
    assert "br-gone" not in sh("ip", "-n", node.netns, "link")
    await reaches(node.netns, [f"{node.address}:8080"])
    assert await resolve(peer.netns, "web") == (0, [address_on(web, "two")])
    assert (await here.set_attachments(web.id, ())).interfaces == ()
    assert await here.repair_drift() == []


def has(driver: str) -> bool:
    """Whether this kernel can create links of this type."""
    line = f"ip link add t0 type veth && ip link add t1 link t0 type {driver}"
    return not subprocess.run(["unshare", "-n", "sh", "-c", line], capture_output=True).returncode


async def test_containers_on_macvlan_are_reached_on_the_parents_network(make_lab: MakeLab) -> None:
    """Containers on ipvlan are reached, too. If the kernel lacks the driver, an error says so."""
    lab = await make_lab(1)
    node, client = lab.nodes[0], f"{lab.prefix}-client"
    for driver, address in (("ipvlan", "10.77.0.50"), ("macvlan", "10.77.0.51")):
        wishes = {"driver": driver, "options": {"parent": "eth0"}}
        if not has(driver):
            with pytest.raises(Unavailable, match=f"machine refuses {driver} on eth0"):
                await create_network(lab, driver, "10.77.0.0/24", **wishes)
            continue
        await create_network(lab, driver, "10.77.0.0/24", **wishes)
        made = attachment_to(node.networks, driver, address=address)
        far = await box(lab, driver, made)
        assert far.interfaces[0].gateway == "10.77.0.1"
        await reaches(client, [f"{address}:80"])
        await node.networks.close_sandbox(far.id)
        await node.networks.remove(driver)
    for parent, kind, words in (
        ("eth7", NotFound, "parent interface eth7 is not on this machine"),
        ("eth0.5000", NotFound, "eth0.5000 is not on this machine"),
        ("eth0.5", Unavailable, r"cannot create VLAN eth0.5 \(module 8021q\): \S"),
    ):
        if parent != "eth0.5" or not has("vlan id 5"):
            with pytest.raises(kind, match=words):
                await create_network(
                    lab, "far", "10.78.0.0/24", driver="macvlan", options={"parent": parent}
                )
            continue
        await create_network(
            lab, "far", "10.78.0.0/24", driver="macvlan", options={"parent": parent}
        )
        assert "eth0.5@eth0" in sh("ip", "-n", node.netns, "link")
        await node.networks.remove("far")
        assert "eth0.5" not in sh("ip", "-n", node.netns, "link")
    assert node.networks.local.all() == []


async def test_configuration_networks_are_reported_to_managers_at_once(
    make_lab: MakeLab,
) -> None:
    """Services on such networks get no tasks on the node before the managers know this."""
    lab = await make_lab(1)
    networks = lab.nodes[0].networks
    # the first call returns at once, because of the networks that existed at the start
    await networks.moved(0)
    async with asyncio.timeout(DEADLINE_S):
        await networks.create(NetworkSpec(name="ranges", config_only=True), "c" * 64)
        await networks.moved(2 * DEADLINE_S)
        await networks.remove("ranges")
        await networks.moved(2 * DEADLINE_S)


async def test_a_fixed_address_leads_only_to_its_new_container(make_lab: MakeLab) -> None:
    """The old server stands for a closed connection that keeps its namespace, and still sends."""
    lab = await make_lab(1)
    networks = lab.nodes[0].networks
    await create_network(lab, "front", "172.20.0.0/24")
    fixed = attachment_to(networks, "front", address="172.20.0.9")
    client, old = await box(lab, "client", "front"), await box(lab, "old", fixed)
    left = f"/proc/{lab.servers[-1].process.pid}/ns/net"
    await networks.close_sandbox(old.id)
    await box(lab, "new", fixed)
    await ask(left, address_on(client, "front"), 80)
    assert await ask(client.netns, "172.20.0.9", 80) == {"new": 1}


async def test_the_gateway_of_an_open_bridge_keeps_its_containers_apart(make_lab: MakeLab) -> None:
    lab = await make_lab(1)
    options = {local_spec.GATEWAY_MODE: "nat-unprotected", local_spec.ICC: "false"}
    await create_network(lab, "open", "172.23.0.0/24", options=options)
    a, b = await box(lab, "a", "open"), await box(lab, "b", "open", ports=WEB)
    for one, other in ((a, b), (b, a)):
        route = ("ip", "route", "add", address_on(other, "open"), "via", "172.23.0.1")
        sh("nsenter", f"--net={one.netns}", *route)
    await reaches(a.netns, [f"{lab.nodes[0].address}:8080"], f"{address_on(b, 'open')}:80")


@pytest.mark.br_netfilter
@pytest.mark.parametrize("filtered", [0, 1])
async def test_containers_reach_published_ports_on_their_own_bridge(
    make_lab: MakeLab, filtered: int
) -> None:
    lab = await make_lab(1)
    (node,) = lab.nodes
    setting = f"net.bridge.bridge-nf-call-iptables={filtered}"
    sh("ip", "netns", "exec", node.netns, "sysctl", "-qw", setting)
    await create_network(lab, "front", "172.20.0.0/24")
    web, other = await box(lab, "web", "front", ports=WEB), await box(lab, "other", "front")
    for client in (other, web):
        assert await ask(client.netns, node.address, 8080) == {"web": 1}, client.id


async def test_another_network_leaves_the_containers_own_default_route(make_lab: MakeLab) -> None:
    lab = await make_lab(1)
    networks = lab.nodes[0].networks
    await create_network(lab, "front", "172.20.0.0/24")
    await create_network(lab, "back", "172.22.0.0/24", internal=True)
    made = await box(lab, "web", "front")
    route = "nsenter", f"--net={made.netns}", "ip", "route"
    sh(*route, "replace", "default", "via", "172.20.0.99")
    await networks.set_attachments(made.id, (*made.attachments, attachment_to(networks, "back")))
    assert "default via 172.20.0.99" in sh(*route)
