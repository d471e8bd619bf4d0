"""Compares what `shoal check` reads in generated input chains with what the kernel does."""

import ctypes
import random
import select
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from cli.host_check import firewall_chains
from cli.host_check.facts import UsedPort

pytestmark = pytest.mark.root

_CLONE_NEWNET = 0x40000000
PEER, OWN = "192.0.2.2", "192.0.2.1"
PORT = UsedPort(4789, "udp", "")
# Each condition for iptables, and for nftables.
CONDITIONS = (
    ("", "counter"),
    ("-p udp", "meta l4proto udp"),
    ("! -p udp", "ip protocol != udp"),
    ("-p tcp --dport 4789", "tcp dport 4789"),
    ("-p udp --dport 4000:5000", "udp dport { 53, 4000-5000 }"),
    ("-p udp ! --dport 4789", "udp dport != @ports"),
    ("-p udp --dport 4789", "udp dport @ports"),
    ("-p udp --sport 123", "udp sport 123"),
    ("-s 192.0.2.0/24", "ip saddr 192.0.2.0/24"),
    ("! -s 192.0.2.2", "ip saddr { 192.0.2.3, 10.0.0.0/8 }"),
    ("-s 10.0.0.0/8", "ip6 saddr ::1"),
    ("-m conntrack --ctstate NEW", "ct state new"),
    ("-m conntrack --ctstate RELATED,ESTABLISHED", "ct state related,established"),
)
VERDICTS = (("-j ACCEPT", "accept"), ("-j DROP", "drop"), ("-j RETURN", "return"))
JUMPS = (("-j more", "jump more"), ("-g more", "goto more"))


def commands(rng: random.Random, is_nft: bool) -> str:
    policy = rng.choice(("accept", "drop"))
    rules = [
        (chain, f"{rng.choice(CONDITIONS)[is_nft]} {rng.choice(verdicts)[is_nft]}")
        for chain, verdicts in (("INPUT", VERDICTS + JUMPS), ("more", VERDICTS))
        for _ in range(4)
    ]
    if not is_nft:
        lines = "".join(f"-A {chain} {rule}\n" for chain, rule in rules)
        head = f"*filter\n:INPUT {policy.upper()} [0:0]\n:more - [0:0]\n"
        return f"iptables-nft-restore <<.\n{head}{lines}COMMIT\n.\n"
    lines = "".join(f"add rule inet t {chain} {rule}\n" for chain, rule in rules)
    return f"""nft -f - <<.
        table inet t {{
            set ports {{ type inet_service; elements = {{ 53, 4789 }}; }}
            chain INPUT {{ type filter hook input priority 0; policy {policy}; }}
            chain more {{ }}
        }}
        {lines}\n.\n"""


def compare(is_nft: bool) -> set[bool]:
    """Run this in a thread of its own, which gets a new network namespace."""

    def sh(script: str) -> str:
        return subprocess.check_output(["sh", "-c", script, "sh", "yes"], text=True)

    def arrives(*, is_expected: bool) -> bool:
        with socket.socket(type=socket.SOCK_DGRAM) as server:
            server.bind((OWN, PORT.number))
            with socket.socket(type=socket.SOCK_DGRAM) as client:
                client.bind((PEER, 0))
                client.sendto(b"x", (OWN, PORT.number))
            return bool(select.select([server], [], [], 10 if is_expected else 0.02)[0])

    assert ctypes.CDLL(None).unshare(_CLONE_NEWNET) == 0
    sh("ip link set lo up && ip address add 192.0.2.1/24 dev lo")
    seen = set()
    for seed in range(25):
        script = commands(random.Random(seed), is_nft)
        sh(f"set -e; nft flush ruleset; {script}")
        chain = firewall_chains.parse(sh(firewall_chains.SCRIPT))[-1]
        seen.add(is_closed := chain.blocks_port(PORT, PEER))
        assert arrives(is_expected=not is_closed) != is_closed, script
        if is_closed:
            sh(chain.allow_commands(PORT, PEER)[0])
            assert arrives(is_expected=True), script
    return seen


@pytest.mark.parametrize("is_nft", [False, True])
def test_a_port_counts_as_closed_if_the_kernel_drops_its_packets(is_nft: bool) -> None:
    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(compare, is_nft).result() == {False, True}
