"""Chooses the address of this machine that the other nodes use.

`resolve_advertise_addr` and `resolve_listen_addr` choose among the interfaces that
`machine_interfaces` finds.
"""

import errno
import ipaddress
import logging
import socket
from collections import defaultdict
from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from common.errors import Invalid
from common.host import port_owners
from common.whole_numbers import is_whole_number

log = logging.getLogger(__name__)

_IP_FREEBIND = 15  # from linux/in.h


class Interface(msgspec.Struct, frozen=True):
    """A network interface of this machine, and its IPv4 addresses."""

    name: str
    addresses: tuple[str, ...]
    has_default_route: bool = False
    is_bridge: bool = False
    mac: str = ""
    prefix_lengths: tuple[int, ...] = ()  # of the subnets of `addresses`

    @property
    def is_external(self) -> bool:
        """Whether other machines may be reachable through this interface.

        A bridge without a default route usually connects only containers. A bridge that has such a
        route may have the machine's own address, as on hosts of virtual machines.
        """
        return self.name != "lo" and (self.has_default_route or not self.is_bridge)


def split_host_port(text: str, default_port: int, field: str) -> tuple[str, int]:
    """Split HOST[:PORT] into host and port. Raises Invalid.

    `field` says in the error which setting is wrong.
    """
    host, colon, port = text.rpartition(":")
    if not colon:
        return text, default_port
    if not is_whole_number(port) or not 0 < int(port) < 65536:
        raise Invalid(f"{field} = {text!r}: the port must be between 1 and 65535")
    return host, int(port)


def join_host_port(host: str, port: int) -> str:
    return f"{host}:{port}"


def resolve_advertise_addr(
    given: str, port: int, interfaces: Sequence[Interface], field: str = "advertise address"
) -> tuple[str, int]:
    """Return the address and port at which other nodes can reach this one.

    `given` is an IPv4 address or the name of an interface, with or without a port (default:
    `port`). If it is empty, the address of the interface with the default route is used, or else
    the machine's only address.

    Raises Invalid.
    """
    if not given:
        return _only_address(interfaces), port
    host, port = split_host_port(given, port, field)
    named = next((interface for interface in interfaces if interface.name == host), None)
    if named is not None:
        return _address_of(named, field), port
    try:
        address = ipaddress.IPv4Address(host)
    except ValueError as error:
        raise Invalid(
            f"{field} = {given!r} is neither an IPv4 address nor an interface of this machine "
            f"({_choices(interfaces)})"
        ) from error
    if address.is_unspecified or address.is_multicast:
        raise Invalid(f"{field} = {given!r}: other nodes cannot reach this address; use another")
    return str(address), port


def resolve_data_path_addr(given: str, host: str, interfaces: Sequence[Interface]) -> str:
    """Return this machine's address for overlay traffic: `given`, or else the advertised `host`.

    It must belong to this machine, because the tunnels end here. The exception is 1:1 NAT, for
    which the user gives the advertised address again: a typing error must not pass for that.
    Raises Invalid.
    """
    address = (
        resolve_advertise_addr(given, 1, interfaces, "data path address")[0] if given else host
    )
    # All of 127.0.0.0/8 belongs to this machine, even if no interface lists the address.
    loopback = ipaddress.ip_address(address).is_loopback
    if loopback or given == host or any(address in one.addresses for one in interfaces):
        return address
    raise Invalid(
        f"{address} is not an address of this machine ({_choices(interfaces)}), so overlay "
        "networks cannot run over it; advertise one that is, or name one with --data-path-addr. "
        f"Behind 1:1 NAT, give both --advertise-addr {address} and --data-path-addr {address}"
    )


def resolve_listen_addr(
    given: str, default_port: int, interfaces: Sequence[Interface]
) -> tuple[str, int]:
    """Return the address and port to listen on (0.0.0.0: all addresses). Raises Invalid."""
    host, port = split_host_port(given or "0.0.0.0", default_port, "listen address")
    if host in ("", "0.0.0.0"):
        return "0.0.0.0", port
    return resolve_advertise_addr(host, port, interfaces, "listen address")


def drop_sibling_addresses(used: str, interfaces: Sequence[Interface]) -> list[Interface]:
    """Return `interfaces` without the addresses beside `used`, such as a floating IP."""
    return [replace(one, addresses=(used,)) if used in one.addresses else one for one in interfaces]


