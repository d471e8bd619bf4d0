"""Creates nftables messages: for tables, chains, rules, maps and their elements.

The docstrings contain the corresponding commands of nft(8). Only what Shoal's tables need is
supported. A table is for IPv4, unless its name is an object of the class `Ip6TableName` or
`NetdevTableName`. The numbers are those of linux/netfilter/nf_tables.h. `send_transaction` sends a
list of messages. Rules consist of the expressions of `expr.py`.
"""

import errno
import struct
import zlib
from collections.abc import Iterable, Sequence
from functools import cache, lru_cache
from typing import NamedTuple

from worker.network.netlink.codec import (
    NLM_F_APPEND,
    NLM_F_CREATE,
    NLM_F_REQUEST,
    Message,
    Value,
    be32,
    decode_string,
    encode_attribute,
    encode_attributes,
    encode_string,
    parse_attributes,
    parse_list,
    translate_parse_errors,
)
from worker.network.netlink.connection import NetlinkError, NetlinkSocket

_NFTABLES = 10 << 8
_NEWTABLE, _DELTABLE = _NFTABLES | 0, _NFTABLES | 2
_NEWCHAIN, _NEWRULE = _NFTABLES | 3, _NFTABLES | 6
_NEWSET, _NEWSETELEM, _DELSETELEM = _NFTABLES | 9, _NFTABLES | 12, _NFTABLES | 14
_GETSETELEM, _GETRULE = _NFTABLES | 13, _NFTABLES | 7
NEW_GENERATION, _GETGEN = _NFTABLES | 15, _NFTABLES | 16
_GETCHAIN, _DELCHAIN, _DELRULE = _NFTABLES | 4, _NFTABLES | 5, _NFTABLES | 8
_GETSET, _DELSET = _NFTABLES | 10, _NFTABLES | 11
_BATCH_BEGIN, _BATCH_END = 0x10, 0x11
IPV4, NETDEV, IPV6 = 2, 5, 10

ACCEPT, DROP, GOTO = 1, 0, -4
PREROUTING, INPUT, FORWARD, OUTPUT, POSTROUTING = range(5)
INGRESS, EGRESS = 0, 1  # hooks for the frames of a device, in tables of family netdev
RAW, MANGLE, DSTNAT, OUTNAT, FILTER, SRCNAT = -300, -150, -100, -100, 0, 100

# types of the fields in keys and data; `concat_types` combines several types in one number
VERDICT, IPV4_ADDR, ETHER_ADDR, PROTOCOL, SERVICE, MARK = 0xFFFFFF00, 7, 9, 12, 13, 19
IPV6_ADDR, IFNAME = 8, 41

_SET_MAP, _SET_TIMEOUT, _SET_DYNAMIC, _SET_CONCAT = 0x8, 0x10, 0x20, 0x80
# maximum number of elements in one message; they are in one attribute, which can have 64 KiB
_ELEMENTS_A_MESSAGE = 400
_ASKED_SINGLY = 2  # for more keys, it is faster to list a short set than to ask for each key
_SHORT_LIST = 64  # the first part of a list has a page or more, and room for more keys than this
# Each new sandbox needs mostly the same parts. `typed` tells the families of tables apart.
reused = lru_cache(maxsize=64, typed=True)


class Ip6TableName(str):
    """The name of an IPv6 table."""


class NetdevTableName(str):
    """The name of a table of family netdev. Each of its chains sees frames of one device."""


def table_family(table: str) -> int:
    if isinstance(table, NetdevTableName):
        return NETDEV
    return IPV6 if isinstance(table, Ip6TableName) else IPV4


class Element(NamedTuple):
    """An element of a map or set.

    `data` is the value in bytes, or the name of a chain to go to; None in a set.
    """

    key: bytes
    data: bytes | str | None


def concat_types(*types: int) -> int:
    number = 0
    for kind in types:
        number = number << 6 | kind
    return number


def _message(kind: int, flags: int, values: dict[int, Value], of: int) -> Message:
    """Return a netlink message for the address family `of`."""
    body = struct.pack("!BBH", of, 0, 0) + encode_attributes(values)
    return Message(kind, NLM_F_REQUEST | flags, body)


def send_transaction(channel: NetlinkSocket, messages: Sequence[Message]) -> None:
    """Send `messages` as one transaction: all succeed, or nothing changes. Raises NetlinkError."""
    begin = Message(_BATCH_BEGIN, NLM_F_REQUEST, struct.pack("!BBH", 0, 0, 10))
    end = Message(_BATCH_END, NLM_F_REQUEST, struct.pack("!BBH", 0, 0, 10))
    channel.transact(begin, messages, end)


