"""Tests networks on machines whose own firewall drops forwarded packets."""

import msgspec
import pytest

from common.protocol.endpoint_table import PublishedPort
from tests.kernel.network.conftest import MakeLab
from tests.kernel.network.rig import NETWORK, Node, Service, ask, seen_from, sh
from worker.network.model import SandboxSpec

pytestmark = pytest.mark.root

# Like ufw, drop incoming and forwarded packets that no rule allows. Overlays need port 4789.
UFW = """
*filter
:INPUT DROP [0:0]
:FORWARD DROP [0:0]
:OUTPUT ACCEPT [0:0]
-A INPUT -i lo -j ACCEPT
-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A INPUT -m conntrack --ctstate INVALID -j DROP
-A INPUT -p udp --dport 4789 -j ACCEPT
-A FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
COMMIT
"""

# Like on servers of some cloud providers, the last rule rejects all forwarded packets.
REJECTS = """
*filter
:INPUT ACCEPT [0:0]
:FORWARD ACCEPT [0:0]
:OUTPUT ACCEPT [0:0]
-A FORWARD -j REJECT --reject-with icmp-host-prohibited
COMMIT
"""


def inside(node: Node, *words: str) -> str:
    return sh("nsenter", f"--net=/run/netns/{node.netns}", *words)


def reload_firewall(node: Node, rules: str) -> None:
    """Replace all rules in the firewall's chains, like an admin's tool."""
    file = node.directory / "rules"
    file.write_text(rules)
    inside(node, "iptables-nft-restore", str(file))


@pytest.mark.parametrize("rules", [UFW, REJECTS])
async def test_networks_work_although_a_firewall_drops_forwarded_packets(
    make_lab: MakeLab, rules: str
) -> None:
    """The firewall can also be loaded again. At the end, it has no rules of Shoal left."""
    lab = await make_lab(2)
    lab.broken = True
    await lab.join()
    first, second = lab.nodes
    web = Service(lab, "web", "", (PublishedPort(protocol="tcp", published=8080, target=80),))
    await lab.put(NETWORK, web.entry)
    replica = await web.add(first, "10.0.1.10")
    box = await second.networks.open_sandbox(SandboxSpec(id="box"))
    client = f"{lab.prefix}-client"
    await lab.serve(msgspec.structs.replace(box, netns=client), "outside")
    for _ in range(2):
        for node in lab.nodes:
            reload_firewall(node, rules)
            found = await node.networks.repair_drift()
            assert {item.part for item in found} == {"firewall"}
            assert await node.networks.repair_drift() == []
        for node in lab.nodes:
            assert await ask(client, node.address, 8080) == {"web.10": 1}
            assert await seen_from(client, node.address, 8080) == {"10.77.0.100"}
            assert await ask(node.netns, "127.0.0.1", 8080) == {"web.10": 1}
        assert await ask(box.netns, "10.77.0.100", 80) == {"outside": 1}
    before = inside(first, "iptables-nft", "--list-rules").splitlines()
    assert sum("shoal" in line for line in before) == 2
    await web.drop(replica)
    await second.networks.close_sandbox("box")
    for node in lab.nodes:
        await node.networks.leave()
        await node.networks.close()
        left = inside(node, "iptables-nft", "--list-rules").splitlines()
        assert left == [line for line in before if "shoal" not in line]
        assert "shoal" not in inside(node, "nft", "list", "ruleset")


async def test_an_iptables_chain_with_nft_rules_gets_each_rule_once(make_lab: MakeLab) -> None:
    """iptables adds rules to such a chain, but cannot list it."""
    lab = await make_lab(1)
    lab.broken = True
    (node,) = lab.nodes
    reload_firewall(node, UFW)
    inside(node, "nft", "add rule ip filter FORWARD ct state vmap { established : accept }")
    assert {item.part for item in await node.networks.repair_drift()} == {"firewall"}
    assert await node.networks.repair_drift() == []
    assert inside(node, "nft", "list", "chain", "ip", "filter", "FORWARD").count("shoal0") == 2


@pytest.mark.parametrize(
    ("policy", "rule"),
    [("drop", ""), ("accept", 'counter log prefix "no" drop'), ("accept", "reject")],
)
async def test_a_firewall_chain_of_the_admin_stays_and_gives_a_warning(
    make_lab: MakeLab, policy: str, rule: str
) -> None:
    """The warning ends when the admin has added the rules that it shows."""
    lab = await make_lab(1)
    (node,) = lab.nodes
    hook = f"type filter hook forward priority 0; policy {policy}; {rule}"
    file = node.directory / "mine.nft"
    file.write_text(f"table inet mine {{\n chain passing {{\n {hook}\n }}\n}}\n")
    inside(node, "nft", "-f", str(file))
    before = inside(node, "nft", "list", "table", "inet", "mine")
    await node.networks.repair_drift()
    (warning,) = node.networks.warnings
    assert "inet mine passing) refuses forwarded packets" in warning
    assert inside(node, "nft", "list", "table", "inet", "mine") == before
    inside(node, "sh", "-ec", warning.partition("packets: ")[2])
    await node.networks.repair_drift()
    assert node.networks.warnings == ()


async def test_closing_the_daemon_switches_forwarding_off_again(make_lab: MakeLab) -> None:
    """Without containers, the daemon leaves neither forwarding nor a firewall behind."""
    lab = await make_lab(1)
    lab.broken = True
    (node,) = lab.nodes
    state = "sysctl -n net.ipv4.ip_forward; iptables -S FORWARD; nft list tables"
    assert inside(node, "sh", "-c", state).startswith("1\n-P FORWARD DROP\n")
    await node.networks.close()
    assert inside(node, "sh", "-c", "sysctl -n net.ipv4.ip_forward; nft list tables") == "0\n"


async def test_a_refusal_is_found_although_rules_were_appended(make_lab: MakeLab) -> None:
    lab = await make_lab(1)
    lab.broken = True
    (node,) = lab.nodes
    reload_firewall(node, REJECTS.replace("COMMIT", "-A FORWARD -i wg0 -j ACCEPT\nCOMMIT"))
    await node.networks.repair_drift()
    assert inside(node, "iptables-nft", "--list-rules").count("shoal0+") == 2
