"""Creates nftables messages: for tables, chains, rules, maps and their elements.

The docstrings contain the corresponding commands of nft(8). Only what Shoal's tables need is
supported. A table is for IPv4, unless its name is an object of the class `Ip6` or `Netdev`. The
numbers are those of linux/netfilter/nf_tables.h. `transaction` sends a list of messages.
"""

import errno
import struct
import zlib
from collections.abc import Iterable, Sequence
from functools import cache, lru_cache
from ipaddress import IPv4Network, IPv6Network
from socket import IPPROTO_TCP, IPPROTO_UDP
from typing import NamedTuple

from worker.network.netlink.codec import (
    NLM_F_APPEND,
    NLM_F_CREATE,
    NLM_F_REQUEST,
    Message,
    Value,
    attribute,
    attributes,
    be32,
    parse,
    parse_list,
    reader,
    text,
    untext,
)
from worker.network.netlink.connection import Channel, NetlinkError

_NFTABLES = 10 << 8
_NEWTABLE, _DELTABLE = _NFTABLES | 0, _NFTABLES | 2
_NEWCHAIN, _NEWRULE = _NFTABLES | 3, _NFTABLES | 6
_NEWSET, _NEWSETELEM, _DELSETELEM = _NFTABLES | 9, _NFTABLES | 12, _NFTABLES | 14
_GETSETELEM, _GETRULE = _NFTABLES | 13, _NFTABLES | 7
NEW_GENERATION, _GETGEN = _NFTABLES | 15, _NFTABLES | 16
_GETCHAIN, _DELCHAIN, _DELRULE = _NFTABLES | 4, _NFTABLES | 5, _NFTABLES | 8
_GETSET, _DELSET = _NFTABLES | 10, _NFTABLES | 11
_BATCH_BEGIN, _BATCH_END = 0x10, 0x11
_IPV4, _NETDEV, _IPV6 = 2, 5, 10

ACCEPT, DROP, GOTO = 1, 0, -4
PREROUTING, INPUT, FORWARD, OUTPUT, POSTROUTING = range(5)
INGRESS, EGRESS = 0, 1  # hooks for the frames of a device, in tables of family netdev
RAW, MANGLE, DSTNAT, OUTNAT, FILTER, SRCNAT = -300, -150, -100, -100, 0, 100

# types of the fields in keys and data; `concat` combines several types in one number
VERDICT, IPV4_ADDR, ETHER_ADDR, PROTOCOL, SERVICE, MARK = 0xFFFFFF00, 7, 9, 12, 13, 19
IPV6_ADDR, IFNAME = 8, 41

_SET_MAP, _SET_TIMEOUT, _SET_DYNAMIC, _SET_CONCAT = 0x8, 0x10, 0x20, 0x80
_VERDICT_REGISTER = 0
_REGISTER = 8  # the kernel's number for the first of sixteen 4-byte registers of nftables
# maximum number of elements in one message; they are in one attribute, which can have 64 KiB
_ELEMENTS_A_MESSAGE = 400
_ASKED_SINGLY = 2  # for more keys, it is faster to list a short set than to ask for each key
_SHORT_LIST = 64  # the first part of a list has a page or more, and room for more keys than this
# Each new sandbox needs mostly the same parts. `typed` tells the families of tables apart.
_reused = lru_cache(maxsize=64, typed=True)


class Ip6(str):
    """The name of an IPv6 table."""


class Netdev(str):
    """The name of a table of family netdev. Each of its chains sees frames of one device."""


def family(table: str) -> int:
    if isinstance(table, Netdev):
        return _NETDEV
    return _IPV6 if isinstance(table, Ip6) else _IPV4


class Element(NamedTuple):
    """An element of a map or set.

    `data` is the value in bytes, or the name of a chain to go to; None in a set.
    """

    key: bytes
    data: bytes | str | None


def concat(*types: int) -> int:
    number = 0
    for kind in types:
        number = number << 6 | kind
    return number


def _message(kind: int, flags: int, values: dict[int, Value], of: int) -> Message:
    """Return a netlink message for the address family `of`."""
    body = struct.pack("!BBH", of, 0, 0) + attributes(values)
    return Message(kind, NLM_F_REQUEST | flags, body)


