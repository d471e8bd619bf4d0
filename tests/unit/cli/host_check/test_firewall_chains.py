"""Tests how rules of iptables are read. test_input_chains_kernel.py asks a kernel."""

import pytest

from cli.host_check import firewall_chains
from cli.host_check.facts import UsedPort

PORT = UsedPort(2377, "tcp", "")


def chain(*rules: str, file: str = "") -> firewall_chains.InputChain:
    lines = [
        "== iptables-legacy",
        "-P INPUT DROP",
        *rules,
        f"== {firewall_chains.IPTABLES_FILE}",
        file,
    ]
    [found] = firewall_chains.parse("\n".join(lines))
    return found


@pytest.mark.parametrize(
    ("rules", "is_closed"),
    [
        (["-A INPUT -m state --state RELATED,ESTABLISHED -j ACCEPT"], True),
        (["-A INPUT -p tcp -m multiport --dports 22,2000:2400 -j ACCEPT"], False),
        (['-A INPUT -p udp -m comment --comment "no \\" -j ACCEPT" -j ACCEPT'], True),
        (["-A INPUT -m set --match-set nodes src -j ACCEPT"], False),
        (["-A INPUT -i docker0 -j ACCEPT"], True),
        (["-A INPUT -i br-lan -p 6 -j ACCEPT"], False),
        (["-A INPUT -i wg0 -j ACCEPT"], False),
        (["-N ufw-before-input", "-A INPUT -j ufw-before-input"], True),  # ufw is switched off
        (["-N ufw-before-input", "-A INPUT -j ufw-before-input", "-A ufw-before-input -j DROP"],
         False),
    ],
)  # fmt: skip
def test_a_port_is_closed_only_if_no_rule_can_open_it(rules: list[str], is_closed: bool) -> None:
    assert chain(*rules).blocks_port(PORT, "192.0.2.1") is is_closed


def test_a_rule_for_one_node_does_not_admit_another() -> None:
    found = chain("-A INPUT -s 192.0.2.1/32 -p tcp -m tcp --dport 2377 -j ACCEPT")
    assert [found.blocks_port(PORT, one) for one in ("", "192.0.2.1", "192.0.2.2")] == [0, 0, 1]


@pytest.mark.parametrize(
    ("text", "is_changed"),
    [
        ("table inet a {\n  chain in {\n", True),
        ("table inet a {\n}\ntable inet b {\n  chain in {\n", False),
        ("# table inet a {\n  chain in {\n", False),
    ],
)
def test_only_a_file_that_has_the_chain_gets_a_rule(text: str, is_changed: bool) -> None:
    fields = '"family": "inet", "table": "a", "name": "in", "hook": "input", "type": "filter"'
    listed = f'== nft\n{{"nftables": [{{"chain": {{{fields}}}}}]}}\n== /etc/nftables.conf\n{text}'
    [found] = firewall_chains.parse(listed)
    assert (
        any("/etc/nftables.conf" in line for line in found.allow_commands(PORT, "NODE"))
        is is_changed
    )