def self_connect_address(listen: str) -> str:
    """Return the address at which this machine itself can connect to the listener at `listen`."""
    host, _, port = listen.rpartition(":")
    return f"127.0.0.1:{port}" if host == "0.0.0.0" else listen


def _only_address(interfaces: Sequence[Interface]) -> str:
    usable = [interface for interface in interfaces if interface.is_external]
    default = [interface for interface in usable if interface.has_default_route]
    found = [address for interface in default or usable for address in interface.addresses]
    if len(found) == 1:
        return found[0]
    trouble = "could not choose an IP address to advertise: this system has "
    trouble += (
        f"several addresses ({_choices(usable)})" if found else "no address but its own loopback"
    )
    raise Invalid(f"{trouble}; specify one with --advertise-addr")


def _address_of(interface: Interface, field: str) -> str:
    if len(interface.addresses) != 1:
        raise Invalid(
            f"{field} = {interface.name!r}: the interface has "
            f"{len(interface.addresses) or 'no'} IPv4 addresses; give one address instead"
        )
    return interface.addresses[0]


def _choices(interfaces: Sequence[Interface]) -> str:
    return ", ".join(
        f"{interface.name} {address}"
        for interface in interfaces
        if interface.is_external or interface.name == "lo"
        for address in interface.addresses
    )


def machine_interfaces() -> list[Interface]:
    """Return the active interfaces of this network namespace.

    VXLAN interfaces and the daemon's own bridge, such as shoal0, are left out. Call it in a thread:
    it blocks.
    """
    from worker.network.netlink import connection, rtnl

    netlink = connection.NetlinkSocket.open(connection.ROUTE)
    try:
        links = [rtnl.parse_link(message) for message in netlink.dump(rtnl.get_links())]
        addresses = [rtnl.parse_address(found) for found in netlink.dump(rtnl.get_addresses())]
        routes = [rtnl.parse_route(found) for found in netlink.dump(rtnl.get_routes())]
    finally:
        netlink.close()
    own = defaultdict(list)
    for address in addresses:
        own[address.index].append(address.interface)
    default = {route.index for route in routes if route.destination.prefixlen == 0}
    return [
        Interface(
            name=link.name,
            addresses=tuple(str(found.ip) for found in own[link.index]),
            has_default_route=link.index in default,
            is_bridge=link.kind == "bridge",
            mac=link.mac,
            prefix_lengths=tuple(found.network.prefixlen for found in own[link.index]),
        )
        for link in links
        if link.up and link.kind != "vxlan" and not link.name.startswith("shoal")
    ]


def bind_tcp(
    host: str,
    port: int,
    remedy: str = "stop what uses it or choose another port",
    *,
    may_be_late: bool = False,
) -> socket.socket:
    """Return a listening TCP socket. Raises Invalid with the reason.

    `remedy` tells the user what to do if the port is in use. Call it in a thread: the search for
    the program that uses the port blocks. With `may_be_late`, the machine need not have `host` yet,
    as with a VPN that starts after the daemon.
    """
    listener = socket.socket(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            listener.bind((host, port))
        except OSError as error:
            if error.errno != errno.EADDRNOTAVAIL or not may_be_late:
                raise
            listener.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
            listener.bind((host, port))
            log.warning("port %d answers only when this machine has the address %s", port, host)
        listener.listen(1024)
        listener.setblocking(False)
    except OSError as error:
        listener.close()
        raise Invalid(_bind_error_message(error, host, port, remedy)) from error
    return listener


def _bind_error_message(error: OSError, host: str, port: int, remedy: str) -> str:
    match error.errno:
        case errno.EADDRINUSE:
            owner = port_owners.describe_owner("tcp", port)
            return f"port {port} is in use on {host}{owner}; {remedy}"
        case errno.EADDRNOTAVAIL:
            return f"{host} is not an address of this machine; give one that is"
        case _:
            return f"cannot listen on {host}:{port}: {error.strerror}"


def source_address(remote: str) -> str:
    """Return the address of this machine from which the kernel would connect to `remote`.

    `remote` is HOST:PORT. Sends no packet to `remote`, but may ask a name server. Call it in a
    thread: it blocks. Raises Invalid.
    """
    host, port = split_host_port(remote, 1, "remote address")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as probe:
        try:
            probe.connect((host, port))
        except OSError as error:
            raise Invalid(f"this machine has no route to {remote}: {error.strerror}") from error
        except TypeError as error:  # the text cannot be encoded as a host name
            raise Invalid(f"{host[:80]!r} is neither an address nor a host name") from error
        return str(probe.getsockname()[0])
