"""Determines a node's addresses again when its machine's addresses have changed. Does no I/O.

The new address depends on what the user gave as the address to advertise:

- an interface: the node uses the interface's current address.
- an address of this machine: if the machine has lost it, the node uses the address that has taken
  its place (`_successor`). If there is none, the address is only late, and the node waits for it.
- nothing: the same, but instead of waiting the node uses the address from which it reaches the
  managers.
- an address of a NAT router: the node keeps it. Behind 1:1 NAT, overlays use it, too.

Once the machine has the node's first address again, the node returns to it. The node listens only
where the user asked it to.

The settings `advertise_addr`, `data_path_addr` and `listen_addr` take precedence over the arguments
of `swarm init` and `swarm join`. An address in a setting is used even if the machine has lost it.

If the addresses of all managers change at once, the managers cannot find each other.
"""

import contextlib
import ipaddress
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from common.config import DaemonConfig
from common.errors import Invalid
from common.protocol.dispatcher import ManagerAddress
from node.host.address import (
    Interface,
    drop_sibling_addresses,
    join_host_port,
    resolve_advertise_addr,
    resolve_listen_addr,
    split_host_port,
)
from node.membership.addresses.address_selection import (
    check_advertised_port,
    is_behind_nat,
    is_local_address,
)
from node.membership.credentials.identity import NodeIdentity


def with_current_addresses(
    state: NodeIdentity,
    config: DaemonConfig,
    interfaces: Sequence[Interface],
    towards_managers: Callable[[], str],
) -> NodeIdentity:
    """Return `state` with the node's current addresses.

    `towards_managers` returns the address of this machine from which the managers can be reached.
    Raises Invalid if there is no suitable address.
    """
    host = strip_port(state.address)
    before = split_host_port(state.listen, config.listen_port, "listen address")[1]
    new_host, new_port = _advertised(state, config, interfaces, towards_managers)
    listen = listen_address(state, config, interfaces)
    if config.listen_addr:
        bound = split_host_port(listen, config.listen_port, "listen address")[1]
        if new_port == before and ":" not in config.advertise_addr:
            new_port = bound
        check_advertised_port(new_host, new_port, bound, interfaces)
    address = join_host_port(new_host, new_port)
    home = next((one for one in interfaces if new_host in one.addresses), None)
    first = state.first_address or ("" if is_local_address(host, interfaces) else state.address)
    overlay = _data_address(state, config, interfaces, new_host, towards_managers)
    is_own = is_local_address(new_host, interfaces) or (
        new_host == host and was_local_address(state)
    )
    # As for `swarm join`, the public address for both purposes stands for 1:1 NAT.
    asks_nat = config.data_path_addr == new_host and not is_own
    behind_nat = state.behind_nat or (asks_nat and is_behind_nat(new_host, interfaces))
    found = replace(
        state,
        address=address,
        data_address=overlay,
        behind_nat=behind_nat and not is_local_address(overlay, interfaces),
        listen=listen,
        has_own_address=is_own,
        managers=update_own_manager_address(state.managers, state.node_id, address),
        first_address="" if strip_port(first) == new_host else first,
        hardware=state.hardware or mac_addresses(interfaces),
    )
    if home is None:
        return found
    beside = tuple(one for one in home.addresses if one != new_host)
    return replace(found, interface=home.name, beside=beside)


def update_own_manager_address(
    managers: Sequence[ManagerAddress], node_id: str, own: str
) -> tuple[ManagerAddress, ...]:
    """Return `managers` with the address `own` for the node `node_id`."""
    return tuple(replace(one, address=own) if one.node_id == node_id else one for one in managers)


def listen_address(
    state: NodeIdentity, config: DaemonConfig, interfaces: Sequence[Interface]
) -> str:
    """Return HOST:PORT where the user wants the node to listen.

    Raises Invalid if that is an interface, and it has no address now.
    """
    bound, port = split_host_port(state.listen, 1, "listen address")
    choices = drop_sibling_addresses(bound, interfaces)
    if config.listen_addr:
        return join_host_port(*resolve_listen_addr(config.listen_addr, config.listen_port, choices))
    given, is_same = state.listen_interface, bound == strip_port(state.address)
    setting = strip_port(config.advertise_addr)
    if is_same and (_is_interface(setting) or is_local_address(setting, interfaces)):
        given = setting  # the user has moved the node with this setting
    elif is_same and given is None:
        # Earlier releases did not store what was asked for, and let both addresses move together.
        asked = strip_port(state.advertise)
        given = asked if _is_interface(asked) or is_local_address(asked, interfaces) else ""
    return (
        join_host_port(resolve_listen_addr(given, port, choices)[0], port)
        if given
        else state.listen
    )