def transaction(channel: Channel, messages: Sequence[Message]) -> None:
    """Send `messages` as one transaction: all succeed, or nothing changes. Raises NetlinkError."""
    begin = Message(_BATCH_BEGIN, NLM_F_REQUEST, struct.pack("!BBH", 0, 0, 10))
    end = Message(_BATCH_END, NLM_F_REQUEST, struct.pack("!BBH", 0, 0, 10))
    channel.transact(begin, messages, end)


@_reused
def add_table(table: str) -> Message:
    """Return the netlink message for `add table ip TABLE`."""
    return _message(_NEWTABLE, NLM_F_CREATE, {1: text(table)}, family(table))


def delete_table(table: str) -> Message:
    """Return the netlink message for `delete table ip TABLE`."""
    return _message(_DELTABLE, 0, {1: text(table)}, family(table))


def remove_table(channel: Channel, table: str) -> None:
    """Remove a table with its content, if it exists."""
    try:
        transaction(channel, [delete_table(table)])
    except NetlinkError as error:
        if error.errno != errno.ENOENT:
            raise


def fresh_table(table: str) -> list[Message]:
    """Return netlink messages that create an empty table, in place of an existing one.

    A packet can miss the rules of both tables: see `nft_reload.py`.
    """
    return [add_table(table), delete_table(table), add_table(table)]


def wake_table(table: str) -> Message:
    """Like `add_table`, but also clear the flags of an existing table, such as `dormant`."""
    return _message(_NEWTABLE, NLM_F_CREATE, {1: text(table), 2: be32(0)}, family(table))


def flush_table(table: str) -> Message:
    """Return the netlink message for `flush table ip TABLE`, which deletes only the rules."""
    return _message(_DELRULE, 0, {1: text(table)}, family(table))


def delete_chain(table: str, chain: str) -> Message:
    """Return the netlink message for `delete chain ip TABLE CHAIN`."""
    return _message(_DELCHAIN, 0, {1: text(table), 3: text(chain)}, family(table))


def delete_set(table: str, name: str) -> Message:
    """Return the netlink message for `delete set ip TABLE NAME`, or `delete map`."""
    return _message(_DELSET, 0, {1: text(table), 2: text(name)}, family(table))


def flush_set(table: str, name: str) -> Message:
    """Return the netlink message for `flush set ip TABLE NAME`, or `flush map`."""
    return _message(_DELSETELEM, 0, {1: text(table), 2: text(name)}, family(table))


def add_chain(table: str, chain: str) -> Message:
    """Return the netlink message for `add chain ip TABLE CHAIN`."""
    return _message(_NEWCHAIN, NLM_F_CREATE, {1: text(table), 3: text(chain)}, family(table))


@_reused
def add_base_chain(
    table: str, chain: str, kind: str, hook: int, priority: int, device: str = ""
) -> Message:
    """Return the netlink message that adds a chain with a hook.

    add chain ip TABLE CHAIN { type KIND hook HOOK [device DEVICE] priority PRIORITY; }
    """
    place: dict[int, Value] = {1: be32(hook), 2: be32(priority)}
    if device:
        place[3] = text(device)
    values: dict[int, Value] = {
        1: text(table),
        3: text(chain),
        4: place,
        5: be32(ACCEPT),
        7: text(kind),
    }
    return _message(_NEWCHAIN, NLM_F_CREATE, values, family(table))


def add_map(
    table: str, name: str, key: Sequence[tuple[int, int]], data: Sequence[tuple[int, int]]
) -> Message:
    """Return the netlink message for `add map ip TABLE NAME { type KEY : DATA; }`.

    `key` and `data` are the (type, length in bytes) of each field. If there are several fields,
    each begins in a new register.
    """
    more = {6: be32(concat(*(kind for kind, _ in data))), 7: be32(_width(data))}
    return _new_set(table, name, key, _SET_MAP, more)


def add_set(table: str, name: str, key: Sequence[tuple[int, int]]) -> Message:
    """Return the netlink message for `add set ip TABLE NAME { type KEY; }`."""
    return _new_set(table, name, key, 0, {})


