"""Damages the kernel's network state, and checks that Shoal notices and repairs this."""

import asyncio

import pytest

from common.protocol.endpoint_table import PublishedPort
from tests.kernel.network.conftest import MakeLab
from tests.kernel.network.rig import DEADLINE_S, NETWORK, Service, ask, mac_of, sh
from worker.network.controller import drift_auditor

pytestmark = pytest.mark.root

FAR = "10.0.1.11"
PORTS = tuple(PublishedPort(protocol="tcp", published=port, target=80) for port in (8080, 8081))


def breakages(bridge: str) -> list[tuple[str, str, str]]:
    """Return commands that damage a node's network.

    Each comes with its namespace, and with the part of Shoal that must find the difference.
    """
    mac, vip, route = mac_of(FAR), "10.0.1.2", "10.192.12.0/22 via 10.192.12.1"
    by = f"dev {bridge}-ing onlink proto static"
    return [
        ("overlay", f"bridge fdb del {mac} dev vxlan0 self", "overlay"),
        ("overlay", f"bridge fdb del {mac} dev vxlan0 master", "overlay"),
        ("overlay", f"bridge fdb replace {mac} dev vxlan0 self dst 10.77.0.9", "overlay"),
        ("overlay", "bridge fdb add 02:42:0a:00:01:63 dev vxlan0 self dst 10.77.0.2", "overlay"),
        ("overlay", f"ip neigh del {FAR} dev vxlan0", "overlay"),
        (
            "overlay",
            "ip neigh add 10.0.1.99 lladdr 02:42:0a:00:01:63 dev vxlan0 nud permanent",
            "overlay",
        ),
        ("overlay", f"bridge fdb del {mac_of('10.0.1.10')} dev NEAR master", "overlay"),
        ("sandbox", f"nft delete element ip shoal vips {{ {vip} }}", "sandbox"),
        ("sandbox", "nft add element ip shoal dead { 10.0.1.77 }", "sandbox"),
        ("sandbox", "nft flush map ip shoal by", "sandbox"),
        ("sandbox", "nft flush map ip shoal be", "sandbox"),
        ("sandbox", "nft flush chain ip shoal out", "sandbox"),
        ("sandbox", "nft flush ruleset", "sandbox"),
        (
            "sandbox",
            f"ip neigh replace {FAR} lladdr 02:00:00:00:00:01 dev eth0 nud stale",
            "sandbox",
        ),
        ("machine", f"nft flush map ip {bridge} vips", "ports"),
        ("machine", f"nft flush map ip {bridge} nodes", "ports"),
        ("machine", f"nft flush set ip {bridge} vnis", "ports"),
        ("sandbox", "nft flush table netdev shoal-link", "sandbox"),
        ("sandbox", "nft delete table ip shoal-forward", "sandbox"),
        ("machine", f"nft flush table netdev {bridge}", "mesh"),
        ("machine", f"nft delete table netdev {bridge}", "mesh"),
        ("machine", "nft flush ruleset", "mesh ports"),
        ("machine", f"bridge fdb del 02:ee:00:00:00:02 dev {bridge}-ing self", "mesh"),
        ("machine", f"ip neigh del 10.192.8.1 dev {bridge}-ing", "mesh"),
        ("machine", "ip rule del pref 100", "mesh"),
        ("machine", "ip route del 10.192.8.0/22", "mesh"),
        ("machine", f"ip route add {route} {by}", "mesh"),
        ("machine", "ip route del default table 20000", "mesh"),
        ("machine", f"ip route replace default via 10.192.12.1 {by} table 20000", "mesh"),
        ("machine", f"ip route add default via 10.192.12.1 {by} table 20007", "mesh"),
        ("machine", f"ip rule add pref 100 iif {bridge} fwmark 0x10007 lookup 20007", "mesh"),
        ("machine", f"sysctl -q net.ipv4.conf.{bridge}-ing.rp_filter=1", "settings"),
        ("machine", f"sysctl -q net.ipv4.conf.{bridge}.route_localnet=0", "settings"),
        ("machine", "sysctl -q net.ipv4.ip_forward=0", "settings"),
        ("machine", f"ip link set {bridge} down", "links"),
        ("machine", f"ip addr flush dev {bridge}", "links"),
        ("machine", f"ip link set {bridge}-ing down", "links mesh"),
        ("machine", f"ip link set {bridge}-lan down", "links"),
        ("machine", f"ip link del {bridge}-ing", "links mesh"),
    ]


