"""Chooses the address at which the other nodes reach each machine.

The functions ask the machines through `NetworkProbe`, and change nothing.
"""

from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Network
from typing import Protocol

from cli.client.errors import CliError
from cli.machines.machine_facts import MachineFacts

_PRIVATE = tuple(
    map(IPv4Network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10"))
)


class NetworkProbe(Protocol):
    """What the machines find out about the network between them."""

    def source_address(self, machine: MachineFacts, address: str) -> str:
        """Return the address from which `machine` sends to `address`; "" without a route."""

    def can_reach(self, machine: MachineFacts, other: MachineFacts, address: str) -> bool | None:
        """Whether `machine` reaches `other` at `address`, or a stranger; None if nobody answers."""


def is_private(address: str) -> bool:
    return any(IPv4Address(address) in network for network in _PRIVATE)


def describe_address(machine: MachineFacts, address: str) -> str:
    """Return the words that explain a chosen address to the user."""
    if address not in machine.addresses:
        return "behind NAT"
    return "private" if is_private(address) else "public"


def choose_for_new_cluster(machines: Sequence[MachineFacts], network: NetworkProbe) -> list[str]:
    """Return private addresses if the machines reach each other there, else those used for ssh.

    Raises CliError, also if a probe without an answer would be the reason for public addresses.
    """
    first, *others = machines
    are_near = all(one.ssh_address in filter(is_private, one.addresses) for one in machines)
    doubts: list[tuple[str, list[str]]] = []
    # For a single machine, nothing shows that later ones will be in its private network.
    for address in filter(is_private, first.addresses if others and not are_near else ()):
        if not (chosen := _sources(machines, address, network)):
            continue
        there = [(one, first, address) for one in others]
        back = [(first, one, source) for one, source in zip(others, chosen[1:], strict=True)]
        for machine, other, target in (*there, *back):
            found = network.can_reach(machine, other, target)
            # A machine that sends from a public address has no way into that private network.
            if found is None and all(map(is_private, chosen)):
                doubts.append(
                    (f"{machine.name} gets no answer from {other.name} at {target}", chosen)
                )
            if not found:
                break
        else:
            return chosen
    used = [external_address(one) for one in machines]
    if doubts and not all(map(is_private, used)):
        raise _undecided(doubts, used)
    return used


def _sources(machines: Sequence[MachineFacts], address: str, network: NetworkProbe) -> list[str]:
    """Return `address` of the first machine, and those from which the others send to it, or []."""
    chosen = [address]
    for one in machines[1:]:
        source = "" if address in one.addresses else network.source_address(one, address)
        if not source or source in (*machines[0].addresses, *chosen):
            return []
        chosen.append(source)
    return chosen


def _undecided(doubts: Sequence[tuple[str, list[str]]], public: Sequence[str]) -> CliError:
    def flags(chosen: Sequence[str]) -> str:
        return " ".join(f"--advertise-addr {address}" for address in chosen)

    lines = ["cannot find out whether the machines share a private network:"]
    for what, chosen in doubts:
        lines.append(f"  {what}, neither at the port of sshd nor at 2377/tcp")
        lines.append(f"  If they do, open 2377/tcp between them, or add: {flags(chosen)}")
    lines.append(
        f"  For the internet, where overlays are not encrypted by default: {flags(public)}"
    )
    return CliError("\n".join(lines))


def choose_for_join(machine: MachineFacts, manager: str, network: NetworkProbe) -> str:
    """Return the address of `machine` in a cluster that has a manager at the address `manager`.

    Raises CliError.
    """
    source = network.source_address(machine, manager)
    if not source:
        raise CliError(f"{machine.name}: it has no route to the manager at {manager}")
    if is_private(manager):
        used = machine.ssh_address
        is_translated = used and is_private(used) and used not in machine.addresses
        return used if is_translated else source
    if not is_private(source):
        return source
    if is_private(public := external_address(machine)):
        raise _unknown(machine)
    return public


def resolve_advertise_addr(machine: MachineFacts, text: str) -> str:
    """Return the address that a value of --advertise-addr means on `machine`. Raises CliError."""
    found = [address for name, address in machine.interfaces if name == text]
    if len(found) == 1:
        return found[0]
    try:
        address = IPv4Address(text)
    except ValueError:
        raise CliError(
            f"{machine.name}: --advertise-addr {text!r} is neither an IPv4 address, nor an "
            f"interface with one such address ({_choices(machine)})"
        ) from None
    if address.is_loopback or address.is_unspecified or address.is_multicast:
        raise CliError(f"--advertise-addr {text}: other nodes cannot reach this address")
    return text


def external_address(machine: MachineFacts) -> str:
    """Return the address at which `machine` is reached from elsewhere."""
    if machine.ssh_address and not IPv4Address(machine.ssh_address).is_loopback:
        return machine.ssh_address
    public = [address for address in machine.addresses if not is_private(address)]
    if len(found := public or machine.addresses) != 1:
        raise _unknown(machine)
    return found[0]


def _unknown(machine: MachineFacts) -> CliError:
    return CliError(
        f"{machine.name}: it is not clear at which address other nodes reach it "
        f"({_choices(machine)}); give --advertise-addr"
    )


def _choices(machine: MachineFacts) -> str:
    return ", ".join(" ".join(link) for link in machine.interfaces) or "it has no IPv4 address"