def add_dynamic_set(table: str, name: str, key: Sequence[tuple[int, int]]) -> Message:
    """Return the netlink message for `add set ip TABLE NAME { type KEY; flags dynamic; }`."""
    return _new_set(table, name, key, _SET_DYNAMIC, {})


def add_recent_set(
    table: str, name: str, key: Sequence[tuple[int, int]], timeout_s: int, size: int = 0
) -> Message:
    """Return the netlink message that adds a set whose elements expire.

    add set ip TABLE NAME { type KEY; flags dynamic,timeout; timeout TIMEOUT; [size SIZE;] }
    """
    more = {11: struct.pack("!Q", timeout_s * 1000)}
    if size:
        more[9] = attributes({1: be32(size)})
    return _new_set(table, name, key, _SET_TIMEOUT | _SET_DYNAMIC, more)


def _new_set(
    table: str, name: str, key: Sequence[tuple[int, int]], flags: int, more: dict[int, bytes]
) -> Message:
    """Return the netlink message that adds a set or map.

    Each new set needs a number that is unique in the transaction. The number is derived from the
    set's name.
    """
    joined = len(key) > 1
    values: dict[int, Value] = {
        1: text(table),
        2: text(name),
        3: be32(flags | (_SET_CONCAT if joined else 0)),
        4: be32(concat(*(kind for kind, _ in key))),
        5: be32(_width(key)),
        **more,
    }
    if joined:
        fields = [(1, {1: be32(length)}) for _, length in key]
        values[9] = {2: fields}
    values[10] = be32(zlib.crc32(name.encode()))
    return _message(_NEWSET, NLM_F_CREATE, values, family(table))


def _width(fields: Sequence[tuple[int, int]]) -> int:
    if len(fields) == 1:
        return fields[0][1]
    return sum((length + 3) & ~3 for _, length in fields)


def _data(data: bytes | str) -> Value:
    if isinstance(data, bytes):
        return {1: data}
    return {2: {1: be32(GOTO), 2: text(data)}}


def _element(key: bytes, data: bytes | str | None) -> bytes:
    """Encode an element of a map or set.

    The result equals `attribute(1, {1: {1: key}, 2: _data(data)})`. But this function is faster,
    which matters with tens of thousands of elements.
    """
    if isinstance(data, str):
        return attribute(1, {1: {1: key}, 2: _data(data)})
    head, middle, end = _frame(len(key), -1 if data is None else len(data))
    return head + key + middle + (data or b"") + end


@cache
def _frame(key: int, data: int) -> tuple[bytes, bytes, bytes]:
    """Return the constant bytes around the key and the data of an encoded element.

    These are the bytes before the key, between the key and the data, and after the data. `key` and
    `data` are lengths in bytes. If `data` is -1, the element has only a key.
    """
    values: dict[int, Value] = {1: {1: bytes(key)}}
    if data >= 0:
        values[2] = {1: bytes(data)}
    whole = attribute(1, values)
    start = 12  # bytes of three headers: of the element, its key and the key's value
    stop = start + key
    if data < 0:
        return whole[:start], whole[stop:], b""
    second = start + ((key + 3) & ~3) + 8
    return whole[:start], whole[stop:second], whole[second + data :]


def _elements(kind: int, flags: int, table: str, name: str, parts: list[bytes]) -> list[Message]:
    messages = []
    for start in range(0, len(parts), _ELEMENTS_A_MESSAGE):
        listed = b"".join(parts[start : start + _ELEMENTS_A_MESSAGE])
        head = {1: text(table), 2: text(name)}
        body = struct.pack("!BBH", family(table), 0, 0) + attributes(head)
        nested = attribute(3 | 0x8000, listed)
        messages.append(Message(kind, NLM_F_REQUEST | flags, body + nested))
    return messages


def add_elements(table: str, name: str, elements: Iterable[Element]) -> list[Message]:
    """Return the netlink messages for `add element ip TABLE NAME { KEY : DATA, … }`."""
    parts = [_element(item.key, item.data) for item in elements]
    return _elements(_NEWSETELEM, NLM_F_CREATE, table, name, parts)