async def test_the_audit_finds_counts_and_repairs_each_difference(make_lab: MakeLab) -> None:
    lab = await make_lab(2)
    lab.broken = True
    await lab.join()
    web = Service(lab, "web", "10.0.1.2", PORTS)
    await lab.put(NETWORK, web.entry)
    for number, node in enumerate(lab.nodes, 10):
        await web.add(node, f"10.0.1.{number}")
    node, box = lab.nodes[0], web.replicas[0].sandbox
    await ask(box.netns, FAR, 80)
    overlay = f"{node.config.run_dir}/netns/overlay-{NETWORK.id}"
    places = {"overlay": overlay, "sandbox": box.netns, "machine": f"/run/netns/{node.netns}"}
    bridge = node.networks.inspect("bridge")["Options"]["com.docker.network.bridge.name"]
    assert await node.networks.repair_drift() == []
    for count, (place, command, kinds) in enumerate(breakages(bridge), 1):
        words = command.replace("NEAR", _near(overlay)).split(" ")
        sh("nsenter", f"--net={places[place]}", *words)
        found = await node.networks.repair_drift()
        assert {item.part for item in found} == set(kinds.split()), (command, found)
        assert await node.networks.repair_drift() == [], command
        assert node.networks.counts.repairs == count
    parts = {"overlay", "sandbox", "ports", "mesh", "links", "settings"}
    assert node.networks.counts.differences.keys() == parts
    assert (await ask(box.netns, "10.0.1.2", 80, 40)).keys() == {"web.10", "web.11"}
    client = f"{lab.prefix}-client"
    assert (await ask(client, node.address, 8080, 40)).keys() == {"web.10", "web.11"}


def _near(overlay: str) -> str:
    """Return the name of the link that connects the only sandbox to the overlay."""
    lines = sh("nsenter", f"--net={overlay}", "ip", "-br", "link", "show", "type", "veth")
    return lines.split("@")[0].split()[0]


REMOVALS = (
    "nft flush ruleset",
    "ip rule del pref 100",
    "ip route del default table 20000",
    "ip link set shoal0-ing down",
    "ip address flush dev shoal0",
    "bridge fdb del 02:ee:00:00:00:02 dev shoal0-ing self",
    "sysctl -q net.ipv4.conf.shoal0-ing.rp_filter=1",
    "sysctl -q net.ipv4.ip_forward=0",
)


async def test_network_state_that_others_remove_is_repaired_at_once(
    make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A notification of the kernel starts the repair.

    Otherwise, the next regular comparison would find the difference much later.
    """
    lab = await make_lab(2)
    monkeypatch.setattr(drift_auditor, "_SETTLE_S", 0.0)
    monkeypatch.setattr(drift_auditor, "_WATCH_S", 3600.0)
    monkeypatch.setattr(drift_auditor, "_NOTIFIED_SHARE", 0.0)
    lab.broken = True
    await lab.join()
    web = Service(lab, "web", "10.0.1.2", PORTS)
    await lab.put(NETWORK, web.entry)
    await web.add(lab.nodes[0], "10.0.1.10")
    for node in lab.nodes:
        await lab.restart(node)
    task, other = lab.nodes
    for count, command in enumerate(REMOVALS, 1):
        sh("nsenter", f"--net=/run/netns/{task.netns}", *command.split())
        async with asyncio.timeout(DEADLINE_S):
            while task.networks.counts.repairs < count:
                await asyncio.gather(*task.networks._operations.running._tasks)
                await asyncio.sleep(0)
        assert await ask(f"{lab.prefix}-client", other.address, 8080, 5) == {"web.10": 5}, command


async def test_the_audit_also_repairs_wrong_data_in_memory(make_lab: MakeLab) -> None:
    """The test changes an index, a load balancing group and a published port in memory."""
    lab = await make_lab(1)
    lab.broken = True
    await lab.join()
    web = Service(lab, "web", "10.0.1.2", PORTS)
    await lab.put(NETWORK, web.entry)
    await web.add(lab.nodes[0], "10.0.1.10")
    networks = lab.nodes[0].networks
    machine = networks._machine
    machine._nat.publish_ports((), {("tcp", 9999): {("10.192.4.9", 80)}})
    assert {item.part for item in await networks.repair_drift()} == {"ports"}
    machine.vips._groups[NETWORK.id].members.clear()
    endpoints = machine.records["box-web.10"].legs
    machine._namespaces["box-web.10"].load_rules(machine.vips._groups[NETWORK.id], endpoints)
    assert {item.part for item in await networks.repair_drift()} == {"sandbox"}
    for name in ("vips", "reach"):
        part = getattr(machine.vips.sockets._maps, name)
        part.delete(part.items())
        assert {item.part for item in await networks.repair_drift()} == {"sockets"}
    networks._table._names.clear()
    assert {item.part for item in await networks.repair_drift()} == {"names"}
    assert await networks.repair_drift() == []
