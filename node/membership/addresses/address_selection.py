"""Chooses the addresses of a node that creates or joins a cluster.

The user can give addresses in the daemon's settings and in the request. The settings take
precedence. If this node advertises an address of its own machine, it must listen at the advertised
port.
"""

import asyncio
import ipaddress
import socket
from collections.abc import Callable, Sequence
from typing import NamedTuple

from common.asyncio_tasks import run_in_thread_shielded
from common.config import DaemonConfig
from common.errors import Invalid
from common.host import port_owners
from node.host.address import (
    Interface,
    bind_tcp,
    join_host_port,
    resolve_advertise_addr,
    resolve_data_path_addr,
    resolve_listen_addr,
    split_host_port,
)
from node.membership.addresses.init_join_requests import InitRequest, JoinRequest

_DEFAULT_LISTEN = "0.0.0.0:2377"  # Docker's clients send this address if the user gave none


class NodeAddresses(NamedTuple):
    """The addresses of a node. `NodeIdentity` explains these fields."""

    address: str
    listen: str
    data_address: str
    advertise: str
    data_path: str
    has_own_address: bool
    behind_nat: bool
    listen_interface: str


def has_explicit_listen_addr(asked: str) -> bool:
    """Whether the request has a listen address, and not just the default of Docker's clients."""
    return asked not in ("", _DEFAULT_LISTEN)


def listen_address(
    asked: str, config: DaemonConfig, interfaces: Sequence[Interface]
) -> tuple[str, int]:
    """Return the address and port at which this node listens.

    `asked` is the listen address in the request. Raises Invalid, for example if it contradicts the
    setting `listen_addr`.
    """
    requested = asked if has_explicit_listen_addr(asked) else ""
    if not config.listen_addr:
        return resolve_listen_addr(requested, config.listen_port, interfaces)
    found = resolve_listen_addr(config.listen_addr, config.listen_port, interfaces)
    if requested and resolve_listen_addr(requested, config.listen_port, interfaces) != found:
        raise Invalid(
            f"listen address {asked} contradicts listen_addr = {config.listen_addr!r} in the "
            "daemon's settings; leave out --listen-addr, or change the setting"
        )
    return found


def check_advertised_port(
    host: str, port: int, listen_port: int, interfaces: Sequence[Interface]
) -> None:
    """Raise Invalid if the node advertises a port of this machine at which it does not listen.

    An address that is not on this machine belongs to a router, which may translate the port.
    """
    if port != listen_port and any(host in one.addresses for one in interfaces):
        raise Invalid(
            f"other nodes cannot reach this one at {host}:{port}, as it listens on port "
            f"{listen_port}; advertise {host}:{listen_port}, or listen on port {port}"
        )


def is_local_address(address: str, interfaces: Sequence[Interface]) -> bool:
    """Whether `address` is a loopback address, or belongs to an interface of this machine."""
    try:
        is_loopback = ipaddress.ip_address(address).is_loopback
    except ValueError:
        return False  # `address` is a host name
    return is_loopback or any(address in one.addresses for one in interfaces)


def is_behind_nat(host: str, interfaces: Sequence[Interface]) -> bool:
    """Whether `host` is public, and the machine has only private addresses, as behind 1:1 NAT.

    A private `host` that the machine lacks more likely belongs to a VPN that starts late.
    """
    own = [ipaddress.IPv4Address(address) for one in interfaces for address in one.addresses]
    is_online = any(one.is_external and one.addresses for one in interfaces)
    return (
        is_online
        and ipaddress.IPv4Address(host).is_global
        and not any(one.is_global for one in own)
    )


def select_addresses(
    asked: InitRequest | JoinRequest,
    config: DaemonConfig,
    interfaces: Sequence[Interface],
    source: str = "",
) -> NodeAddresses:
    """Return the addresses that the request and the settings ask for.

    If they have no address to advertise, the node advertises `source`. If `source` is "", too,
    it advertises the address at which it listens, or else `resolve_advertise_addr` chooses. Raises
    Invalid.
    """
    listen = listen_address(asked.listen_addr, config, interfaces)
    given = config.advertise_addr or asked.advertise_addr
    data_path = config.data_path_addr or asked.data_path_addr
    if not source and any(listen[0] in one.addresses for one in interfaces if one.name != "lo"):
        source = listen[0]
    host, port = resolve_advertise_addr(given or source, listen[1], interfaces)
    check_advertised_port(host, port, listen[1], interfaces)
    overlay = resolve_data_path_addr(data_path, host, interfaces)
    return NodeAddresses(
        address=join_host_port(host, port),
        listen=join_host_port(*listen),
        data_address=overlay,
        advertise=given,
        data_path=data_path,
        has_own_address=is_local_address(host, interfaces),
        behind_nat=not is_local_address(overlay, interfaces),
        listen_interface=parse_interface_name(config.listen_addr or asked.listen_addr, interfaces),
    )


def parse_interface_name(given: str, interfaces: Sequence[Interface]) -> str:
    """Return the name of the interface in HOST[:PORT], or "" if HOST is an address."""
    return next((one.name for one in interfaces if one.name == given.partition(":")[0]), "")


def bind_for_new_member(listen: str, config: DaemonConfig) -> socket.socket:
    """Return a socket that listens at `listen`, for a node that creates or joins a cluster.

    Raises Invalid. If the port is in use, the error suggests another port for --listen-addr, or for
    the setting `listen_addr` if the daemon has this setting. This function blocks.
    """
    if config.listen_addr:
        return bind_for_existing_member(listen, config)
    host, port = split_host_port(listen, config.listen_port, "listen address")
    return bind_tcp(host, port, f"stop that, or add --listen-addr {host}:{_other(port)}")


def bind_for_existing_member(listen: str, config: DaemonConfig) -> socket.socket:
    """Return a socket that listens at `listen`, for a node that is already in a cluster.

    Raises Invalid. If the port is in use, the error suggests another port for the setting
    `listen_addr`. Call it in a thread, as `bind`.
    """
    host, port = split_host_port(listen, config.listen_port, "listen address")
    setting = f'listen_addr = "{host}:{_other(port)}"'
    return bind_tcp(host, port, f"stop that, or set {setting} for the daemon and restart shoald")


async def bind_in_thread(bind: Callable[[], socket.socket]) -> socket.socket:
    """Return the socket that `bind` opens in a thread. Raises the errors of `bind`.

    If the caller is cancelled meanwhile, the socket is closed, so that its port is free again.
    """
    opened: list[socket.socket] = []
    try:
        await run_in_thread_shielded(lambda: opened.append(bind()))
    except asyncio.CancelledError:
        for each in opened:
            each.close()
        raise
    return opened[0]


def check_vxlan_port_free(port: int) -> None:
    """Raise Invalid if a program uses the UDP port of overlay networks.

    The kernel's own VXLAN devices, such as those of Docker's networks, do not count: they can share
    the port. Call this function in a thread: it blocks.
    """
    if program := port_owners.find_owners({("udp", port)}).get(("udp", port)):
        raise Invalid(
            f"UDP port {port} is in use by {program}; stop that, or add "
            f"--data-path-port {_other(port)}, for overlay networks"
        )


def _other(port: int) -> int:
    return port + 1 if port < 65535 else port - 1