def delete_elements(table: str, name: str, keys: Iterable[bytes]) -> list[Message]:
    """Return the netlink messages for `delete element ip TABLE NAME { KEY, … }`."""
    parts = [_element(key, None) for key in keys]
    return _elements(_DELSETELEM, 0, table, name, parts)


def add_rule(table: str, chain: str, *expressions: bytes) -> Message:
    """Return the netlink message for `add rule ip TABLE CHAIN EXPRESSIONS`."""
    body = struct.pack("!BBH", family(table), 0, 0) + attributes({1: text(table), 2: text(chain)})
    nested = attribute(4 | 0x8000, b"".join(expressions))
    return Message(_NEWRULE, NLM_F_REQUEST | NLM_F_CREATE | NLM_F_APPEND, body + nested)


def get_elements(table: str, name: str) -> Message:
    """Return the request for the elements of a map or set, for `Channel.dump`."""
    return _message(_GETSETELEM, 0, {1: text(table), 2: text(name)}, family(table))


def _has_element(channel: Channel, table: str, name: str, key: bytes) -> bool:
    """Whether a set has the element `key`. False also if the set does not exist."""
    try:
        channel.ask(*_elements(_GETSETELEM, 0, table, name, [_element(key, None)]))
    except NetlinkError as error:
        if error.errno != errno.ENOENT:
            raise
        return False
    return True


def elements_among(channel: Channel, table: str, name: str, keys: Sequence[bytes]) -> set[bytes]:
    """Return those of `keys` that a set has; none if the set does not exist."""
    if len(keys) > _ASKED_SINGLY:
        try:
            parts = channel.dump(get_elements(table, name))
        except NetlinkError as error:
            if error.errno != errno.ENOENT:
                raise
            return set()
        # If the set changes between two parts of a list, the list may lack elements. A short list
        # is complete in its first part.
        if len(first := parse_elements(parts[:1])) < _SHORT_LIST:
            return first.keys() & keys
    return {key for key in keys if _has_element(channel, table, name, key)}


def get_rules(table: str) -> Message:
    """Return the request for all rules of a table, for `Channel.dump`."""
    return _message(_GETRULE, 0, {1: text(table)}, family(table))


def is_rule(request: Message) -> bool:
    """Whether `request` adds a rule."""
    return request.kind == _NEWRULE


def is_chain(request: Message) -> bool:
    """Whether `request` adds a chain."""
    return request.kind == _NEWCHAIN


def is_set(request: Message) -> bool:
    """Whether `request` adds a map or set."""
    return request.kind == _NEWSET


def is_elements(request: Message) -> bool:
    """Whether `request` adds elements to a map or set."""
    return request.kind == _NEWSETELEM


def get_sets(table: str) -> Message:
    """Return the request for the maps and sets of a table, for `Channel.dump`."""
    return _message(_GETSET, 0, {1: text(table)}, family(table))


@reader
def set_name(message: Message) -> str:
    """Return the name of the map or set that a request or answer is about."""
    return untext(parse(message.body, 4)[2])


def get_chains(table: str) -> Message:
    """Return the request for the chains of all tables of this table's family."""
    return _message(_GETCHAIN, 0, {}, family(table))


class Chain(NamedTuple):
    """A chain without its rules. `base`: its type, policy, hook, priority and device, encoded."""

    table: str
    name: str
    base: tuple[bytes, ...]


@reader
def parse_chain(message: Message) -> Chain:
    """Decode a chain that the kernel lists, or that a request adds."""
    values = parse(message.body, 4)
    hook = parse(values.get(4, b""))
    base = values.get(7), values.get(5), hook.get(1), hook.get(2), hook.get(3)
    return Chain(untext(values[1]), untext(values[3]), tuple(filter(None, base)))


def generation(channel: Channel) -> int:
    """Return a number that grows by 1 with each change of nftables in the channel's namespace."""
    answer = channel.ask(Message(_GETGEN, NLM_F_REQUEST, struct.pack("!BBH", 0, 0, 0)))
    return int.from_bytes(parse(answer.body, 4).get(1, b""), "big")


class BaseChain(NamedTuple):
    """A chain with a hook, through which the kernel sends packets. `policy` is DROP or ACCEPT."""

    family: int
    table: str
    name: str
    hook: int
    policy: int


