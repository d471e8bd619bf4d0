"""Finds hand-written firewall chains that refuse connections of other nodes. Does no I/O.

A port counts as closed only if no rule can accept a packet for it. So a rule with a condition that
is not understood here never causes a false alarm.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from ipaddress import IPv4Address, IPv4Network
from typing import Any, NamedTuple

from cli.host_check.facts import UsedPort

IPTABLES_FILE = "/etc/iptables/rules.v4"
NFT_FILE = "/etc/nftables.conf"
# Prints what `parse` reads. Listing would load the module nf_tables, so that needs the argument.
SCRIPT = f"""
exec 2>/dev/null
PATH=$PATH:/usr/sbin:/sbin
echo '== iptables-legacy'; grep -qx filter /proc/net/ip_tables_names && iptables-legacy -w 2 -S
echo '== iptables-nft'; [ "$1" ] && iptables-nft -S
echo '== nft'; [ "$1" ] && nft --json list ruleset
for file in {IPTABLES_FILE} {NFT_FILE}; do echo; echo "== $file"; cat $file; done
true
"""
# ufw and firewalld decide in these chains. They have checks and commands of their own.
_FRONT_ENDS = ("ufw-before-input", "INPUT_ZONES")
_LOCAL_LINKS = re.compile(r"lo$|docker|br-([0-9a-f]{12}|[+*])|virbr|veth|shoal")
_NUMBERS = {"tcp": "6", "udp": "17"}  # as programs show them without /etc/protocols
_OPTIONS = {
    "-p": "protocol",
    "-s": "saddr",
    "-i": "iifname",
    "--dport": "dport",
    "--dports": "dport",
    "--sport": "sport",
    "--sports": "sport",
    "--state": "state",
    "--ctstate": "state",
}
_TARGETS = {"ACCEPT": "accept", "DROP": "drop", "REJECT": "drop", "RETURN": "return"}


class RuleCondition(NamedTuple):
    """A part of a rule. `field` is in the words of nftables; a range of ports is "1-9"."""

    field: str
    values: tuple[str, ...] = ()
    is_negated: bool = False

    def matches(self, port: UsedPort, source: str) -> bool | None:
        """Whether it holds for a node's first packet to `port`; None if that is not known."""
        values = self.values
        try:
            if self.field in ("protocol", "l4proto"):
                found = port.protocol in values or _NUMBERS[port.protocol] in values
            elif self.field == "dport":
                ranges = (value.split("-") for value in values)
                found = any(int(ends[0]) <= port.number <= int(ends[-1]) for ends in ranges)
            elif self.field == "saddr" and source:
                found = any(IPv4Address(source) in IPv4Network(value) for value in values)
            elif self.field in ("state", "nfproto"):
                found = "new" in values or "ipv4" in values
            elif (self.field == "sport" and "-" not in "".join(values)) or (
                self.field in ("iif", "iifname") and all(map(_LOCAL_LINKS.match, values))
            ):
                found = False
            else:
                return None
        except ValueError:
            return None
        return found != self.is_negated


class FirewallRule(NamedTuple):
    conditions: tuple[RuleCondition, ...]
    verdict: str  # "accept", "drop", "return", "jump" or "goto"
    target: str = ""  # the chain of "jump" and "goto"


class InputChain(NamedTuple):
    """A chain that sees all packets for this machine."""

    program: str  # "nft", "iptables-nft" or "iptables-legacy"
    place: str  # for iptables its name; for nft also family and table before it
    drops: bool  # whether its policy is to drop
    chains: Mapping[str, Sequence[FirewallRule]]  # all chains of its table, by name
    file: str  # which loads it at boot; "" if that is not known

    def __str__(self) -> str:
        return f"the chain {self.place} of {'nftables' if self.program == 'nft' else 'iptables'}"

    def blocks_port(self, port: UsedPort, source: str = "") -> bool:
        """Whether it refuses `port` to the address `source`, or by default to all addresses."""
        ends = self._ends(self.place.split()[-1], port, source)
        return "accept" not in ends and (self.drops or "return" not in ends)

    def allow_commands(self, port: UsedPort, source: str) -> list[str]:
        """Return the commands that open `port` for `source`, now and in `file`."""
        if self.program == "nft":
            match = f"ip saddr {source} {port.protocol} dport {port.number}"
            rule = f"insert rule {self.place} {match} accept"
            keep = f"sed -i '$a {rule}' {self.file}"
        else:
            # Not `netfilter-persistent save`, which would also store the rules of other programs.
            rule = f"-I INPUT -s {source} -p {port.protocol} --dport {port.number} -j ACCEPT"
            keep = rf"sed -i '/^\*filter/,/^COMMIT/s/^COMMIT/{rule}\n&/' {self.file}"
        return [f"{self.program} {rule}", *([keep] if self.file else [])]

    def _ends(self, name: str, port: UsedPort, source: str) -> set[str]:
        """Return all verdicts with which a packet may leave a chain. Kernels refuse loops."""
        if name in _FRONT_ENDS and self.chains.get(name):
            return {"accept"}
        ends: set[str] = set()
        for conditions, verdict, target in self.chains.get(name, ()):
            holds = {condition.matches(port, source) for condition in conditions}
            if False in holds:
                continue
            found = self._ends(target, port, source) if target else {verdict}
            goes_on = verdict == "jump" and "return" in found
            ends |= found - {"return"} if goes_on else found
            if None not in holds and not goes_on:
                return ends
        return ends | {"return"}


