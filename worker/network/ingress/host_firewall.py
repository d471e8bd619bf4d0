"""Makes the machine's iptables firewall accept packets that are forwarded for containers.

ufw and Docker set the machine's firewall so that it drops forwarded packets that no rule accepts.
Then containers reach no other networks, and nobody reaches their ports, even if Shoal's own tables
accept the packets.

If the firewall uses iptables, Shoal runs the machine's own iptables program to add two rules for
each bridge. Shoal restores these rules if they disappear, and removes them when they are not needed
any more. Shoal does not change chains that were written for nftables. Instead, the node shows a
warning with the rules to add. Overlays are not affected, because their packets are not forwarded.

Containers need IP forwarding. When Shoal switches on forwarding, it also sets the policy of
iptables' FORWARD chain to DROP if possible, as Docker does. Otherwise, this machine would forward
packets of other machines to all of its networks.
"""

import logging
import os
import re
import shutil
import subprocess
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache, partial
from pathlib import Path
from typing import NamedTuple

from common import subprocesses
from common.host import firewall_forwarding
from worker.network import netns
from worker.network.drift import KernelFact
from worker.network.host_sysctls import FORWARDING
from worker.network.ingress import firewalld
from worker.network.netlink import nft
from worker.network.netlink.connection import PASSING, NetlinkSocket

_DEADLINE_S = 10
_LOCKED = 4  # exit code of iptables if its lock stayed busy, but also if a kernel module is missing
_NOT_NOW = os.EX_TEMPFAIL  # stands for an exit code if, for example, the daemon lacks descriptors
# /proc/net would show the namespace of the process, not of this thread
_LEGACY_TABLES = Path("/proc/thread-self/net")
# Matches a rule that refuses all packets, without any condition. Options may follow its target.
_REFUSAL = re.compile(r'-A FORWARD (-m comment --comment ("[^"]*"|\S+) )?-j (REJECT|DROP)\b')
# Address families of chains to check for IPv4 (False) and IPv6 (True): the kernel's number -> name.
_FAMILIES = {False: {1: "inet", 2: "ip"}, True: {10: "ip6"}}

log = logging.getLogger(__name__)


class BlockingChain(NamedTuple):
    """A firewall chain that drops forwarded packets unless a rule accepts them."""

    family: str
    table: str
    chain: str

    @property
    def is_iptables(self) -> bool:
        return self.family != "inet" and self[1:] == ("filter", "FORWARD")

    def warning(self, rules: str, bridges: Mapping[str, bool]) -> str:
        """Return a warning, with the commands that make the chain accept containers' packets.

        Return "" if the chain has all rules that these commands add. `rules`: the chain as `nft`
        lists it. `bridges`: the bridges of users' networks, and whether each is open to other
        machines.
        """
        place = " ".join(self)
        return _warning(place, firewall_forwarding.nft_commands(place, rules, bridges))


def _warning(place: str, commands: Sequence[str]) -> str:
    if not commands:
        return ""
    return (
        f"the firewall of this machine ({place}) refuses forwarded packets, so containers may "
        "not reach other networks, and published ports may not answer; allow these packets: "
        f"{'; '.join(commands)}"
    )


def blocking_chains(
    chains: Sequence[nft.BaseChain],
    refuses_the_rest: Callable[[nft.BaseChain], bool],
    *,
    ipv6: bool = False,
) -> list[BlockingChain]:
    """Return those `chains` that drop forwarded packets unless a rule accepts them.

    Their policy is to drop packets, or `refuses_the_rest` says that one of their rules does so.
    Without `ipv6`, chains for IPv6 alone are left out; with it, all others. Chains of firewalld are
    always left out; see `firewalld.py`.
    """
    families = _FAMILIES[ipv6]
    return [
        BlockingChain(families[item.family], item.table, item.name)
        for item in chains
        if item.family in families
        and item.hook == nft.FORWARD
        and not item.table.startswith(firewalld.TABLE)
        and (item.policy == nft.DROP or refuses_the_rest(item))
    ]


class AcceptRule(NamedTuple):
    """An iptables rule of Shoal that accepts packets from a network interface, or to it."""

    direction: str  # -i (packets from the interface) or -o (packets to it)
    link: str  # name of the interface; "shoal0+": all interfaces that begin with "shoal0"
    # whether other machines can reach all ports of the containers behind the interface
    is_open: bool = False

    def iptables_args(self, comment: str) -> list[str]:
        """Return the rule as arguments for iptables.

        If the interface is not open, the rule for packets to it accepts only replies, and packets
        to published ports.
        """
        narrow = self.direction == "-o" and not self.is_open
        match = ["-m", "conntrack", "--ctstate", "DNAT,RELATED,ESTABLISHED"] if narrow else []
        said = ["-m", "comment", "--comment", comment]
        return [self.direction, self.link, *match, *said, "-j", "ACCEPT"]