@reader
def base_chains(channel: Channel) -> list[BaseChain]:
    """Return the chains with a hook, of all tables and address families."""
    found = []
    for answer in channel.dump(_message(_GETCHAIN, 0, {}, 0)):
        values = parse(answer.body, 4)
        hook = parse(values.get(4, b"")).get(1)
        if hook is not None:
            policy = int.from_bytes(values.get(5, be32(ACCEPT)), "big")
            table, name = (untext(values[kind]) for kind in (1, 3))
            number = int.from_bytes(hook, "big")
            found.append(BaseChain(answer.body[0], table, name, number, policy))
    return found


def refuses_the_rest(channel: Channel, chain: BaseChain) -> bool:
    """Whether the last rule of `chain` drops or rejects all packets that reach it."""
    body = struct.pack("!BBH", chain.family, 0, 0)
    names = attributes({1: text(chain.table), 2: text(chain.name)})
    rules = [
        parse(answer.body, 4)
        for answer in channel.dump(Message(_GETRULE, NLM_F_REQUEST, body + names))
    ]
    # Old kernels ignore the chain's name in the request, and list the rules of all chains.
    rules = [rule for rule in rules if rule.get(2) == text(chain.name)]
    return bool(rules) and _is_refusal(rules[-1].get(4, b""))


def counted(channel: Channel, table: str, chain: str) -> int:
    """Return the number of packets that the `counter` expressions of a chain have seen."""
    request = _message(_GETRULE, 0, {1: text(table), 2: text(chain)}, family(table))
    rules = (parse(answer.body, 4) for answer in channel.dump(request))
    return sum(
        int.from_bytes(parse(expression[2])[2], "big")
        for rule in rules
        if rule.get(2) == text(chain)
        for expression in map(parse, parse_list(rule.get(4, b"")))
        if expression.get(1) == text("counter")
    )


def _is_refusal(expressions: bytes) -> bool:
    """Whether a rule refuses all packets.

    Expressions that only count, log or comment are ignored.
    """
    for expression in map(parse, parse_list(expressions)):
        name, values = expression.get(1, b"").rstrip(b"\0"), parse(expression.get(2, b""))
        if name == b"reject":
            return True
        if name == b"immediate":
            code = parse(parse(values.get(2, b"")).get(2, b"")).get(1)
            return code == be32(DROP)
        if name == b"target":  # a target of iptables
            return values.get(1) in (text("REJECT"), text("DROP"))
        if name not in (b"counter", b"log") and values.get(1) != text("comment"):
            return False
    return False


def parse_elements(answers: Iterable[Message]) -> dict[bytes, bytes | str]:
    """Decode the elements of a map: key -> data, or the name of a chain to go to."""
    found: dict[bytes, bytes | str] = {}
    for answer in answers:
        for element in parse_list(parse(answer.body, 4).get(3, b"")):
            parts = parse(element)
            key, data = parse(parts.get(1, b"")), parse(parts.get(2, b""))
            if 2 in data:
                found[key.get(1, b"")] = untext(parse(data[2]).get(2, b""))
            else:
                found[key.get(1, b"")] = data.get(1, b"")
    return found


# Expressions of rules. Registers are counted from 0, and have four bytes each.


def _expression(name: str, values: dict[int, Value]) -> bytes:
    return attribute(1, {1: text(name), 2: values})


@_reused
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


def from_subnet(subnet: IPv4Network | IPv6Network, unequal: bool = False) -> list[bytes]:
    """Return the condition `ip saddr [!=] SUBNET`, or `ip6 saddr` for IPv6."""
    source = ip_source(0) if subnet.version == 4 else ip6_source(0)
    bits, start = subnet.netmask.packed, subnet.network_address.packed
    return [source, mask(0, bits), compare(0, start, unequal)]


def to_subnet(subnet: IPv4Network | IPv6Network, unequal: bool = False) -> list[bytes]:
    """Return the condition `ip daddr [!=] SUBNET`, or `ip6 daddr` for IPv6."""
    target = ip_destination(0) if subnet.version == 4 else ip6_destination(0)
    bits, start = subnet.netmask.packed, subnet.network_address.packed
    return [target, mask(0, bits), compare(0, start, unequal)]