def parse(output: str) -> tuple[InputChain, ...]:
    """Return the chains in the output of `SCRIPT`."""
    parts = re.split(r"^== (\S+)\n", output, flags=re.MULTILINE)
    said = dict(zip(parts[1::2], parts[2::2], strict=True))
    file = IPTABLES_FILE if "*filter" in said.get(IPTABLES_FILE, "") else ""
    found = [
        InputChain(program, "INPUT", "-P INPUT DROP" in listed, _iptables_chains(listed), file)
        for program in ("iptables-legacy", "iptables-nft")
        if "-P INPUT" in (listed := said.get(program, ""))
    ]
    # nft shows the chain of iptables, too, but without the meaning of most conditions.
    known = "ip filter INPUT" if any(one.program == "iptables-nft" for one in found) else ""
    native = _nft_chains(said.get("nft", ""), said.get(NFT_FILE, ""))
    return (*found, *(one for one in native if one.place != known))


def _iptables_chains(listed: str) -> dict[str, list[FirewallRule]]:
    chains: dict[str, list[FirewallRule]] = {
        name: [] for name in re.findall(r"(?m)^-[NP] (\S+)", listed)
    }
    for name, text in re.findall(r"(?m)^-A (\S+) (.*)", listed):
        text = re.sub(r'--comment ("(\\.|[^"\\])*"|\S+)|(?<!\S)-m \S+', "", text)
        conditions = []
        for negation, option, value in re.findall(
            r"(! )?(?<!\S)(--?[a-z][\w-]*) ?([^-! ]\S*)?", text
        ):
            if option not in ("-j", "-g"):
                values = tuple(value.lower().replace(":", "-").split(","))
                conditions.append(RuleCondition(_OPTIONS.get(option, ""), values, bool(negation)))
                continue
            if value in chains:
                verdict = "jump" if option == "-j" else "goto"
                chains[name].append(FirewallRule(tuple(conditions), verdict, value))
            elif value in _TARGETS:
                chains[name].append(FirewallRule(tuple(conditions), _TARGETS[value]))
            break
    return chains


def _nft_chains(listed: str, boot_file: str) -> Iterator[InputChain]:
    try:
        entries = json.loads(listed)["nftables"]
    except ValueError:
        return

    def each(kind: str, **wanted: str) -> list[Any]:
        return [one[kind] for one in entries if wanted.items() <= one.get(kind, {}).items()]

    for chain in each("chain", hook="input", type="filter"):
        family, table, name = chain["family"], chain["table"], chain["name"]
        if family not in ("ip", "inet") or table == "firewalld":
            continue
        sets = {f"@{s['name']}": s.get("elem") for s in each("set", family=family, table=table)}
        chains: dict[str, list[FirewallRule]] = {}
        for rule in each("rule", family=family, table=table):
            chains.setdefault(rule["chain"], []).extend(_nft_rules(rule["expr"], sets))
        # A rule for a chain that the file lacks would keep the whole file from loading.
        head = rf"^table ({family} ){'?' * (family == 'ip')}{re.escape(table)}\s*{{"
        body = rf"((?!^table ).)*^\s*chain {re.escape(name)}\s*{{"
        file = NFT_FILE if re.search(head + body, boot_file, re.MULTILINE | re.DOTALL) else ""
        place = f"{family} {table} {name}"
        yield InputChain("nft", place, chain.get("policy") == "drop", chains, file)


def _nft_rules(
    statements: Sequence[Any], sets: Mapping[str, Any], conditions: tuple[RuleCondition, ...] = ()
) -> Iterator[FirewallRule]:
    """Yield what one rule of nftables means. A map of verdicts gives a rule for each key."""
    for statement in statements:
        # nft prints a statement as text if it has no JSON for it.
        [(kind, body)] = (statement if isinstance(statement, dict) else {"": {}}).items()
        if kind == "match" and body["op"] in ("==", "!=", "in"):
            conditions += _nft_conditions(body["left"], body["right"], body["op"] == "!=", sets)
        elif kind == "vmap" and isinstance(body["data"], dict):
            for key, verdict in body["data"]["set"]:
                more = _nft_conditions(body["key"], key, False, sets)
                yield from _nft_rules([verdict], sets, conditions + more)
        elif kind in ("jump", "goto"):
            yield FirewallRule(conditions, kind, body["target"])
        elif kind in ("accept", "drop", "reject", "return"):
            yield FirewallRule(conditions, "drop" if kind == "reject" else kind)
        elif kind in ("vmap", "queue"):
            yield FirewallRule((*conditions, RuleCondition("")), "accept")
        elif kind not in ("counter", "log"):
            conditions += (RuleCondition(""),)


def _nft_conditions(
    left: Any, right: Any, is_negated: bool, sets: Mapping[str, Any]
) -> tuple[RuleCondition, ...]:
    def values(item: Any) -> list[str]:
        if isinstance(item, list):
            return [value for one in item for value in values(one)]
        if not isinstance(item, dict):
            return values(sets[item]) if sets.get(item) else [str(item)]
        if "prefix" in item:
            return ["{addr}/{len}".format_map(item["prefix"])]
        return ["-".join(values(item["range"]))] if "range" in item else values(item.get("set"))

    what = left.get("payload") or left.get("meta") or left.get("ct") or {}
    field = what.get("field") or what.get("key") or ""
    condition = RuleCondition(field, tuple(values(right)), is_negated)
    if (protocol := what.get("protocol", "ip")) in ("ip", "th"):
        # `meta protocol` is the protocol of the frame, such as "ip".
        return (RuleCondition("") if what.get("key") == "protocol" else condition,)
    return RuleCondition("protocol", (protocol,)), condition