@reused
def add_table(table: str) -> Message:
    """Return the netlink message for `add table ip TABLE`."""
    return _message(_NEWTABLE, NLM_F_CREATE, {1: encode_string(table)}, table_family(table))


def delete_table(table: str) -> Message:
    """Return the netlink message for `delete table ip TABLE`."""
    return _message(_DELTABLE, 0, {1: encode_string(table)}, table_family(table))


def delete_table_if_exists(channel: NetlinkSocket, table: str) -> None:
    """Remove a table with its content, if it exists."""
    try:
        send_transaction(channel, [delete_table(table)])
    except NetlinkError as error:
        if error.errno != errno.ENOENT:
            raise


def recreate_table(table: str) -> list[Message]:
    """Return netlink messages that create an empty table, in place of an existing one.

    A packet can miss the rules of both tables: see `nft_reload.py`.
    """
    return [add_table(table), delete_table(table), add_table(table)]


def ensure_active_table(table: str) -> Message:
    """Like `add_table`, but also clear the flags of an existing table, such as `dormant`."""
    return _message(
        _NEWTABLE, NLM_F_CREATE, {1: encode_string(table), 2: be32(0)}, table_family(table)
    )


def flush_table(table: str) -> Message:
    """Return the netlink message for `flush table ip TABLE`, which deletes only the rules."""
    return _message(_DELRULE, 0, {1: encode_string(table)}, table_family(table))


def delete_chain(table: str, chain: str) -> Message:
    """Return the netlink message for `delete chain ip TABLE CHAIN`."""
    return _message(
        _DELCHAIN, 0, {1: encode_string(table), 3: encode_string(chain)}, table_family(table)
    )


def delete_set(table: str, name: str) -> Message:
    """Return the netlink message for `delete set ip TABLE NAME`, or `delete map`."""
    return _message(
        _DELSET, 0, {1: encode_string(table), 2: encode_string(name)}, table_family(table)
    )


def flush_set(table: str, name: str) -> Message:
    """Return the netlink message for `flush set ip TABLE NAME`, or `flush map`."""
    return _message(
        _DELSETELEM, 0, {1: encode_string(table), 2: encode_string(name)}, table_family(table)
    )


def add_chain(table: str, chain: str) -> Message:
    """Return the netlink message for `add chain ip TABLE CHAIN`."""
    return _message(
        _NEWCHAIN,
        NLM_F_CREATE,
        {1: encode_string(table), 3: encode_string(chain)},
        table_family(table),
    )


@reused
def add_base_chain(
    table: str, chain: str, kind: str, hook: int, priority: int, device: str = ""
) -> Message:
    """Return the netlink message that adds a chain with a hook.

    add chain ip TABLE CHAIN { type KIND hook HOOK [device DEVICE] priority PRIORITY; }
    """
    place: dict[int, Value] = {1: be32(hook), 2: be32(priority)}
    if device:
        place[3] = encode_string(device)
    values: dict[int, Value] = {
        1: encode_string(table),
        3: encode_string(chain),
        4: place,
        5: be32(ACCEPT),
        7: encode_string(kind),
    }
    return _message(_NEWCHAIN, NLM_F_CREATE, values, table_family(table))


def add_map(
    table: str, name: str, key: Sequence[tuple[int, int]], data: Sequence[tuple[int, int]]
) -> Message:
    """Return the netlink message for `add map ip TABLE NAME { type KEY : DATA; }`.

    `key` and `data` are the (type, length in bytes) of each field. If there are several fields,
    each begins in a new register.
    """
    more = {6: be32(concat_types(*(kind for kind, _ in data))), 7: be32(_width(data))}
    return _new_set(table, name, key, _SET_MAP, more)


def add_set(table: str, name: str, key: Sequence[tuple[int, int]]) -> Message:
    """Return the netlink message for `add set ip TABLE NAME { type KEY; }`."""
    return _new_set(table, name, key, 0, {})


def add_dynamic_set(table: str, name: str, key: Sequence[tuple[int, int]]) -> Message:
    """Return the netlink message for `add set ip TABLE NAME { type KEY; flags dynamic; }`."""
    return _new_set(table, name, key, _SET_DYNAMIC, {})


