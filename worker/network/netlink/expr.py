"""Creates the expressions of nftables rules, for `nft.add_rule`. Does no I/O.

The docstrings give each in the syntax of nft(8). Registers are counted from 0, and have four bytes.
"""

import struct
from ipaddress import IPv4Network, IPv6Network
from socket import IPPROTO_TCP, IPPROTO_UDP

from worker.network.netlink.codec import (
    Message,
    Value,
    be32,
    encode_attribute,
    encode_string,
    parse_attributes,
    parse_list,
)
from worker.network.netlink.nft import IPV4, IPV6, encode_data, reused

_VERDICT_REGISTER = 0
_REGISTER = 8  # the kernel's number for the first of sixteen 4-byte registers of nftables


def _expression(name: str, values: dict[int, Value]) -> bytes:
    return encode_attribute(1, {1: encode_string(name), 2: values})


@reused
def _payload(base: int, offset: int, length: int, register: int) -> bytes:
    return _expression(
        "payload",
        {1: be32(_REGISTER + register), 2: be32(base), 3: be32(offset), 4: be32(length)},
    )


def ip_destination(register: int) -> bytes:
    """Return the expression `ip daddr`, which loads the destination address."""
    return _payload(1, 16, 4, register)


def ip_source(register: int) -> bytes:
    """Return the expression `ip saddr`, which loads the source address."""
    return _payload(1, 12, 4, register)


def ip6_destination(register: int) -> bytes:
    """Return the expression `ip6 daddr`. The address fills four registers."""
    return _payload(1, 24, 16, register)


def ip6_source(register: int) -> bytes:
    """Return the expression `ip6 saddr`. The address fills four registers."""
    return _payload(1, 8, 16, register)


def match_saddr(subnet: IPv4Network | IPv6Network, unequal: bool = False) -> list[bytes]:
    """Return the condition `ip saddr [!=] SUBNET`, or `ip6 saddr` for IPv6."""
    source = ip_source(0) if subnet.version == 4 else ip6_source(0)
    bits, start = subnet.netmask.packed, subnet.network_address.packed
    return [source, bitwise_and(0, bits), compare(0, start, unequal)]


def match_daddr(subnet: IPv4Network | IPv6Network, unequal: bool = False) -> list[bytes]:
    """Return the condition `ip daddr [!=] SUBNET`, or `ip6 daddr` for IPv6."""
    target = ip_destination(0) if subnet.version == 4 else ip6_destination(0)
    bits, start = subnet.netmask.packed, subnet.network_address.packed
    return [target, bitwise_and(0, bits), compare(0, start, unequal)]


def ether_source(register: int) -> bytes:
    """Return the expression `ether saddr`, which loads the source MAC address."""
    return _payload(0, 6, 6, register)


def match_frame_bytes(offset: int, value: bytes) -> list[bytes]:
    """Return the condition that the Ethernet header has `value` at `offset`."""
    return [_payload(0, offset, len(value), 0), compare(0, value)]


def match_packet_bytes(offset: int, value: bytes) -> list[bytes]:
    """Return the condition that the header after the Ethernet header has `value` at `offset`."""
    return [_payload(1, offset, len(value), 0), compare(0, value)]


def ether_source_suffix(register: int) -> bytes:
    """Return the expression `@ll,80,16`: the last two bytes of the source MAC address."""
    return _payload(0, 10, 2, register)


def ether_destination(register: int) -> bytes:
    """Return the expression `ether daddr`, which loads the destination MAC address."""
    return _payload(0, 0, 6, register)


def set_ether_dest_suffix(register: int) -> bytes:
    """Return the expression `@ll,16,32 set`.

    It changes the last four bytes of the destination MAC address.
    """
    return _expression(
        "payload", {2: be32(0), 3: be32(2), 4: be32(4), 5: be32(_REGISTER + register)}
    )


def destination_port(register: int) -> bytes:
    """Return the expression `th dport`, which loads the destination port."""
    return _payload(2, 2, 2, register)


def match_dport(kind: str, number: int) -> list[bytes]:
    """Return the condition `tcp dport NUMBER`, or `udp dport`."""
    code = bytes([{"tcp": IPPROTO_TCP, "udp": IPPROTO_UDP}[kind]])
    return [
        load_l4proto(0),
        compare(0, code),
        destination_port(0),
        compare(0, struct.pack("!H", number)),
    ]


