"""Tests which chains of the machine's own firewall block containers, and the rules for them."""

import errno
import json
from pathlib import Path
from subprocess import CompletedProcess
from typing import cast

import pytest

from common import subprocesses
from worker.failure_warnings import WARN_AFTER_S
from worker.network.ingress import firewalld, host_firewall
from worker.network.ingress.host_firewall import AcceptRule, BlockingChain, HostFirewall
from worker.network.netlink import nft
from worker.network.netlink.connection import NetlinkSocket
from worker.network.netlink.nft import BaseChain

INET, IP, IP6, BRIDGE = 1, 2, 10, 7


def chain(
    family: int = IP, table: str = "t", hook: int = nft.FORWARD, policy: int = nft.DROP
) -> BaseChain:
    return BaseChain(family, table, "c", hook, policy)


def test_only_chains_that_drop_forwarded_packets_block_containers() -> None:
    chains = [
        chain(table="ends in reject", policy=nft.ACCEPT),
        chain(INET, "firewalld"),  # this firewall accepts Shoal's links when it is asked to
        chain(),
        chain(INET, "mine"),
        chain(policy=nft.ACCEPT),
        chain(hook=nft.INPUT),
        chain(IP6),
        chain(BRIDGE),
    ]
    assert host_firewall.blocking_chains(chains, lambda item: item.table == "ends in reject") == [
        BlockingChain("ip", "ends in reject", "c"),
        BlockingChain("ip", "t", "c"),
        BlockingChain("inet", "mine", "c"),
    ]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("-P FORWARD DROP\n-A FORWARD -i eth0 -j ACCEPT", True),
        ("-P FORWARD ACCEPT\n-A FORWARD -j REJECT --reject-with icmp-host-prohibited", True),
        ('-P FORWARD ACCEPT\n-A FORWARD -m comment --comment "the rest" -j DROP', True),
        ("-P FORWARD ACCEPT\n-A FORWARD -i eth0 -j REJECT", False),
        ("-P FORWARD ACCEPT\n-A FORWARD -j REJECTED", False),
        ("-P FORWARD ACCEPT", False),
        ("", False),
    ],
)
def test_iptables_chains_that_refuse_unmatched_packets_are_found(text: str, expected: bool) -> None:
    assert host_firewall.has_drop_policy(text) is expected


def test_interfaces_without_a_firewalld_zone_are_found() -> None:
    answer = '{"type": "a{sa{sas}}", "data": [{"trusted": {"interfaces": ["sh+", "br-1"]}}]}'
    zones = firewalld.parse_active_zones(answer)
    assert zones == {"sh+": "trusted", "br-1": "trusted"}
    assert firewalld.links_without_zone(["shoal0+", "br-1", "br-12"], zones) == {"br-12"}
    assert firewalld.links_without_zone(["shoal0+", "br-1"], {}) == {"shoal0+", "br-1"}


def test_firewalld_policies_that_open_the_trusted_zone_are_found() -> None:
    to = '{"data": [{"x": {"ingress_zones": ["ANY"], "egress_zones": ["%s"]}}]}'
    assert firewalld.has_inbound_policy(to % "trusted")
    assert not firewalld.has_inbound_policy(to % "HOST")
    assert not firewalld.has_inbound_policy('{"data": [{}]}')


def test_the_warning_about_an_nftables_chain_has_the_missing_commands() -> None:
    chain = BlockingChain("inet", "filter", "forward")
    assert not chain.is_iptables
    assert BlockingChain("ip", "filter", "FORWARD").is_iptables
    warning = chain.warning("", {"br-1": False, "lan": False})
    commands = warning.partition("packets: ")[2].split("; ")
    assert commands[0] == """nft insert rule inet filter forward 'iifname "shoal*" accept'"""
    rules = "".join(command.split("'")[1] + "\n" for command in commands)
    assert chain.warning(rules, {"br-1": False, "lan": False}) == ""
    assert chain.warning(rules, {"br-2": True}).endswith("""forward 'oifname "br-2" accept'""")


def test_containers_receive_only_replies_and_published_port_traffic() -> None:
    words = AcceptRule("-o", "shoal0+").iptables_args("shoal0")
    assert words[words.index("--ctstate") + 1] == "DNAT,RELATED,ESTABLISHED"


def test_all_packets_to_an_unprotected_bridge_are_accepted() -> None:
    rules = host_firewall.needed_accept_rules("shoal0", {"br-2": True})
    listed = "".join(f"-A FORWARD {' '.join(rule.iptables_args('shoal0'))}\n" for rule in rules)
    assert {rule for rule, _ in host_firewall.parse_own_rules(listed, "shoal0")} == rules
    assert "--ctstate" not in AcceptRule("-o", "br-2", is_open=True).iptables_args("shoal0")


