"""Creates rtnetlink messages: for links, addresses, routes and neighbours.

The docstrings contain the corresponding `ip` or `bridge` commands. The numbers are those of
linux/rtnetlink.h, if_link.h and neighbour.h. For rules, see routing_rules.py.
"""

import socket
import struct
from collections.abc import Iterable
from dataclasses import dataclass
from ipaddress import (
    IPv4Address,
    IPv4Interface,
    IPv4Network,
    IPv6Address,
    IPv6Interface,
    IPv6Network,
    ip_address,
)

from worker.network.netlink.codec import (
    NLM_F_CREATE,
    NLM_F_EXCL,
    NLM_F_REPLACE,
    NLM_F_REQUEST,
    Message,
    Value,
    be16,
    decode_string,
    decode_u32,
    encode_address,
    encode_attributes,
    encode_string,
    parse_attributes,
    translate_parse_errors,
    u8,
    u16,
    u32,
)

NEWLINK, DELLINK, GETLINK, SETLINK = 16, 17, 18, 19
NEWADDR, DELADDR, GETADDR = 20, 21, 22
NEWROUTE, DELROUTE, GETROUTE = 24, 25, 26
NEWNEIGH, DELNEIGH, GETNEIGH = 28, 29, 30
NEWRULE, DELRULE, GETRULE = 32, 33, 34

_CREATE = NLM_F_REQUEST | NLM_F_CREATE | NLM_F_EXCL
_REPLACE = NLM_F_REQUEST | NLM_F_CREATE | NLM_F_REPLACE

_IFINFO = struct.Struct("=BxHiII")
_IFADDR = struct.Struct("=BBBBI")
_ROUTE = struct.Struct("=BBBBBBBBI")
_NEIGHBOUR = struct.Struct("=BxxxiHBB")
_PAIR = struct.Struct("=BxxxiHBB HH6s2x HH4s")
_PAIR6 = struct.Struct("=BxxxiHBB HH6s2x HH16s")

_UP, _NO_ARP = 0x1, 0x80
_LINK_ADDRESS, _LINK_NAME, _LINK_MTU, _LINK_MASTER = 1, 3, 4, 10
_LINK_INFO, _LINK_ALIAS, _LINK_NS_FD, _LINK_PROTINFO = 18, 20, 28, 12
_LINK_OF_FAMILY, _LINK_TX_QUEUES, _LINK_RX_QUEUES = 26, 31, 32
_INET6_ADDRESSES, _NO_ADDRESSES = 8, 1
_INFO_KIND, _INFO_DATA = 1, 2
_VETH_PEER = 1
_BRIDGE_SNOOPS = 23
# attributes of a child link; for a VLAN, attribute 1 is the VLAN's number
_LINK_PARENT, _CHILD_MODE = 5, 1
_MACVLAN_MODES = {"private": 1, "vepa": 2, "bridge": 4, "passthru": 8}
_IPVLAN_MODES = {"l2": 0, "l3": 1, "l3s": 2}
_VXLAN_ID, _VXLAN_LOCAL, _VXLAN_LEARNING, _VXLAN_PROXY, _VXLAN_PORT = 1, 4, 7, 11, 15
_PORT_HAIRPIN, _PORT_LEARNING, _PORT_ISOLATED = 4, 8, 33
# First interface number for links that are created in one namespace for another. Old kernels (6.1)
# refuse a number that is in use in the creator's namespace. Ordinary links never get such high
# numbers.
AWAY = 1 << 30
AF_BRIDGE = 7
_NO_DAD = 0x02

_NUD_REACHABLE, _NUD_NOARP, _NUD_PERMANENT = 0x02, 0x40, 0x80
_NTF_SELF, _NTF_MASTER = 0x02, 0x04
_NDA_DST, _NDA_LLADDR, _NDA_MASTER = 1, 2, 9

_RTA_DST, _RTA_OIF, _RTA_GATEWAY, _RTA_PREFSRC, _RTA_TABLE = 1, 4, 5, 7, 15
_RTA_METRIC, _LOCAL = 6, 255
_RTN_UNICAST, _RTN_LOCAL = 1, 2
_SCOPE_UNIVERSE, _SCOPE_LINK = 0, 253
_RTNH_ONLINK = 4
# This number means that the kernel created a route or rule. Shoal sets it for its own routes and
# rules, too, because systemd-networkd removes those of other programs when it starts.
PROTO_KERNEL = 2