def source_port(register: int) -> bytes:
    """Return the expression `th sport`, which loads the source port."""
    return _payload(2, 0, 2, register)


def match_udp_sport(number: int) -> list[bytes]:
    """Return the condition `udp sport NUMBER`."""
    udp = compare(0, bytes([IPPROTO_UDP]))
    return [load_l4proto(0), udp, source_port(0), compare(0, struct.pack("!H", number))]


def load_vni(register: int) -> bytes:
    """Return the expression `@th,96,32 & 0xffffff00`: the VNI of a VXLAN packet, and a zero."""
    return _payload(2, 12, 4, register) + bitwise_and(register, b"\xff\xff\xff\0")


@reused
def rewrite_port(register: int, *, tcp: bool, source: bool = False) -> bytes:
    """Return the expression that changes a port and the checksum: `tcp|udp dport|sport set`."""
    return _expression(
        "payload",
        {
            2: be32(2),
            3: be32(0 if source else 2),
            4: be32(2),
            5: be32(_REGISTER + register),
            6: be32(1),
            7: be32(16 if tcp else 6),
        },
    )


@reused
def load_meta(key: int, register: int) -> bytes:
    return _expression("meta", {1: be32(_REGISTER + register), 2: be32(key)})


def load_l4proto(register: int) -> bytes:
    """Return the expression `meta l4proto`, which loads the number of the protocol."""
    return load_meta(16, register)


def match_iifname(name: str, unequal: bool = False) -> list[bytes]:
    """Return the condition `iifname [!=] NAME`: the packet came from this link."""
    return [load_meta(6, 0), compare(0, name.encode().ljust(16, b"\0"), unequal)]


def iifname_lacks_prefix(beginning: str) -> list[bytes]:
    """Return the condition `iifname != "BEGINNING*"`: the packet came from another link."""
    return [load_meta(6, 0), compare(0, beginning.encode(), unequal=True)]


def match_iif_oif_prefix(beginning: str) -> list[bytes]:
    """Return the condition `iifname "BEGINNING*" oifname "BEGINNING*"`."""
    return [
        load_meta(6, 0),
        compare(0, beginning.encode()),
        load_meta(7, 0),
        compare(0, beginning.encode()),
    ]


def match_fib_oif_prefix(beginning: str) -> list[bytes]:
    """Return the condition `fib daddr oifname "BEGINNING*"`.

    The kernel would forward the packet to a link whose name begins with `beginning`.
    """
    return [_fib(0, _BY_DESTINATION, _OUT_NAME), compare(0, beginning.encode())]


def match_oifname(name: str, unequal: bool = False) -> list[bytes]:
    """Return the condition `oifname [!=] NAME`: the packet leaves through this link."""
    return [load_meta(7, 0), compare(0, name.encode().ljust(16, b"\0"), unequal)]


def load_mark(register: int) -> bytes:
    """Return the expression `meta mark`, which loads the packet's mark in host byte order."""
    return load_meta(3, register)


def set_mark(register: int) -> bytes:
    """Return the expression `meta mark set`, which sets the packet's mark."""
    return _expression("meta", {2: be32(3), 3: be32(_REGISTER + register)})


PRIORITY = 2


def set_priority(register: int) -> bytes:
    """Return the expression `meta priority set`, which sets the packet's priority."""
    return _expression("meta", {2: be32(PRIORITY), 3: be32(_REGISTER + register)})


@reused
def compare(register: int, value: bytes, unequal: bool = False) -> bytes:
    return _expression("cmp", {1: be32(_REGISTER + register), 2: be32(int(unequal)), 3: {1: value}})


@reused
def bitwise_and(register: int, bits: bytes) -> bytes:
    """Return the expression `& BITS`, which changes the register."""
    place = be32(_REGISTER + register)
    empty = bytes(len(bits))
    return _expression(
        "bitwise", {1: place, 2: place, 3: be32(len(bits)), 4: {1: bits}, 5: {1: empty}}
    )


def to_network_order(register: int) -> bytes:
    """Return the expression that changes four bytes from host to network byte order."""
    place = be32(_REGISTER + register)
    return _expression("byteorder", {1: place, 2: place, 3: be32(1), 4: be32(4), 5: be32(4)})