def test_shoals_iptables_rules_are_recognized_by_their_comment() -> None:
    text = """-P FORWARD DROP
-A FORWARD -o shoal0+ -m conntrack --ctstate RELATED,ESTABLISHED,DNAT -m comment --comment shoal0 -j ACCEPT
-A FORWARD -i br-1 -m comment --comment shoal0 -j ACCEPT
-A FORWARD -i shoal1+ -m comment --comment shoal1 -j ACCEPT
-A FORWARD -i eth0 -j DROP
"""  # noqa: E501
    found = dict(host_firewall.parse_own_rules(text, "shoal0"))
    assert found.keys() == {AcceptRule("-o", "shoal0+"), AcceptRule("-i", "br-1")}
    assert (
        " ".join(found[AcceptRule("-i", "br-1")]) == "-i br-1 -m comment --comment shoal0 -j ACCEPT"
    )
    assert host_firewall.needed_accept_rules("shoal0", {"br-2": False}) - found.keys() == {
        AcceptRule("-i", "shoal0+"),
        AcceptRule("-i", "br-2"),
        AcceptRule("-o", "br-2"),
    }


class FakeIptables:
    """An iptables chain that drops what no rule accepts.

    `broken`: a command that fails with the exit code `code`.
    """

    def __init__(self) -> None:
        self.rules: list[str] = []
        self.broken = ""
        self.code = 1

    def __call__(self, tool: str, command: str, chain: str, *words: str) -> CompletedProcess[str]:
        rule, text = " ".join(words), ""
        failed = command == self.broken
        if command == "--list-rules" and not failed:
            text = "".join(f"-A {chain} {rule}\n" for rule in self.rules)
        elif command == "--insert" and not failed:
            self.rules.insert(0, rule)
        elif command in ("--check", "--delete"):
            failed = failed or rule not in self.rules
            if command == "--delete" and not failed:
                self.rules.remove(rule)
        return CompletedProcess((), self.code if failed else 0, text)


@pytest.fixture
def iptables(monkeypatch: pytest.MonkeyPatch) -> FakeIptables:
    fake = FakeIptables()
    forward = BaseChain(IP, "filter", "FORWARD", nft.FORWARD, nft.DROP)
    monkeypatch.setattr(nft, "base_chains", lambda _: [forward])
    monkeypatch.setattr(host_firewall, "_LEGACY_TABLES", Path("/nonexistent"))
    monkeypatch.setattr(host_firewall, "_done", fake)
    return fake


def test_no_rules_are_added_while_iptables_cannot_list_them(iptables: FakeIptables) -> None:
    firewall = HostFirewall(cast(NetlinkSocket, None), "shoal0", lambda: {"br-1": False})
    firewall.sync_rules()
    before = list(iptables.rules)
    assert len(before) == 4
    iptables.broken = "--list-rules"
    assert firewall.missing_rules() == set()
    firewall.sync_rules()
    assert iptables.rules == before
    iptables.rules.pop()
    assert len(firewall.missing_rules()) == 1