@dataclass(frozen=True, slots=True)
class Link:
    index: int
    name: str
    mac: str
    mtu: int
    alias: str
    up: bool
    kind: str  # type of the link: bridge, vxlan, veth …; "" for hardware and loopback


@dataclass(frozen=True, slots=True)
class Address:
    index: int
    interface: IPv4Interface | IPv6Interface


def mac_bytes(mac: str) -> bytes:
    """Return a MAC address as bytes. Raises ValueError if it is not valid."""
    octets = bytes.fromhex(mac.replace(":", ""))
    if len(octets) != 6:
        raise ValueError(f"{mac!r} is not a MAC address")
    return octets


def format_mac(octets: bytes) -> str:
    return octets.hex(":")


def add_bridge(
    name: str, index: int = 0, mtu: int = 0, mac: str = "", *, snoops: bool = True
) -> Message:
    """Return the netlink message that creates a bridge.

        ip link add NAME [index INDEX] [mtu MTU] [address MAC] up type bridge [mcast_snooping 0]

    With `snoops`, the bridge sends multicast packets only to ports that asked for them. This loses
    some IPv6 neighbour requests.
    """
    info: dict[int, Value] = {_INFO_KIND: encode_string("bridge")}
    if not snoops:
        info[_INFO_DATA] = {_BRIDGE_SNOOPS: u8(0)}
    values: dict[int, Value] = {_LINK_NAME: encode_string(name), _LINK_INFO: info}
    if mtu:
        values[_LINK_MTU] = u32(mtu)
    if mac:
        values[_LINK_ADDRESS] = mac_bytes(mac)
    return Message(
        NEWLINK, _CREATE, _IFINFO.pack(0, 0, index, _UP, _UP) + encode_attributes(values)
    )


def add_vxlan(
    name: str,
    vni: int,
    local: IPv4Address,
    port: int,
    *,
    index: int = 0,
    mtu: int = 0,
    mac: str = "",
    master: int = 0,
    proxy: bool = True,
    namespace: int = -1,
) -> Message:
    """Return the netlink message that creates a VXLAN device.

        ip link add NAME … up type vxlan id VNI local LOCAL dstport PORT nolearning [proxy]

    With `namespace` (a descriptor), the device is created there, but its UDP socket stays in the
    channel's own namespace. `master` is an interface number in `namespace`.
    """
    data: dict[int, Value] = {
        _VXLAN_ID: u32(vni),
        _VXLAN_LOCAL: local.packed,
        _VXLAN_PORT: be16(port),
        _VXLAN_LEARNING: u8(0),
        _VXLAN_PROXY: u8(proxy),
    }
    values: dict[int, Value] = {
        _LINK_NAME: encode_string(name),
        _LINK_INFO: {_INFO_KIND: encode_string("vxlan"), _INFO_DATA: data},
    }
    if mtu:
        values[_LINK_MTU] = u32(mtu)
    if mac:
        values[_LINK_ADDRESS] = mac_bytes(mac)
    if master:
        values[_LINK_MASTER] = u32(master)
    if namespace >= 0:
        values[_LINK_NS_FD] = u32(namespace)
    return Message(
        NEWLINK, _CREATE, _IFINFO.pack(0, 0, index, _UP, _UP) + encode_attributes(values)
    )


def add_wireguard(name: str, index: int, namespace: int) -> Message:
    """Return the netlink message that creates a WireGuard device in `namespace` (a descriptor).

        ip link add NAME index INDEX type wireguard

    Its UDP socket stays in the channel's own namespace.
    """
    values: dict[int, Value] = {
        _LINK_NAME: encode_string(name),
        _LINK_INFO: {_INFO_KIND: encode_string("wireguard")},
        _LINK_NS_FD: u32(namespace),
    }
    return Message(NEWLINK, _CREATE, _IFINFO.pack(0, 0, index, 0, 0) + encode_attributes(values))