def missing_address_warnings(state: NodeIdentity, interfaces: Sequence[Interface]) -> list[str]:
    """Return a sentence for each address of the node that its machine does not have now."""
    settings: dict[str, list[str]] = {}
    of_router = (strip_port(state.address), state.data_path) if state.behind_nat else ()
    for setting, address in (
        ("advertise_addr", strip_port(state.address) if was_local_address(state) else ""),
        ("listen_addr", strip_port(state.listen)),
        ("data_path_addr", "" if state.data_address in of_router else state.data_address),
    ):
        if address not in ("", "0.0.0.0") and not is_local_address(address, interfaces):
            settings.setdefault(address, []).append(setting)
    return [
        f"this node waits for its address {address}, which the machine does not have; if it is "
        f"permanently gone, set {' and '.join(names)} for the daemon, then: systemctl reload shoald"
        for address, names in settings.items()
    ]


def bad_address_warnings(
    state: NodeIdentity, config: DaemonConfig, interfaces: Sequence[Interface]
) -> list[str]:
    """Return a sentence for each address that the user has chosen, but that cannot work."""
    found, host, bound = [], strip_port(state.address), strip_port(state.listen)
    is_own = any(host in one.addresses for one in interfaces if one.name != "lo")
    if is_own and bound not in ("0.0.0.0", host):
        found.append(
            f"other nodes cannot connect to this one: it advertises {host}, but listens only at "
            f"{bound}; set advertise_addr and listen_addr for the daemon to the same address, "
            "then: systemctl reload shoald"
        )
    if config.data_path_addr:
        choices = drop_sibling_addresses(state.data_address, interfaces)
        try:
            resolve_advertise_addr(config.data_path_addr, 1, choices, "data_path_addr")
        except Invalid as error:
            found.append(f"overlay networks still use {state.data_address}, because {error}")
    return found


def mac_addresses(interfaces: Sequence[Interface]) -> tuple[str, ...]:
    """Return the MAC addresses of the interfaces by which the machine reaches others."""
    return tuple(sorted({i.mac for i in interfaces if i.is_external and i.addresses and i.mac}))


def strip_port(address: str) -> str:
    return address.partition(":")[0]


def was_local_address(state: NodeIdentity) -> bool:
    """Whether the node's address belonged to this machine, as `data_address` does without NAT."""
    is_same = state.data_address == strip_port(state.address)
    return state.has_own_address or (is_same and not state.behind_nat)


def _advertised(
    state: NodeIdentity,
    config: DaemonConfig,
    interfaces: Sequence[Interface],
    towards_managers: Callable[[], str],
) -> tuple[str, int]:
    """Return the address and port that the node advertises now (see the top of this module)."""
    host, port = split_host_port(state.address, config.listen_port, "advertise address")
    if config.advertise_addr or _is_interface(state.advertise):
        given = config.advertise_addr or strip_port(state.advertise)
        return resolve_advertise_addr(given, port, drop_sibling_addresses(host, interfaces))
    first = strip_port(state.advertise or state.first_address)
    if is_local_address(first, interfaces):
        return first, port
    if is_local_address(host, interfaces) or not was_local_address(state):
        return host, port
    if strip_port(listen_address(state, config, interfaces)) == host:
        return host, port  # nothing would answer at another address
    return _successor(state, interfaces) or (host if state.advertise else towards_managers()), port


def _successor(state: NodeIdentity, interfaces: Sequence[Interface]) -> str:
    """Return the address that has taken the place of the node's lost one, or "".

    That is one in the same subnet, or else a new one on the same interface. The machine's other
    addresses may be public, while the lost one belongs to a VPN that has not started yet.
    """
    lost = ipaddress.IPv4Address(strip_port(state.address))
    same = [one for one in interfaces if one.name == state.interface]
    near = [
        address
        for one in same or [one for one in interfaces if one.is_external]
        for address, length in zip(one.addresses, one.prefix_lengths, strict=False)
        if lost in ipaddress.IPv4Network((address, length), strict=False)
    ]
    new = [address for one in same for address in one.addresses if address not in state.beside]
    # A machine gives itself a link-local address while DHCP does not answer.
    usable = (one for one in near + new if not ipaddress.IPv4Address(one).is_link_local)
    return next(usable, "")


def _data_address(
    state: NodeIdentity,
    config: DaemonConfig,
    interfaces: Sequence[Interface],
    new_host: str,
    towards_managers: Callable[[], str],
) -> str:
    if state.behind_nat and not config.data_path_addr:
        return new_host
    if given := config.data_path_addr or state.data_path:
        with contextlib.suppress(Invalid):  # the interface has no address yet
            found = resolve_advertise_addr(given, 1, interfaces, "data path address")[0]
            # The same address for both purposes moves for both.
            if config.data_path_addr or found != strip_port(state.advertise):
                return found
        if given != strip_port(state.advertise):
            return state.data_address
    followed = state.data_address == strip_port(state.address)
    if followed and is_local_address(new_host, interfaces):
        return new_host
    if is_local_address(state.data_address, interfaces):
        return state.data_address
    if followed and new_host == state.data_address:
        return _successor(state, interfaces) or new_host
    return towards_managers()


def _is_interface(given: str) -> bool:
    try:
        ipaddress.IPv4Address(strip_port(given))
    except ValueError:
        return bool(given)
    return False