@reused
def load_immediate(register: int, value: bytes) -> bytes:
    """Return the expression that loads the constant `value` into a register."""
    return _expression("immediate", {1: be32(_REGISTER + register), 2: {1: value}})


def verdict(code: int) -> bytes:
    """Return the expression `accept` or `drop`."""
    return _expression("immediate", {1: be32(_VERDICT_REGISTER), 2: {2: {1: be32(code)}}})


def goto(chain: str) -> bytes:
    """Return the expression `goto CHAIN`."""
    return _expression("immediate", {1: be32(_VERDICT_REGISTER), 2: encode_data(chain)})


def lookup_map(name: str, register: int, result: int) -> bytes:
    """Return the expression `map @NAME`, which looks up a key in a map.

    `register`: where the key begins. `result`: where the value is stored.
    """
    return _expression(
        "lookup",
        {1: encode_string(name), 2: be32(_REGISTER + register), 3: be32(_REGISTER + result)},
    )


def lookup_set(name: str, register: int) -> bytes:
    """Return the condition `@NAME`: the value in the registers is in the set."""
    return _expression("lookup", {1: encode_string(name), 2: be32(_REGISTER + register)})


def iifname_not_in_set(name: str) -> list[bytes]:
    """Return the condition `iifname != @NAME`."""
    return [
        load_meta(6, 0),
        _expression("lookup", {1: encode_string(name), 2: be32(_REGISTER), 5: be32(1)}),
    ]


def add_to_set(name: str, register: int) -> bytes:
    """Return the expression `add @NAME { … }`, which adds the value in the registers to a set."""
    return _expression(
        "dynset", {1: encode_string(name), 3: be32(0), 4: be32(_REGISTER + register)}
    )


def update_set(name: str, register: int) -> bytes:
    """Return the expression `update @NAME { … }`.

    It adds the value in the registers to a set whose elements expire. If the set already has the
    value, the time until it expires starts again.
    """
    return _expression(
        "dynset", {1: encode_string(name), 3: be32(1), 4: be32(_REGISTER + register)}
    )


def lookup_verdict(name: str, register: int) -> bytes:
    """Return the expression `vmap @NAME`, which goes to the chain that the map has for the key."""
    return _expression(
        "lookup",
        {1: encode_string(name), 2: be32(_REGISTER + register), 3: be32(_VERDICT_REGISTER)},
    )


def random_number(register: int, modulus: int) -> bytes:
    """Return the expression `numgen random mod MODULUS`. The number is in host byte order."""
    return _expression("numgen", {1: be32(_REGISTER + register), 2: be32(modulus), 3: be32(1)})


def dnat(address: int, port_register: int | None = None, *, ipv6: bool = False) -> bytes:
    """Return the expression `dnat to`, with the address and port in these registers."""
    values: dict[int, Value] = {
        1: be32(1),
        2: be32(IPV6 if ipv6 else IPV4),
        3: be32(_REGISTER + address),
    }
    if port_register is not None:
        values[5] = be32(_REGISTER + port_register)
    return _expression("nat", values)


@reused
def snat(address: int, *, ipv6: bool = False) -> bytes:
    """Return the expression `snat to`, with the address in this register."""
    version = IPV6 if ipv6 else IPV4
    return _expression("nat", {1: be32(0), 2: be32(version), 3: be32(_REGISTER + address)})


def counter() -> bytes:
    """Return the expression `counter`, which counts the packets that reach it."""
    return _expression("counter", {})


def notrack() -> bytes:
    """Return the expression `notrack`, which excludes the packet from conntrack."""
    return _expression("notrack", {})


def masquerade() -> bytes:
    """Return the expression `masquerade`, which replaces the source address by the node's own."""
    return _expression("masq", {})


def reject_with_reset() -> bytes:
    """Return the expression `reject with tcp reset`."""
    return _expression("reject", {1: be32(1), 2: b"\0"})


def reject_unreachable(*, ipv6: bool = False) -> bytes:
    """Return the expression `reject with icmp type port-unreachable`, or icmpv6."""
    return _expression("reject", {1: be32(0), 2: b"\4" if ipv6 else b"\3"})


_BY_SOURCE, _BY_DESTINATION, _BY_INCOMING = 1, 2, 8
_OUT_NAME, _ADDRESS_TYPE = 2, 3