def add_veth(name: str, index: int, peer: str, *, mac: str, mtu: int, namespace: int) -> Message:
    """Return the netlink message that creates a veth pair.

        ip link add NAME index INDEX address MAC mtu MTU up type veth peer name PEER netns … mtu MTU

    PEER is created in `namespace` (a descriptor); it is down, and on no bridge. For a sandbox, send
    the message from inside. Then the interface number of the inner end can be chosen, and later
    messages can use this number.

    Each end has one queue, because only XDP uses more. Otherwise, the kernel would create one for
    each processor, with directories in sysfs and events for udev.
    """
    single: dict[int, Value] = {_LINK_TX_QUEUES: u32(1), _LINK_RX_QUEUES: u32(1)}
    far = _IFINFO.pack(0, 0, 0, 0, 0) + encode_attributes(
        {
            _LINK_NAME: encode_string(peer),
            _LINK_MTU: u32(mtu),
            _LINK_NS_FD: u32(namespace),
            **single,
        }
    )
    near: dict[int, Value] = {
        **single,
        _LINK_NAME: encode_string(name),
        _LINK_ADDRESS: mac_bytes(mac),
        _LINK_MTU: u32(mtu),
        _LINK_INFO: {_INFO_KIND: encode_string("veth"), _INFO_DATA: {_VETH_PEER: far}},
    }
    return Message(NEWLINK, _CREATE, _IFINFO.pack(0, 0, index, _UP, _UP) + encode_attributes(near))


def add_vlan(name: str, parent: int, number: int) -> Message:
    """Return the netlink message for `ip link add NAME link PARENT up type vlan id NUMBER`."""
    return _child("vlan", name, parent, u16(number), 0, "", -1)


def add_macvlan(
    name: str, parent: int, mode: str, *, index: int = 0, mac: str = "", namespace: int = -1
) -> Message:
    """Return the netlink message that creates a macvlan link.

    ip link add NAME link PARENT [index INDEX] [address MAC] [netns …] up type macvlan mode MODE
    """
    return _child("macvlan", name, parent, u32(_MACVLAN_MODES[mode]), index, mac, namespace)


def add_ipvlan(
    name: str, parent: int, mode: str, *, index: int = 0, mac: str = "", namespace: int = -1
) -> Message:
    """Return the netlink message that creates an ipvlan link, which has its parent's MAC address.

    ip link add NAME link PARENT … up type ipvlan mode MODE
    """
    return _child("ipvlan", name, parent, u16(_IPVLAN_MODES[mode]), index, "", namespace)


def _child(
    kind: str, name: str, parent: int, mode: bytes, index: int, mac: str, namespace: int
) -> Message:
    values: dict[int, Value] = {
        _LINK_NAME: encode_string(name),
        _LINK_PARENT: u32(parent),
        _LINK_INFO: {_INFO_KIND: encode_string(kind), _INFO_DATA: {_CHILD_MODE: mode}},
    }
    if mac:
        values[_LINK_ADDRESS] = mac_bytes(mac)
    if namespace >= 0:
        values[_LINK_NS_FD] = u32(namespace)
    return Message(
        NEWLINK, _CREATE, _IFINFO.pack(0, 0, index, _UP, _UP) + encode_attributes(values)
    )


def enslave(name: str, master: int) -> Message:
    """Return the netlink message for `ip link set NAME master MASTER up`."""
    values: dict[int, Value] = {_LINK_NAME: encode_string(name), _LINK_MASTER: u32(master)}
    return Message(
        NEWLINK, NLM_F_REQUEST, _IFINFO.pack(0, 0, 0, _UP, _UP) + encode_attributes(values)
    )


def disable_ipv6_addrgen(name: str) -> Message:
    """Return the netlink message for `ip link set NAME addrgenmode none`.

    The link then gets no automatic IPv6 address. The kernel refuses this (EAFNOSUPPORT) for a link
    without IPv6.
    """
    family: dict[int, Value] = {_INET6_ADDRESSES: u8(_NO_ADDRESSES)}
    values: dict[int, Value] = {
        _LINK_NAME: encode_string(name),
        _LINK_OF_FAMILY: {socket.AF_INET6: family},
    }
    return Message(NEWLINK, NLM_F_REQUEST, _IFINFO.pack(0, 0, 0, 0, 0) + encode_attributes(values))


def set_link_up(index: int, up: bool = True) -> Message:
    """Return the netlink message for `ip link set INDEX up`, or `down`."""
    return Message(NEWLINK, NLM_F_REQUEST, _IFINFO.pack(0, 0, index, _UP if up else 0, _UP))


def disable_arp(index: int) -> Message:
    """Return the netlink message for `ip link set INDEX arp off`.

    The link then neither sends nor answers ARP requests.
    """
    return Message(NEWLINK, NLM_F_REQUEST, _IFINFO.pack(0, 0, index, _NO_ARP, _NO_ARP))


def set_mtu(index: int, mtu: int) -> Message:
    """Return the netlink message for `ip link set INDEX mtu MTU`."""
    body = _IFINFO.pack(0, 0, index, 0, 0)
    return Message(NEWLINK, NLM_F_REQUEST, body + encode_attributes({_LINK_MTU: u32(mtu)}))