def needed_accept_rules(own: str, links: Mapping[str, bool]) -> set[AcceptRule]:
    """Return the firewall rules for this daemon's interfaces and for the bridges of users.

    `own`: beginning of the names of this daemon's interfaces, such as shoal0. `links`: the bridges
    of users, and whether each is open to other machines.
    """
    both = {f"{own}+": False, **links}
    return {AcceptRule("-i", link) for link in both} | {
        AcceptRule("-o", *item) for item in both.items()
    }


def parse_own_rules(text: str, comment: str) -> list[tuple[AcceptRule, list[str]]]:
    """Return Shoal's rules in the output of iptables, with their arguments.

    They are recognized by their `comment`. A rule that was added twice occurs twice.
    """
    found = []
    for line in text.splitlines():
        words = line.split()
        # The comment is also the name of an interface, which the admin's rules may mention.
        is_own = words[-4:] == ["--comment", comment, "-j", "ACCEPT"]
        if is_own and words[:2] == ["-A", "FORWARD"] and words[2] in ("-i", "-o"):
            is_open = words[2] == "-o" and "--ctstate" not in words
            found.append((AcceptRule(words[2], words[3], is_open), words[2:]))
    return found


def has_drop_policy(text: str) -> bool:
    """Whether the chain in the output of iptables drops packets that no rule accepts."""
    lines = text.splitlines()
    return "-P FORWARD DROP" in lines or any(map(_REFUSAL.match, lines))


class HostFirewall:
    """Adds, checks and removes Shoal's rules in the machine's iptables chains.

    Use it only on the thread of `NetnsThread`. That thread is in the machine's network
    namespace, and so are the programs that it starts.
    """

    def __init__(
        self,
        channel: NetlinkSocket,
        own: str,
        links: Callable[[], Mapping[str, bool]],
        *,
        ipv6: bool = False,
    ) -> None:
        """Create the object for IPv4 or, with `ipv6`, for IPv6. `sync_rules` adds the rules.

        `own`: beginning of the names of this daemon's interfaces, such as shoal0, and also the
        comment of Shoal's rules. `links` returns further interfaces that need rules, and whether
        each is open to other machines. For IPv6, no rules are added until there is such an
        interface.
        """
        self._channel = channel
        self._own = own
        self._links = links
        self._ipv6 = ipv6
        self._needed = not ipv6  # whether there are, or were, links that need firewall rules
        self._nft, self._legacy = (f"ip{'6' * ipv6}tables-{kind}" for kind in ("nft", "legacy"))
        self._failed: set[str] = set()  # iptables programs that have failed to add a rule
        self._refusing: set[str] = set()  # those of them that are not tried again
        self.warnings: tuple[str, ...] = ()

    def set_drop_policy(self) -> None:
        """Make the machine drop forwarded packets that no rule accepts.

        Call `sync_rules` afterwards.

        If iptables refuses, or if its rules would also apply to packets on bridges, only log a
        warning.
        """
        kind = "6" * self._ipv6
        if netns.read_sysctl(f"net/bridge/bridge-nf-call-ip{kind}tables") == "1":
            log.warning(
                "this machine now forwards IP packets between all of its networks, because its "
                "firewall would also drop packets on the bridges of virtual machines "
                "(net.bridge.bridge-nf-call-ip%stables)",
                kind,
            )
        elif not _run(f"ip{kind}tables", "--policy", "FORWARD", "DROP"):
            log.warning(
                "this machine now forwards IP packets between all of its networks, because "
                "ip%stables could not prevent that; check that it is installed",
                kind,
            )

    def disable_forwarding(self) -> None:
        """Undo `set_drop_policy`, and switch off forwarding, if nothing on this machine needs it.

        This is so if the firewall drops all forwarded packets without exception. Call
        `remove_rules` first.
        """
        for tool in self._with_table():
            if _policies(tool) != {"INPUT": "ACCEPT", "FORWARD": "DROP", "OUTPUT": "ACCEPT"}:
                continue
            netns.try_write_sysctl(FORWARDING[6 if self._ipv6 else 4], "0")
            _run(tool, "--policy", "FORWARD", "ACCEPT")
            if tool == self._nft:
                nft.delete_table_if_exists(
                    self._channel, nft.Ip6TableName("filter") if self._ipv6 else "filter"
                )

    def sync_rules(self) -> None:
        """Add Shoal's missing firewall rules, and remove those that are not needed.

        Set `warnings` for chains that Shoal cannot change.
        """
        wanted = self._wanted()
        for tool in self._check_chains():
            have = self._have(tool, wanted)
            for rule in sorted(wanted - {rule for rule, _ in have}):
                done = _done(tool, "--insert", "FORWARD", *rule.iptables_args(self._own))
                if done.returncode:
                    self._failed.add(tool)
                if done.returncode not in (0, _LOCKED, _NOT_NOW):  # else it is tried again later
                    self._refusing.add(tool)
            for rule, words in have:
                if rule not in wanted:
                    _run(tool, "--delete", "FORWARD", *words)
        if self._failed:
            self._check_chains()

    def _wanted(self) -> set[AcceptRule]:
        links = self._links()
        return needed_accept_rules(self._own, links) if links or not self._ipv6 else set()

    def missing_rules(self) -> set[KernelFact]:
        """Return the firewall rules that are needed but do not exist. Also update `warnings`."""
        return {(tool, *rule) for tool in self._check_chains() for rule in self._absent(tool)}

    def _absent(self, tool: str) -> list[AcceptRule]:
        wanted = self._wanted()
        return sorted(wanted - {rule for rule, _ in self._have(tool, wanted)})

    def remove_rules(self) -> None:
        """Remove Shoal's firewall rules, including those of an earlier daemon."""
        for tool in self._with_table():
            for _, words in self._have(tool, self._wanted()):
                _run(tool, "--delete", "FORWARD", *words)

    def _with_table(self) -> list[str]:
        """Return the iptables programs that have a chain for forwarded packets on this machine."""
        chains = {(item.family, item.table, item.name) for item in nft.base_chains(self._channel)}
        family = 10 if self._ipv6 else 2
        tools = [self._nft] if (family, "filter", "FORWARD") in chains else []
        return tools + ([self._legacy] if self._legacy_filters() else [])

    def _have(self, tool: str, wanted: set[AcceptRule]) -> list[tuple[AcceptRule, list[str]]]:
        """Return Shoal's rules in the chain of an iptables program, with their arguments.

        If iptables cannot list the chain, because `nft` has added rules to it, only rules in
        `wanted` are found. Rules that cannot be checked now count as found, or they would be added
        twice.
        """
        done = _done(tool, "--list-rules", "FORWARD")
        if done.returncode == 0:
            return parse_own_rules(done.stdout, self._own)
        asked = [(rule, rule.iptables_args(self._own)) for rule in wanted]
        return [
            (rule, words)
            for rule, words in asked
            if _done(tool, "--check", "FORWARD", *words).returncode in (0, _NOT_NOW)
        ]

    def _check_chains(self) -> list[str]:
        """Return the iptables programs whose chain needs Shoal's rules.

        Set `warnings` for other chains.
        """
        self._needed = self._needed or bool(self._links())
        if not self._needed:
            return []
        chains = nft.base_chains(self._channel)
        found = blocking_chains(
            chains, partial(nft.has_catch_all_drop, self._channel), ipv6=self._ipv6
        )
        tools = [self._nft] if any(chain.is_iptables for chain in found) else []
        tools += [self._legacy] if self._legacy_drops() else []
        absent = {tool: self._absent(tool) for tool in tools if tool in self._failed}
        left = [one for one in found if not one.is_iptables or absent.get(self._nft)]
        warnings = [chain.warning(_rules(chain), self._links()) for chain in left]
        commands = [
            " ".join([self._legacy, "--insert", "FORWARD", *rule.iptables_args(self._own)])
            for rule in absent.get(self._legacy, ())
        ]
        warnings.append(_warning(self._legacy, commands))
        self.warnings = tuple(filter(None, warnings))
        return [tool for tool in tools if tool not in self._refusing]

    def _legacy_filters(self) -> bool:
        """Whether the kernel uses its old (legacy) iptables tables in this namespace."""
        names = _LEGACY_TABLES / f"ip{'6' * self._ipv6}_tables_names"
        try:
            return "filter" in names.read_text().split()
        except OSError:
            return False

    def _legacy_drops(self) -> bool:
        words = ("--list-rules", "FORWARD")
        return self._legacy_filters() and has_drop_policy(_done(self._legacy, *words).stdout)