def ether_source(register: int) -> bytes:
    """Return the expression `ether saddr`, which loads the source MAC address."""
    return _payload(0, 6, 6, register)


def frame_has(offset: int, value: bytes) -> list[bytes]:
    """Return the condition that the Ethernet header has `value` at `offset`."""
    return [_payload(0, offset, len(value), 0), compare(0, value)]


def packet_has(offset: int, value: bytes) -> list[bytes]:
    """Return the condition that the header after the Ethernet header has `value` at `offset`."""
    return [_payload(1, offset, len(value), 0), compare(0, value)]


def ether_source_end(register: int) -> bytes:
    """Return the expression `@ll,80,16`: the last two bytes of the source MAC address."""
    return _payload(0, 10, 2, register)


def ether_destination(register: int) -> bytes:
    """Return the expression `ether daddr`, which loads the destination MAC address."""
    return _payload(0, 0, 6, register)


def set_ether_destination_end(register: int) -> bytes:
    """Return the expression `@ll,16,32 set`.

    It changes the last four bytes of the destination MAC address.
    """
    return _expression(
        "payload", {2: be32(0), 3: be32(2), 4: be32(4), 5: be32(_REGISTER + register)}
    )


def port(register: int) -> bytes:
    """Return the expression `th dport`, which loads the destination port."""
    return _payload(2, 2, 2, register)


def to_port(kind: str, number: int) -> list[bytes]:
    """Return the condition `tcp dport NUMBER`, or `udp dport`."""
    code = bytes([{"tcp": IPPROTO_TCP, "udp": IPPROTO_UDP}[kind]])
    return [protocol(0), compare(0, code), port(0), compare(0, struct.pack("!H", number))]


def source_port(register: int) -> bytes:
    """Return the expression `th sport`, which loads the source port."""
    return _payload(2, 0, 2, register)


def from_udp_port(number: int) -> list[bytes]:
    """Return the condition `udp sport NUMBER`."""
    udp = compare(0, bytes([IPPROTO_UDP]))
    return [protocol(0), udp, source_port(0), compare(0, struct.pack("!H", number))]


def vni(register: int) -> bytes:
    """Return the expression `@th,96,32 & 0xffffff00`: the VNI of a VXLAN packet, and a zero."""
    return _payload(2, 12, 4, register) + mask(register, b"\xff\xff\xff\0")


@_reused
def set_port(register: int, *, tcp: bool, source: bool = False) -> bytes:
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


@_reused
def meta(key: int, register: int) -> bytes:
    return _expression("meta", {1: be32(_REGISTER + register), 2: be32(key)})


def protocol(register: int) -> bytes:
    """Return the expression `meta l4proto`, which loads the number of the protocol."""
    return meta(16, register)


def incoming(name: str, unequal: bool = False) -> list[bytes]:
    """Return the condition `iifname [!=] NAME`: the packet came from this link."""
    return [meta(6, 0), compare(0, name.encode().ljust(16, b"\0"), unequal)]


def not_incoming_from(beginning: str) -> list[bytes]:
    """Return the condition `iifname != "BEGINNING*"`: the packet came from another link."""
    return [meta(6, 0), compare(0, beginning.encode(), unequal=True)]


def between(beginning: str) -> list[bytes]:
    """Return the condition `iifname "BEGINNING*" oifname "BEGINNING*"`."""
    return [meta(6, 0), compare(0, beginning.encode()), meta(7, 0), compare(0, beginning.encode())]


def leads_to(beginning: str) -> list[bytes]:
    """Return the condition `fib daddr oifname "BEGINNING*"`.

    The kernel would forward the packet to a link whose name begins with `beginning`.
    """
    return [_fib(0, _BY_DESTINATION, _OUT_NAME), compare(0, beginning.encode())]


def outgoing(name: str, unequal: bool = False) -> list[bytes]:
    """Return the condition `oifname [!=] NAME`: the packet leaves through this link."""
    return [meta(7, 0), compare(0, name.encode().ljust(16, b"\0"), unequal)]