def set_mtus(links: Iterable[Link], mtu: int) -> list[Message]:
    """Return the netlink messages that give `links` this MTU, unless they have it."""
    return [set_mtu(link.index, mtu) for link in links if link.mtu != mtu]


def set_mac(index: int, mac: str) -> Message:
    """Return the netlink message for `ip link set INDEX address MAC`."""
    body = _IFINFO.pack(0, 0, index, 0, 0)
    return Message(
        NEWLINK, NLM_F_REQUEST, body + encode_attributes({_LINK_ADDRESS: mac_bytes(mac)})
    )


def set_alias(index: int, alias: str) -> Message:
    """Return the netlink message for `ip link set INDEX alias ALIAS`."""
    body = _IFINFO.pack(0, 0, index, 0, 0)
    return Message(
        NEWLINK, NLM_F_REQUEST, body + encode_attributes({_LINK_ALIAS: alias.encode()[:255]})
    )


def set_name(index: int, name: str) -> Message:
    """Return the netlink message for `ip link set INDEX name NAME`. The link must be down."""
    body = _IFINFO.pack(0, 0, index, 0, 0)
    return Message(
        NEWLINK, NLM_F_REQUEST, body + encode_attributes({_LINK_NAME: encode_string(name)})
    )


def set_isolated(index: int, on: bool) -> Message:
    """Return the netlink message for `bridge link set dev INDEX isolated on`, or `off`.

    Isolated ports of a bridge cannot reach each other.
    """
    return _set_port_flag(index, _PORT_ISOLATED, on)


def set_hairpin(index: int, on: bool) -> Message:
    """Return the netlink message for `bridge link set dev INDEX hairpin on`, or `off`."""
    return _set_port_flag(index, _PORT_HAIRPIN, on)


def set_learning(index: int, on: bool) -> Message:
    """Return the netlink message for `bridge link set dev INDEX learning on`, or `off`."""
    return _set_port_flag(index, _PORT_LEARNING, on)


def _set_port_flag(index: int, flag: int, on: bool) -> Message:
    body = _IFINFO.pack(AF_BRIDGE, 0, index, 0, 0)
    return Message(
        SETLINK, NLM_F_REQUEST, body + encode_attributes({_LINK_PROTINFO: {flag: u8(on)}})
    )


def del_link(name: str) -> Message:
    """Return the netlink message for `ip link del NAME`."""
    return Message(
        DELLINK,
        NLM_F_REQUEST,
        _IFINFO.pack(0, 0, 0, 0, 0) + encode_attributes({_LINK_NAME: encode_string(name)}),
    )


def get_link(name: str) -> Message:
    """Return the netlink message for `ip link show NAME`, for `NetlinkSocket.query`."""
    return Message(
        GETLINK,
        NLM_F_REQUEST,
        _IFINFO.pack(0, 0, 0, 0, 0) + encode_attributes({_LINK_NAME: encode_string(name)}),
    )


def get_links() -> Message:
    """Return the netlink message for `ip link show`, for `NetlinkSocket.dump`."""
    return Message(GETLINK, NLM_F_REQUEST, _IFINFO.pack(0, 0, 0, 0, 0))


def get_addresses(family: int = socket.AF_INET) -> Message:
    """Return the netlink message for `ip -4 address show`, or `-6`, for `NetlinkSocket.dump`."""
    return Message(GETADDR, NLM_F_REQUEST, _IFADDR.pack(family, 0, 0, 0, 0))


def get_routes(family: int = socket.AF_INET) -> Message:
    """Return the message for `ip -4 route show table all`, or `-6`, for `NetlinkSocket.dump`."""
    return Message(GETROUTE, NLM_F_REQUEST, _ROUTE.pack(family, 0, 0, 0, 0, 0, 0, 0, 0))


def _family(range: IPv4Network | IPv6Network) -> int:
    return socket.AF_INET if range.version == 4 else socket.AF_INET6


def _address(
    kind: int, flags: int, index: int, interface: IPv4Interface | IPv6Interface
) -> Message:
    own, network = interface.ip.packed, interface.network
    values: dict[int, Value] = {2: own, 1: own}
    if network.version == 4 and network.prefixlen < 31:
        values[4] = network.broadcast_address.packed
    own_flags = 0 if network.version == 4 else _NO_DAD
    body = _IFADDR.pack(_family(network), network.prefixlen, own_flags, 0, index)
    return Message(kind, NLM_F_REQUEST | flags, body + encode_attributes(values))