def _rules(chain: BlockingChain) -> str:
    """Return the chain as `nft` lists it, or "" if that fails."""
    return _output("nft", "list", "chain", *chain).stdout if shutil.which("nft") else ""


def _policies(tool: str) -> dict[str, str]:
    """Return the policies of the chains of an iptables program; {} if there are rules or errors."""
    done = _done(tool, "--list-rules")
    lines = [line.split() for line in done.stdout.splitlines()]
    if done.returncode or any(words[0] != "-P" for words in lines):
        return {}
    return {words[1]: words[2] for words in lines}


def _run(tool: str, *words: str) -> bool:
    return _done(tool, *words).returncode == 0


def _done(tool: str, *words: str) -> "subprocess.CompletedProcess[str]":
    """Run iptables. It waits for up to 2 seconds if another program holds the lock of iptables."""
    return _output(tool, "--wait", "2", *words)


@lru_cache(maxsize=20)  # cached, so that a missing program is not logged again at each check
def _warn(program: str, error: str) -> None:
    log.warning("cannot run %s: %s", program, error)


def _output(*argv: str) -> "subprocess.CompletedProcess[str]":
    try:
        return subprocesses.run_text(argv, _DEADLINE_S)
    except (OSError, subprocess.TimeoutExpired) as error:
        _warn(argv[0], str(error))
        is_lasting = isinstance(error, OSError) and error.errno not in PASSING
        code = 127 if is_lasting else _NOT_NOW
        return subprocess.CompletedProcess(argv, code, "", str(error))
