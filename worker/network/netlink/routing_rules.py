"""Creates and parses rtnetlink messages for routing rules (`ip rule`, linux/fib_rules.h)."""

import socket
import struct
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address

from worker.network.netlink.codec import (
    NLM_F_CREATE,
    NLM_F_EXCL,
    NLM_F_REQUEST,
    Message,
    Value,
    decode_string,
    decode_u32,
    encode_attributes,
    encode_string,
    parse_attributes,
    translate_parse_errors,
    u8,
    u32,
)
from worker.network.netlink.rtnl import DELRULE, GETRULE, NEWRULE, PROTO_KERNEL

_CREATE = NLM_F_REQUEST | NLM_F_CREATE | NLM_F_EXCL
_RULE = struct.Struct("=BBBBBBBBI")
_FRA_IIFNAME, _FRA_PRIORITY, _FRA_FWMARK, _FRA_TABLE, _FRA_FWMASK = 3, 6, 10, 15, 16
_FRA_SOURCE, _FRA_PROTOCOL = 2, 21
_TO_TABLE = 1


@dataclass(frozen=True, slots=True)
class RoutingRule:
    """A routing rule: packets from link `incoming` with `mark` use the routes in `table`.

    `mask`: the bits of the packet's mark to compare.
    """

    priority: int
    incoming: str
    mark: int
    mask: int
    table: int
    protocol: int = PROTO_KERNEL


def fwmark_rule(
    rule: RoutingRule, family: int = socket.AF_INET, *, delete: bool = False
) -> Message:
    """Return the netlink message that adds or deletes a routing rule.

    ip -4|-6 rule add|del pref PRIORITY iif INCOMING fwmark MARK/MASK lookup TABLE
        protocol PROTOCOL
    """
    values: dict[int, Value] = {
        _FRA_PRIORITY: u32(rule.priority),
        _FRA_IIFNAME: encode_string(rule.incoming),
        _FRA_FWMARK: u32(rule.mark),
        _FRA_FWMASK: u32(rule.mask),
        _FRA_TABLE: u32(rule.table),
        _FRA_PROTOCOL: u8(rule.protocol),
    }
    body = _RULE.pack(family, 0, 0, 0, 0, 0, 0, _TO_TABLE, 0) + encode_attributes(values)
    if delete:
        return Message(DELRULE, NLM_F_REQUEST, body)
    return Message(NEWRULE, _CREATE, body)


def source_rule(
    source: IPv4Address | IPv6Address, priority: int, table: int, *, delete: bool = False
) -> Message:
    """Return the netlink message for `ip rule add pref PRIORITY from SOURCE lookup TABLE`.

    With `delete`, it removes the rule with this priority and table, whatever its source is.
    """
    family = socket.AF_INET if source.version == 4 else socket.AF_INET6
    values: dict[int, Value] = {_FRA_PRIORITY: u32(priority), _FRA_TABLE: u32(table)}
    if not delete:
        values |= {_FRA_SOURCE: source.packed, _FRA_PROTOCOL: u8(PROTO_KERNEL)}
    bits = 0 if delete else source.max_prefixlen
    body = _RULE.pack(family, 0, bits, 0, 0, 0, 0, _TO_TABLE, 0) + encode_attributes(values)
    return Message(DELRULE, NLM_F_REQUEST, body) if delete else Message(NEWRULE, _CREATE, body)


def get_rules(family: int = socket.AF_INET) -> Message:
    """Return the netlink message for `ip -4 rule show`, or `-6`, for `NetlinkSocket.dump`."""
    return Message(GETRULE, NLM_F_REQUEST, _RULE.pack(family, 0, 0, 0, 0, 0, 0, 0, 0))


@translate_parse_errors
def parse_rule(message: Message) -> RoutingRule:
    found = parse_attributes(message.body, _RULE.size)
    return RoutingRule(
        decode_u32(found.get(_FRA_PRIORITY)),
        decode_string(found.get(_FRA_IIFNAME, b"")),
        decode_u32(found.get(_FRA_FWMARK)),
        decode_u32(found.get(_FRA_FWMASK)),
        decode_u32(found.get(_FRA_TABLE)),
        found.get(_FRA_PROTOCOL, b"\0")[0],
    )