def add_address(index: int, interface: IPv4Interface | IPv6Interface) -> Message:
    """Return the netlink message that adds an address to a link.

        ip address replace INTERFACE broadcast + dev INDEX [nodad]

    IPv6 addresses get `nodad`: Shoal assigns each address only once, and duplicate address
    detection would delay their use by a second.
    """
    return _address(NEWADDR, NLM_F_CREATE | NLM_F_REPLACE, index, interface)


def del_address(index: int, interface: IPv4Interface | IPv6Interface) -> Message:
    """Return the netlink message for `ip address del INTERFACE dev INDEX`."""
    return _address(DELADDR, 0, index, interface)


def route_message(
    destination: IPv4Network | IPv6Network,
    index: int,
    gateway: IPv4Address | IPv6Address | None = None,
    *,
    source: IPv4Address | IPv6Address | None = None,
    table: int = 254,
    protocol: int = PROTO_KERNEL,
    delete: bool = False,
) -> Message:
    """Return the netlink message that adds or deletes a route.

    ip route replace|del DESTINATION [via GATEWAY onlink] dev INDEX [src SOURCE]
        table TABLE proto PROTOCOL
    """
    values: dict[int, Value] = {_RTA_OIF: u32(index), _RTA_TABLE: u32(table)}
    if destination.prefixlen:
        values[_RTA_DST] = destination.network_address.packed
    if gateway is not None:
        values[_RTA_GATEWAY] = gateway.packed
    if source is not None:
        values[_RTA_PREFSRC] = source.packed
    body = _ROUTE.pack(
        _family(destination),
        destination.prefixlen,
        0,
        0,
        min(table, 252) if table != 254 else 254,
        protocol,
        _SCOPE_LINK if gateway is None else _SCOPE_UNIVERSE,
        _RTN_UNICAST,
        _RTNH_ONLINK if gateway is not None else 0,
    )
    if delete:
        return Message(DELROUTE, NLM_F_REQUEST, body + encode_attributes(values))
    return Message(NEWROUTE, _REPLACE, body + encode_attributes(values))


def ipv6_loopback_route(index: int) -> Message:
    """Return the netlink message that adds a second route for ::1, through this link.

        ip -6 route replace local ::1 dev INDEX table local metric 4096+INDEX

    The kernel accepts replies to ::1 from a link only if such a route exists. Because of the high
    metric, the route through `lo` is still used first. The kernel always drops packets to ::1 from
    other machines.
    """
    values: dict[int, Value] = {
        _RTA_DST: IPv6Address(1).packed,
        _RTA_OIF: u32(index),
        _RTA_METRIC: u32(4096 + index),
        _RTA_TABLE: u32(_LOCAL),
    }
    body = _ROUTE.pack(socket.AF_INET6, 128, 0, 0, _LOCAL, PROTO_KERNEL, 0, _RTN_LOCAL, 0)
    return Message(NEWROUTE, _REPLACE, body + encode_attributes(values))


def _neighbour(
    delete: bool, family: int, index: int, state: int, flags: int, values: dict[int, Value]
) -> Message:
    body = _NEIGHBOUR.pack(family, index, state, flags, 0) + encode_attributes(values)
    if delete:
        return Message(DELNEIGH, NLM_F_REQUEST, body)
    return Message(NEWNEIGH, _REPLACE, body)


def neighbour_message(index: int, address: str, mac: str, delete: bool = False) -> Message:
    """Return the netlink message that adds or deletes an ARP or NDP entry.

    ip neigh replace|del ADDRESS lladdr MAC dev INDEX nud permanent
    """
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    return _pair(delete, family, index, _NUD_PERMANENT, 0, address, mac)


def vxlan_fdb_entry(
    index: int, mac: str, address: str, *, bridged: bool, delete: bool = False
) -> Message:
    """Return the netlink message that adds or deletes a VXLAN device's entry for a remote MAC.

        bridge fdb replace|del MAC dev INDEX self [master] static dst ADDRESS

    With `bridged`, the device's bridge gets an entry, too. The entries never expire. But they do
    not have the state "permanent", because a bridge would take such a MAC for its own.
    """
    flags = _NTF_SELF | (_NTF_MASTER if bridged else 0)
    return _pair(delete, AF_BRIDGE, index, _NUD_REACHABLE | _NUD_NOARP, flags, address, mac)