def mark(register: int) -> bytes:
    """Return the expression `meta mark`, which loads the packet's mark in host byte order."""
    return meta(3, register)


def set_mark(register: int) -> bytes:
    """Return the expression `meta mark set`, which sets the packet's mark."""
    return _expression("meta", {2: be32(3), 3: be32(_REGISTER + register)})


PRIORITY = 2


def set_priority(register: int) -> bytes:
    """Return the expression `meta priority set`, which sets the packet's priority."""
    return _expression("meta", {2: be32(PRIORITY), 3: be32(_REGISTER + register)})


@_reused
def compare(register: int, value: bytes, unequal: bool = False) -> bytes:
    return _expression("cmp", {1: be32(_REGISTER + register), 2: be32(int(unequal)), 3: {1: value}})


@_reused
def mask(register: int, bits: bytes) -> bytes:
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


@_reused
def load(register: int, value: bytes) -> bytes:
    """Return the expression that loads the constant `value` into a register."""
    return _expression("immediate", {1: be32(_REGISTER + register), 2: {1: value}})


def verdict(code: int) -> bytes:
    """Return the expression `accept` or `drop`."""
    return _expression("immediate", {1: be32(_VERDICT_REGISTER), 2: {2: {1: be32(code)}}})


def goto(chain: str) -> bytes:
    """Return the expression `goto CHAIN`."""
    return _expression("immediate", {1: be32(_VERDICT_REGISTER), 2: _data(chain)})


def lookup(name: str, register: int, result: int) -> bytes:
    """Return the expression `map @NAME`, which looks up a key in a map.

    `register`: where the key begins. `result`: where the value is stored.
    """
    return _expression(
        "lookup", {1: text(name), 2: be32(_REGISTER + register), 3: be32(_REGISTER + result)}
    )


def lookup_set(name: str, register: int) -> bytes:
    """Return the condition `@NAME`: the value in the registers is in the set."""
    return _expression("lookup", {1: text(name), 2: be32(_REGISTER + register)})


def incoming_not_in(name: str) -> list[bytes]:
    """Return the condition `iifname != @NAME`."""
    return [meta(6, 0), _expression("lookup", {1: text(name), 2: be32(_REGISTER), 5: be32(1)})]


def note(name: str, register: int) -> bytes:
    """Return the expression `add @NAME { … }`, which adds the value in the registers to a set."""
    return _expression("dynset", {1: text(name), 3: be32(0), 4: be32(_REGISTER + register)})


def note_recent(name: str, register: int) -> bytes:
    """Return the expression `update @NAME { … }`.

    It adds the value in the registers to a set whose elements expire. If the set already has the
    value, the time until it expires starts again.
    """
    return _expression("dynset", {1: text(name), 3: be32(1), 4: be32(_REGISTER + register)})


def lookup_verdict(name: str, register: int) -> bytes:
    """Return the expression `vmap @NAME`, which goes to the chain that the map has for the key."""
    return _expression(
        "lookup", {1: text(name), 2: be32(_REGISTER + register), 3: be32(_VERDICT_REGISTER)}
    )


def random_number(register: int, modulus: int) -> bytes:
    """Return the expression `numgen random mod MODULUS`. The number is in host byte order."""
    return _expression("numgen", {1: be32(_REGISTER + register), 2: be32(modulus), 3: be32(1)})


def dnat(address: int, port_register: int | None = None, *, ipv6: bool = False) -> bytes:
    """Return the expression `dnat to`, with the address and port in these registers."""
    values: dict[int, Value] = {
        1: be32(1),
        2: be32(_IPV6 if ipv6 else _IPV4),
        3: be32(_REGISTER + address),
    }
    if port_register is not None:
        values[5] = be32(_REGISTER + port_register)
    return _expression("nat", values)


@_reused
def snat(address: int, *, ipv6: bool = False) -> bytes:
    """Return the expression `snat to`, with the address in this register."""
    version = _IPV6 if ipv6 else _IPV4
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


def reset() -> bytes:
    """Return the expression `reject with tcp reset`."""
    return _expression("reject", {1: be32(1), 2: b"\0"})


