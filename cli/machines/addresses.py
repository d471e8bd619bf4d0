"""Chooses the address at which the other nodes reach each machine.

The functions ask the machines through `Network`, and change nothing.
"""

from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Network
from typing import Protocol

from cli.daemon.errors import CliError
from cli.machines.survey import Survey

_PRIVATE = tuple(
    map(IPv4Network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10"))
)


class Network(Protocol):
    """What the machines find out about the network between them."""

    def source(self, machine: Survey, address: str) -> str:
        """Return the address from which `machine` sends to `address`; "" without a route."""

    def finds(self, machine: Survey, other: Survey, address: str) -> bool:
        """Whether `machine` reaches `other` at `address`, and not a stranger with that address."""


def is_private(address: str) -> bool:
    return any(IPv4Address(address) in network for network in _PRIVATE)


def kind(machine: Survey, address: str) -> str:
    """Return the words that explain a chosen address to the user."""
    if address not in machine.addresses:
        return "behind NAT"
    return "private" if is_private(address) else "public"


def for_new_cluster(machines: Sequence[Survey], network: Network) -> list[str]:
    """Return private addresses if the machines reach each other there, else those used for ssh.

    Raises CliError.
    """
    first, *others = machines
    are_near = all(one.ssh_address in filter(is_private, one.addresses) for one in machines)
    # For a single machine, nothing shows that later ones will be in its private network.
    for address in filter(is_private, first.addresses if others and not are_near else ()):
        chosen = [address]
        for one in others:
            source = "" if address in one.addresses else network.source(one, address)
            if not source or source in (*first.addresses, *chosen):
                break
            if not (network.finds(one, first, address) and network.finds(first, one, source)):
                break
            chosen.append(source)
        else:
            return chosen
    return [_outside(one) for one in machines]


def towards(machine: Survey, manager: str, network: Network) -> str:
    """Return the address of `machine` in a cluster that has a manager at the address `manager`.

    Raises CliError.
    """
    source = network.source(machine, manager)
    if not source:
        raise CliError(f"{machine.name}: it has no route to the manager at {manager}")
    if is_private(manager):
        used = machine.ssh_address
        is_translated = used and is_private(used) and used not in machine.addresses
        return used if is_translated else source
    if not is_private(source):
        return source
    if is_private(outside := _outside(machine)):
        raise _unknown(machine)
    return outside


def given(machine: Survey, text: str) -> str:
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


def _outside(machine: Survey) -> str:
    """Return the address at which `machine` is reached from elsewhere."""
    if machine.ssh_address and not IPv4Address(machine.ssh_address).is_loopback:
        return machine.ssh_address
    public = [address for address in machine.addresses if not is_private(address)]
    if len(found := public or machine.addresses) != 1:
        raise _unknown(machine)
    return found[0]


def _unknown(machine: Survey) -> CliError:
    return CliError(
        f"{machine.name}: it is not clear at which address other nodes reach it "
        f"({_choices(machine)}); give --advertise-addr"
    )


def _choices(machine: Survey) -> str:
    return ", ".join(" ".join(link) for link in machine.interfaces) or "it has no IPv4 address"