def _fib(register: int, by: int, result: int) -> bytes:
    return _expression("fib", {1: be32(_REGISTER + register), 2: be32(result), 3: be32(by)})


def fib_type(register: int, source: bool = False) -> bytes:
    """Return the expression `fib daddr type`, or `fib saddr type`, in host byte order."""
    return _fib(register, _BY_SOURCE if source else _BY_DESTINATION, _ADDRESS_TYPE)


def match_local_address(source: bool = False) -> list[bytes]:
    """Return the condition `fib daddr type local`: the packet is for an address of this machine.

    With `source`, return `fib saddr type local`: the packet is from an address of this machine.
    """
    return [fib_type(0, source), compare(0, struct.pack("=I", 2))]


def match_remote_daddr() -> list[bytes]:
    """Return the condition `fib daddr type unicast`.

    It is false for addresses of this machine, and for broadcast and multicast addresses.
    """
    return [fib_type(0), compare(0, struct.pack("=I", 1))]


def match_non_unicast_udp() -> list[list[bytes]]:
    """Return one condition each for UDP to a broadcast, an anycast and a multicast address."""
    udp = load_l4proto(0), compare(0, bytes([IPPROTO_UDP]))
    return [[*udp, fib_type(0), compare(0, struct.pack("=I", kind))] for kind in (3, 4, 5)]


def daddr_not_on_iif() -> list[bytes]:
    """Return the condition `fib daddr . iif type != local`: the link lacks the packet's address."""
    kind = _fib(0, _BY_DESTINATION | _BY_INCOMING, _ADDRESS_TYPE)
    return [kind, compare(0, struct.pack("=I", 2), unequal=True)]


def reply_not_routed_via(name: str) -> list[bytes]:
    """Return the condition `fib saddr oifname != NAME`: an answer would not take this link."""
    return [_fib(0, _BY_SOURCE, _OUT_NAME), compare(0, name.encode().ljust(16, b"\0"), True)]


def not_routed_via(name: str) -> list[bytes]:
    """Return the condition `fib daddr oifname != NAME`: the packet would not take this link."""
    return [_fib(0, _BY_DESTINATION, _OUT_NAME), compare(0, name.encode().ljust(16, b"\0"), True)]


CT_STATE, CT_DIRECTION, CT_STATUS, CT_MARK = 0, 1, 2, 3
_CT_ZONE, _ORIGINAL = 17, b"\0"


@reused
def load_ct(key: int, register: int) -> bytes:
    return _expression("ct", {1: be32(_REGISTER + register), 2: be32(key)})


def ct_zone(register: int) -> bytes:
    """Return the expression `ct original zone`, which loads the connection's zone (two bytes)."""
    return _expression("ct", {1: be32(_REGISTER + register), 2: be32(_CT_ZONE), 3: _ORIGINAL})


def set_ct_zone(register: int) -> bytes:
    """Return the expression `ct original zone set`.

    Only packets in the original direction get the zone. conntrack recognizes replies without it.
    """
    return _expression("ct", {2: be32(_CT_ZONE), 3: _ORIGINAL, 4: be32(_REGISTER + register)})


def rule_sets_ct_zone(rule: Message) -> bool:
    """Whether a rule, as the kernel lists it, sets a conntrack zone."""
    for expression in parse_list(parse_attributes(rule.body, 4).get(4, b"")):
        found = parse_attributes(expression)
        values = parse_attributes(found.get(2, b""))
        if found.get(1) == encode_string("ct") and values.get(2) == be32(_CT_ZONE) and 4 in values:
            return True
    return False


def set_ct_mark(register: int) -> bytes:
    """Return the expression `ct mark set`, which sets the connection's mark."""
    return _expression("ct", {2: be32(CT_MARK), 4: be32(_REGISTER + register)})


def match_ct_flag(key: int, bit: int, *, unset: bool = False) -> list[bytes]:
    """Return a condition like `ct state new` or `ct status dnat`; with `unset`, its opposite."""
    bits = struct.pack("=I", bit)
    return [load_ct(key, 0), bitwise_and(0, bits), compare(0, bytes(4), unequal=not unset)]


STATE_NEW = 8
NO_CONNECTION = STATE_NEW | 1  # the states new and invalid
STATUS_DNAT = 1 << 5