def unreachable(*, ipv6: bool = False) -> bytes:
    """Return the expression `reject with icmp type port-unreachable`, or icmpv6."""
    return _expression("reject", {1: be32(0), 2: b"\4" if ipv6 else b"\3"})


_BY_SOURCE, _BY_DESTINATION, _BY_INCOMING = 1, 2, 8
_OUT_NAME, _ADDRESS_TYPE = 2, 3


def _fib(register: int, by: int, result: int) -> bytes:
    return _expression("fib", {1: be32(_REGISTER + register), 2: be32(result), 3: be32(by)})


def fib_type(register: int, source: bool = False) -> bytes:
    """Return the expression `fib daddr type`, or `fib saddr type`, in host byte order."""
    return _fib(register, _BY_SOURCE if source else _BY_DESTINATION, _ADDRESS_TYPE)


def local(source: bool = False) -> list[bytes]:
    """Return the condition `fib daddr type local`: the packet is for an address of this machine.

    With `source`, return `fib saddr type local`: the packet is from an address of this machine.
    """
    return [fib_type(0, source), compare(0, struct.pack("=I", 2))]


def to_other_machine() -> list[bytes]:
    """Return the condition `fib daddr type unicast`.

    It is false for addresses of this machine, and for broadcast and multicast addresses.
    """
    return [fib_type(0), compare(0, struct.pack("=I", 1))]


def not_for_incoming() -> list[bytes]:
    """Return the condition `fib daddr . iif type != local`: the link lacks the packet's address."""
    kind = _fib(0, _BY_DESTINATION | _BY_INCOMING, _ADDRESS_TYPE)
    return [kind, compare(0, struct.pack("=I", 2), unequal=True)]


def answer_misses(name: str) -> list[bytes]:
    """Return the condition `fib saddr oifname != NAME`: an answer would not take this link."""
    return [_fib(0, _BY_SOURCE, _OUT_NAME), compare(0, name.encode().ljust(16, b"\0"), True)]


def leads_past(name: str) -> list[bytes]:
    """Return the condition `fib daddr oifname != NAME`: the packet would not take this link."""
    return [_fib(0, _BY_DESTINATION, _OUT_NAME), compare(0, name.encode().ljust(16, b"\0"), True)]


CT_STATE, CT_DIRECTION, CT_STATUS, CT_MARK = 0, 1, 2, 3
_CT_ZONE, _ORIGINAL = 17, b"\0"


@_reused
def ct(key: int, register: int) -> bytes:
    return _expression("ct", {1: be32(_REGISTER + register), 2: be32(key)})


def ct_zone(register: int) -> bytes:
    """Return the expression `ct original zone`, which loads the connection's zone (two bytes)."""
    return _expression("ct", {1: be32(_REGISTER + register), 2: be32(_CT_ZONE), 3: _ORIGINAL})


def set_ct_zone(register: int) -> bytes:
    """Return the expression `ct original zone set`.

    Only packets in the original direction get the zone. conntrack recognizes replies without it.
    """
    return _expression("ct", {2: be32(_CT_ZONE), 3: _ORIGINAL, 4: be32(_REGISTER + register)})


def sets_ct_zone(rule: Message) -> bool:
    """Whether a rule, as the kernel lists it, sets a conntrack zone."""
    for expression in parse_list(parse(rule.body, 4).get(4, b"")):
        found = parse(expression)
        values = parse(found.get(2, b""))
        if found.get(1) == text("ct") and values.get(2) == be32(_CT_ZONE) and 4 in values:
            return True
    return False


def set_ct_mark(register: int) -> bytes:
    """Return the expression `ct mark set`, which sets the connection's mark."""
    return _expression("ct", {2: be32(CT_MARK), 4: be32(_REGISTER + register)})


def ct_bit(key: int, bit: int, *, unset: bool = False) -> list[bytes]:
    """Return a condition like `ct state new` or `ct status dnat`; with `unset`, its opposite."""
    bits = struct.pack("=I", bit)
    return [ct(key, 0), mask(0, bits), compare(0, bytes(4), unequal=not unset)]


STATE_NEW = 8
NO_CONNECTION = STATE_NEW | 1  # the states new and invalid
STATUS_DNAT = 1 << 5