def add_expiring_set(
    table: str, name: str, key: Sequence[tuple[int, int]], timeout_s: int, size: int = 0
) -> Message:
    """Return the netlink message that adds a set whose elements expire.

    add set ip TABLE NAME { type KEY; flags dynamic,timeout; timeout TIMEOUT; [size SIZE;] }
    """
    more = {11: struct.pack("!Q", timeout_s * 1000)}
    if size:
        more[9] = encode_attributes({1: be32(size)})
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
        1: encode_string(table),
        2: encode_string(name),
        3: be32(flags | (_SET_CONCAT if joined else 0)),
        4: be32(concat_types(*(kind for kind, _ in key))),
        5: be32(_width(key)),
        **more,
    }
    if joined:
        fields = [(1, {1: be32(length)}) for _, length in key]
        values[9] = {2: fields}
    values[10] = be32(zlib.crc32(name.encode()))
    return _message(_NEWSET, NLM_F_CREATE, values, table_family(table))


def _width(fields: Sequence[tuple[int, int]]) -> int:
    if len(fields) == 1:
        return fields[0][1]
    return sum((length + 3) & ~3 for _, length in fields)


def encode_data(data: bytes | str) -> Value:
    if isinstance(data, bytes):
        return {1: data}
    return {2: {1: be32(GOTO), 2: encode_string(data)}}


def _element(key: bytes, data: bytes | str | None) -> bytes:
    """Encode an element of a map or set.

    The result equals `encode_attribute(1, {1: {1: key}, 2: encode_data(data)})`. But this function
    is faster, which matters with tens of thousands of elements.
    """
    if isinstance(data, str):
        return encode_attribute(1, {1: {1: key}, 2: encode_data(data)})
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
    whole = encode_attribute(1, values)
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
        head = {1: encode_string(table), 2: encode_string(name)}
        body = struct.pack("!BBH", table_family(table), 0, 0) + encode_attributes(head)
        nested = encode_attribute(3 | 0x8000, listed)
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
    body = struct.pack("!BBH", table_family(table), 0, 0) + encode_attributes(
        {1: encode_string(table), 2: encode_string(chain)}
    )
    nested = encode_attribute(4 | 0x8000, b"".join(expressions))
    return Message(_NEWRULE, NLM_F_REQUEST | NLM_F_CREATE | NLM_F_APPEND, body + nested)


def get_elements(table: str, name: str) -> Message:
    """Return the request for the elements of a map or set, for `NetlinkSocket.dump`."""
    return _message(
        _GETSETELEM, 0, {1: encode_string(table), 2: encode_string(name)}, table_family(table)
    )


def _has_element(channel: NetlinkSocket, table: str, name: str, key: bytes) -> bool:
    """Whether a set has the element `key`. False also if the set does not exist."""
    try:
        channel.query(*_elements(_GETSETELEM, 0, table, name, [_element(key, None)]))
    except NetlinkError as error:
        if error.errno != errno.ENOENT:
            raise
        return False
    return True


def existing_elements(
    channel: NetlinkSocket, table: str, name: str, keys: Sequence[bytes]
) -> set[bytes]:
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
    """Return the request for all rules of a table, for `NetlinkSocket.dump`."""
    return _message(_GETRULE, 0, {1: encode_string(table)}, table_family(table))


def is_add_rule(request: Message) -> bool:
    """Whether `request` adds a rule."""
    return request.kind == _NEWRULE


def is_add_chain(request: Message) -> bool:
    """Whether `request` adds a chain."""
    return request.kind == _NEWCHAIN


def is_add_set(request: Message) -> bool:
    """Whether `request` adds a map or set."""
    return request.kind == _NEWSET


def is_add_elements(request: Message) -> bool:
    """Whether `request` adds elements to a map or set."""
    return request.kind == _NEWSETELEM


def get_sets(table: str) -> Message:
    """Return the request for the maps and sets of a table, for `NetlinkSocket.dump`."""
    return _message(_GETSET, 0, {1: encode_string(table)}, table_family(table))


@translate_parse_errors
def parse_set_name(message: Message) -> str:
    """Return the name of the map or set that a request or answer is about."""
    return decode_string(parse_attributes(message.body, 4)[2])


def get_chains(table: str) -> Message:
    """Return the request for the chains of all tables of this table's family."""
    return _message(_GETCHAIN, 0, {}, table_family(table))


class Chain(NamedTuple):
    """A chain without its rules. `base`: its type, policy, hook, priority and device, encoded."""

    table: str
    name: str
    base: tuple[bytes, ...]


