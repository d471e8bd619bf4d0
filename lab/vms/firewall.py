"""Gives virtual machines a firewall, whose rules are read from docs/guides/installation.md."""

import contextlib
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from lab.machine import Machine
from lab.namespaces import LabError
from lab.vm.vm_image import PROJECT

GUIDE = PROJECT / "docs/guides/installation.md"
_COMMAND = re.compile(r"^ +# ufw (.*)$", re.MULTILINE)
_RULE = re.compile(r"allow from [\d.]+ (to any port (\d+) proto (tcp|udp))")


class Rule(NamedTuple):
    """A rule of ufw that admits another node to a port. `target` is what follows the address."""

    target: str
    number: str
    protocol: str

    @property
    def port(self) -> str:
        return f"{self.number}/{self.protocol}"

    def for_address(self, address: str) -> str:
        return f"allow from {address} {self.target}"


def parse_rules(page: str) -> list[Rule]:
    """Return the rules of all `ufw` commands on a page of the manual. Raises LabError."""
    rules = []
    for command in _COMMAND.findall(page):
        found = _RULE.fullmatch(command)
        if found is None:
            raise LabError(f"`ufw {command}` does not admit one address to one port")
        rules.append(Rule(*found.groups()))
    if not rules:
        raise LabError("the page has no rule for ufw")
    return rules


def enable_commands(rules: Sequence[Rule], peers: Iterable[str]) -> list[str]:
    """Return the commands after which ufw admits only SSH, and `peers` by `rules`."""
    allow = [f"ufw {rule.for_address(peer)}" for peer in peers for rule in rules]
    return ["ufw allow 22/tcp", *allow, "ufw --force enable"]


class Firewall:
    """ufw on all `machines`. Methods raise LabError."""

    def __init__(self, machines: Sequence[Machine]) -> None:
        self._machines = machines
        self.rules = parse_rules(GUIDE.read_text())

    def enable(self, machine: Machine) -> None:
        _run(machine, enable_commands(self.rules, self._peers(machine)))

    @contextlib.contextmanager
    def without(self, machine: Machine, rule: Rule) -> Iterator[None]:
        """Delete `rule` on `machine` within this context. ufw lets existing flows go on."""
        added = [rule.for_address(peer) for peer in self._peers(machine)]
        _run(machine, [f"ufw delete {one}" for one in added])
        try:
            yield
        finally:
            _run(machine, [f"ufw {one}" for one in added])

    def _peers(self, machine: Machine) -> list[str]:
        return [str(other.ip) for other in self._machines if other is not machine]


@contextlib.contextmanager
def dropping(machine: Machine, rule: Rule) -> Iterator[None]:
    """Drop each packet to the port of `rule` within this context, also those of existing flows."""
    drop = f"INPUT --protocol {rule.protocol} --dport {rule.number} --jump DROP"
    _run(machine, [f"iptables --insert {drop}"])
    try:
        yield
    finally:
        _run(machine, [f"iptables --delete {drop}"])


def _run(machine: Machine, commands: Sequence[str]) -> None:
    machine.exec("sh", "-ec", "\n".join(commands))