def _pair(
    delete: bool, family: int, index: int, state: int, flags: int, address: str, mac: str
) -> Message:
    """Return the netlink message that adds or deletes an entry with an IP address and a MAC.

    The message is encoded in one step, because there may be tens of thousands of entries.
    """
    place = encode_address(address)
    body = (_PAIR if len(place) == 4 else _PAIR6).pack(
        family,
        index,
        state,
        flags,
        0,
        10,
        _NDA_LLADDR,
        mac_bytes(mac),
        4 + len(place),
        _NDA_DST,
        place,
    )
    return Message(DELNEIGH, NLM_F_REQUEST, body) if delete else Message(NEWNEIGH, _REPLACE, body)


def bridge_fdb_entry(index: int, mac: str, delete: bool = False) -> Message:
    """Return the netlink message for `bridge fdb replace MAC dev INDEX master static`, or `del`."""
    values: dict[int, Value] = {_NDA_LLADDR: mac_bytes(mac)}
    return _neighbour(delete, AF_BRIDGE, index, _NUD_NOARP | _NUD_REACHABLE, _NTF_MASTER, values)


def get_neighbours(family: int) -> Message:
    """Return the netlink message that lists neighbours, for `NetlinkSocket.dump`.

    It corresponds to `ip neigh show` (AF_INET, AF_INET6) or `bridge fdb show` (AF_BRIDGE).
    """
    return Message(GETNEIGH, NLM_F_REQUEST, _NEIGHBOUR.pack(family, 0, 0, 0, 0))


@dataclass(frozen=True, slots=True)
class Neighbour:
    index: int
    state: int
    flags: int
    mac: str
    address: str
    master: int

    @property
    def is_permanent(self) -> bool:
        """Whether the neighbour entry never expires (state `permanent`)."""
        return bool(self.state & _NUD_PERMANENT)


@translate_parse_errors
def parse_neighbour(message: Message) -> Neighbour:
    _, index, state, flags, _ = _NEIGHBOUR.unpack_from(message.body)
    found = parse_attributes(message.body, _NEIGHBOUR.size)
    destination = found.get(_NDA_DST, b"")
    address = str(ip_address(destination)) if destination else ""
    mac = format_mac(found.get(_NDA_LLADDR, b""))
    return Neighbour(index, state, flags, mac, address, decode_u32(found.get(_NDA_MASTER)))


@translate_parse_errors
def parse_link(message: Message) -> Link:
    _, _, index, flags, _ = _IFINFO.unpack_from(message.body)
    found = parse_attributes(message.body, _IFINFO.size)
    return Link(
        index=index,
        name=decode_string(found.get(_LINK_NAME, b"")),
        mac=format_mac(found.get(_LINK_ADDRESS, b"")),
        mtu=decode_u32(found.get(_LINK_MTU)),
        alias=decode_string(found.get(_LINK_ALIAS, b"")),
        up=bool(flags & _UP),
        kind=decode_string(parse_attributes(found.get(_LINK_INFO, b"")).get(_INFO_KIND, b"")),
    )


@translate_parse_errors
def parse_address(message: Message) -> Address:
    _, length, _, _, index = _IFADDR.unpack_from(message.body)
    found = parse_attributes(message.body, _IFADDR.size)
    local = found.get(2) or found.get(1) or bytes(4)
    return Address(index, (IPv4Interface if len(local) == 4 else IPv6Interface)((local, length)))


@dataclass(frozen=True)
class Route:
    destination: IPv4Network | IPv6Network
    index: int  # interface number of the outgoing link; 0 if there is no such link, or several
    unicast: bool  # whether the route leads to other machines
    protocol: int  # number of the program that created the route
    table: int = 254
    gateway: IPv4Address | IPv6Address | None = None

    @property
    def is_kernel_route(self) -> bool:
        """Whether the kernel created this route for an address of the interface."""
        return self.protocol == PROTO_KERNEL and self.gateway is None


@translate_parse_errors
def parse_route(message: Message) -> Route:
    family, length, _, _, _, protocol, _, kind, _ = _ROUTE.unpack_from(message.body)
    found = parse_attributes(message.body, _ROUTE.size)
    sort, width = (IPv6Network, 16) if family == socket.AF_INET6 else (IPv4Network, 4)
    destination = sort((found.get(_RTA_DST, bytes(width)), length))
    index = decode_u32(found.get(_RTA_OIF))
    way = found.get(_RTA_GATEWAY)
    return Route(
        destination,
        index,
        kind == _RTN_UNICAST,
        protocol,
        decode_u32(found.get(_RTA_TABLE)),
        ip_address(way) if way else None,
    )