@translate_parse_errors
def parse_chain(message: Message) -> Chain:
    """Decode a chain that the kernel lists, or that a request adds."""
    values = parse_attributes(message.body, 4)
    hook = parse_attributes(values.get(4, b""))
    base = values.get(7), values.get(5), hook.get(1), hook.get(2), hook.get(3)
    return Chain(decode_string(values[1]), decode_string(values[3]), tuple(filter(None, base)))


def ruleset_generation(channel: NetlinkSocket) -> int:
    """Return a number that grows by 1 with each change of nftables in the channel's namespace."""
    answer = channel.query(Message(_GETGEN, NLM_F_REQUEST, struct.pack("!BBH", 0, 0, 0)))
    return int.from_bytes(parse_attributes(answer.body, 4).get(1, b""), "big")


class BaseChain(NamedTuple):
    """A chain with a hook, through which the kernel sends packets. `policy` is DROP or ACCEPT."""

    family: int
    table: str
    name: str
    hook: int
    policy: int


@translate_parse_errors
def base_chains(channel: NetlinkSocket) -> list[BaseChain]:
    """Return the chains with a hook, of all tables and address families."""
    found = []
    for answer in channel.dump(_message(_GETCHAIN, 0, {}, 0)):
        values = parse_attributes(answer.body, 4)
        hook = parse_attributes(values.get(4, b"")).get(1)
        if hook is not None:
            policy = int.from_bytes(values.get(5, be32(ACCEPT)), "big")
            table, name = (decode_string(values[kind]) for kind in (1, 3))
            number = int.from_bytes(hook, "big")
            found.append(BaseChain(answer.body[0], table, name, number, policy))
    return found


def has_catch_all_drop(channel: NetlinkSocket, chain: BaseChain) -> bool:
    """Whether a rule of `chain` drops or rejects all packets that reach it."""
    body = struct.pack("!BBH", chain.family, 0, 0)
    names = encode_attributes({1: encode_string(chain.table), 2: encode_string(chain.name)})
    rules = [
        parse_attributes(answer.body, 4)
        for answer in channel.dump(Message(_GETRULE, NLM_F_REQUEST, body + names))
    ]
    # Old kernels ignore the chain's name in the request, and list the rules of all chains.
    rules = [rule for rule in rules if rule.get(2) == encode_string(chain.name)]
    return any(_is_refusal(rule.get(4, b"")) for rule in rules)


def read_packet_count(channel: NetlinkSocket, table: str, chain: str) -> int:
    """Return the number of packets that the `counter` expressions of a chain have seen."""
    request = _message(
        _GETRULE, 0, {1: encode_string(table), 2: encode_string(chain)}, table_family(table)
    )
    rules = (parse_attributes(answer.body, 4) for answer in channel.dump(request))
    return sum(
        int.from_bytes(parse_attributes(expression[2])[2], "big")
        for rule in rules
        if rule.get(2) == encode_string(chain)
        for expression in map(parse_attributes, parse_list(rule.get(4, b"")))
        if expression.get(1) == encode_string("counter")
    )


def _is_refusal(expressions: bytes) -> bool:
    """Whether a rule refuses all packets.

    Expressions that only count, log or comment are ignored.
    """
    for expression in map(parse_attributes, parse_list(expressions)):
        name, values = (
            expression.get(1, b"").rstrip(b"\0"),
            parse_attributes(expression.get(2, b"")),
        )
        if name == b"reject":
            return True
        if name == b"immediate":
            code = parse_attributes(parse_attributes(values.get(2, b"")).get(2, b"")).get(1)
            return code == be32(DROP)
        if name == b"target":  # a target of iptables
            return values.get(1) in (encode_string("REJECT"), encode_string("DROP"))
        if name not in (b"counter", b"log") and values.get(1) != encode_string("comment"):
            return False
    return False


def parse_elements(answers: Iterable[Message]) -> dict[bytes, bytes | str]:
    """Decode the elements of a map: key -> data, or the name of a chain to go to."""
    found: dict[bytes, bytes | str] = {}
    for answer in answers:
        for element in parse_list(parse_attributes(answer.body, 4).get(3, b"")):
            parts = parse_attributes(element)
            key, data = parse_attributes(parts.get(1, b"")), parse_attributes(parts.get(2, b""))
            if 2 in data:
                found[key.get(1, b"")] = decode_string(parse_attributes(data[2]).get(2, b""))
            else:
                found[key.get(1, b"")] = data.get(1, b"")
    return found