def test_rules_are_recognized_beside_a_comment_that_is_not_utf8(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tool, names = tmp_path / "iptables-legacy", tmp_path / "ip_tables_names"
    rules = "-P FORWARD DROP\\n-A FORWARD -m comment --comment caf\\351 -j ACCEPT\\n"
    tool.write_text(f"#!/bin/sh\nprintf -- '{rules}'\n")
    tool.chmod(0o755)
    names.write_text("filter\n")
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setattr(nft, "base_chains", lambda _: [])
    monkeypatch.setattr(host_firewall, "_LEGACY_TABLES", tmp_path)
    firewall = HostFirewall(cast(NetlinkSocket, None), "shoal0", dict)
    assert len(firewall.missing_rules()) == 2


def test_a_missing_iptables_program_is_logged_only_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Red Hat's distributions have no iptables-legacy, but other programs can fill its tables."""
    (tmp_path / "ip_tables_names").write_text("filter\n")
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(nft, "base_chains", lambda _: [])
    monkeypatch.setattr(host_firewall, "_LEGACY_TABLES", tmp_path)
    host_firewall._warn.cache_clear()
    firewall = HostFirewall(cast(NetlinkSocket, None), "shoal0", dict)
    assert firewall.missing_rules() == firewall.missing_rules() == set()
    assert caplog.text.count("cannot run iptables-legacy") == 1


def test_rules_that_were_added_twice_are_all_removed(iptables: FakeIptables) -> None:
    firewall = HostFirewall(cast(NetlinkSocket, None), "shoal0", dict)
    firewall.sync_rules()
    iptables.rules += [*iptables.rules, "-i eth0 -j ACCEPT"]
    firewall.remove_rules()
    assert iptables.rules == ["-i eth0 -j ACCEPT"]


@pytest.mark.parametrize(("code", "count"), [(4, 2), (1, 0)])
def test_rules_are_added_later_if_iptables_is_locked(
    iptables: FakeIptables, code: int, count: int
) -> None:
    """Other failures last: then a warning says what to do, and no further attempt is made."""
    firewall = HostFirewall(cast(NetlinkSocket, None), "shoal0", dict)
    iptables.broken, iptables.code = "--insert", code
    firewall.sync_rules()
    iptables.broken = ""
    firewall.sync_rules()
    assert len(iptables.rules) == count


@pytest.mark.parametrize("is_admitted", [False, True])
def test_a_daemon_without_descriptors_adds_each_rule_once_afterwards(
    monkeypatch: pytest.MonkeyPatch, is_admitted: bool
) -> None:
    iptables, errors = FakeIptables(), []

    def run_text(argv: list[str], timeout_s: float) -> CompletedProcess[str]:
        if errors:
            raise errors[0]
        return iptables(argv[0], *argv[3:])

    forward = BaseChain(IP, "filter", "FORWARD", nft.FORWARD, nft.DROP)
    monkeypatch.setattr(nft, "base_chains", lambda _: [forward])
    monkeypatch.setattr(host_firewall, "_LEGACY_TABLES", Path("/nonexistent"))
    monkeypatch.setattr(subprocesses, "run_text", run_text)
    firewall = HostFirewall(cast(NetlinkSocket, None), "shoal0", dict)
    if is_admitted:
        firewall.sync_rules()
    errors.append(OSError(errno.EMFILE, "Too many open files"))
    assert firewall.missing_rules() == set()
    firewall.sync_rules()
    errors.clear()
    assert len(firewall.missing_rules()) == (0 if is_admitted else 2)
    firewall.sync_rules()
    assert (len(iptables.rules), firewall.warnings) == (2, ())


def test_the_admins_rules_for_shoals_interface_stay(iptables: FakeIptables) -> None:
    own = ["-i shoal0 -p tcp -m tcp --dport 25 -j REJECT", "-i eth0 -o shoal0 -j DROP"]
    iptables.rules += own
    firewall = HostFirewall(cast(NetlinkSocket, None), "shoal0", dict)
    firewall.sync_rules()
    firewall.remove_rules()
    assert iptables.rules == own


def test_a_rule_that_refuses_all_packets_need_not_be_the_last() -> None:
    assert host_firewall.has_drop_policy("-A FORWARD -j REJECT\n-A FORWARD -i wg0 -j ACCEPT")


def test_firewalld_is_asked_again_and_its_warnings_follow(monkeypatch: pytest.MonkeyPatch) -> None:
    failing, trusted = {"addInterface"}, []

    def ask(part: str, method: str, *arguments: str) -> str | None:
        if method in failing:
            return None
        trusted.extend(arguments[2:])
        return json.dumps({"data": [{"trusted": {"interfaces": trusted}}]})

    now = 0.0
    monkeypatch.setattr(firewalld, "monotonic", lambda: now)
    wall = firewalld.Firewalld(cast(NetlinkSocket, None), "shoal0", dict)
    monkeypatch.setattr(wall, "_runs", lambda: True)
    monkeypatch.setattr(wall, "_ask", ask)
    wall.sync_trusted_zone()
    assert (wall.missing_rules(), len(wall.warnings)) == (set(), 1)
    failing.clear()
    assert (wall.missing_rules(), wall.warnings, trusted) == (set(), (), ["shoal0+"])
    failing.add("getActiveZones")
    assert (wall.missing_rules(), wall.warnings) == (set(), ())
    now += WARN_AFTER_S
    assert (wall.missing_rules(), len(wall.warnings)) == (set(), 1)
    monkeypatch.setattr(wall, "_runs", lambda: False)
    assert (wall.missing_rules(), wall.warnings) == (set(), ())


@pytest.mark.parametrize(("is_legacy", "code"), [(False, 4), (True, 4), (True, 1)])
def test_a_warning_is_shown_while_rules_that_iptables_refused_are_missing(
    iptables: FakeIptables, monkeypatch: pytest.MonkeyPatch, is_legacy: bool, code: int
) -> None:
    monkeypatch.setattr(host_firewall, "_rules", lambda _: "")
    if is_legacy:
        monkeypatch.setattr(nft, "base_chains", lambda _: [])
        monkeypatch.setattr(HostFirewall, "_legacy_drops", lambda _: True)
    firewall = HostFirewall(cast(NetlinkSocket, None), "shoal0", dict)
    iptables.broken, iptables.code = "--insert", code
    firewall.sync_rules()
    (warning,) = firewall.warnings
    assert ("iptables-legacy --insert FORWARD -i" if is_legacy else "nft insert rule") in warning
    iptables.rules += [
        " ".join(one.iptables_args("shoal0"))
        for one in host_firewall.needed_accept_rules("shoal0", {})
    ]
    assert firewall.missing_rules() == set()
    assert firewall.warnings == ()
