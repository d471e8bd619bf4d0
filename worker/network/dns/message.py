"""Reads and writes DNS messages with one question (RFC 1035; EDNS: RFC 6891).

Messages come from containers and other DNS servers, so nothing in them is trusted. Compressed names
in questions are refused.
"""

import itertools
import struct
from collections.abc import Sequence
from ipaddress import IPv4Address, IPv6Address
from typing import NamedTuple

A, NS, SOA, PTR, TXT, AAAA, OPT, ANY, CAA = 1, 2, 6, 12, 16, 28, 41, 255, 257
INTERNET = 1
NOERROR, FORMERR, SERVFAIL, NXDOMAIN, NOTIMP, REFUSED = range(6)
BADVERS = 16  # error code of EDNS; its upper bits are in the OPT record

_HEADER = struct.Struct("!HHHHHH")
_RESPONSE, _AUTHORITATIVE, _TRUNCATED, _WANTED, _AVAILABLE = 0x8000, 0x0400, 0x0200, 0x0100, 0x0080
_OPCODE = 0x7800
_PLAIN_UDP = 512  # maximum size of a UDP answer in bytes, without EDNS
# maximum size of a UDP answer in bytes, with EDNS; usual networks do not fragment such a packet
_OUR_UDP = 1232
_MAX_NAME = 255
_SELF = b"\xc0\x0c"  # compressed form of the question's name: a pointer to it


class MalformedMessage(ValueError):
    """A DNS message or name is not valid.

    `identity`: the id for the answer; None if the message gets no answer. `code`: the error code.
    """

    def __init__(self, message: str, identity: int | None = None, code: int = FORMERR) -> None:
        super().__init__(message)
        self.identity = identity
        self.code = code


class Query(NamedTuple):
    """A DNS query. `name` is in lower case, without a final dot."""

    identity: int
    flags: int
    name: str
    kind: int
    question: bytes  # the question as it came, to be copied into the answer
    udp_size: int  # largest UDP answer that the client accepts, in bytes; 0 without EDNS
    edns: int = 0  # version of EDNS


def parse_query(data: bytes) -> Query:
    """Return the query in a DNS message. Raises MalformedMessage."""
    if len(data) < 12:
        raise MalformedMessage("shorter than a header")
    identity, flags, questions, _, _, additional = _HEADER.unpack_from(data)
    if flags & _RESPONSE:
        raise MalformedMessage("an answer, not a question")
    if flags & _OPCODE:
        raise MalformedMessage("not a standard query", identity, NOTIMP)
    if questions != 1:
        raise MalformedMessage(f"{questions} questions", identity)
    labels, end = _labels(data, 12, identity)
    if end + 4 > len(data):
        raise MalformedMessage("cut off in the question", identity)
    kind, klass = struct.unpack_from("!HH", data, end)
    if klass != INTERNET:
        raise MalformedMessage(f"class {klass}", identity, NOTIMP)
    name = ".".join(labels).lower()
    size, version = _edns(data, end + 4) if additional else (0, 0)
    return Query(
        identity=identity,
        flags=flags,
        name=name,
        kind=kind,
        question=data[12 : end + 4],
        udp_size=size,
        edns=version,
    )


def _labels(data: bytes, offset: int, identity: int) -> tuple[list[str], int]:
    labels: list[str] = []
    start = offset
    while True:
        if offset >= len(data):
            raise MalformedMessage("cut off in a name", identity)
        length = data[offset]
        if length == 0:
            return labels, offset + 1
        if length > 63 or offset + 1 + length - start > _MAX_NAME:
            raise MalformedMessage("a name too long, or compressed", identity)
        labels.append(data[offset + 1 : offset + 1 + length].decode("latin-1"))
        offset += 1 + length


def _edns(data: bytes, offset: int) -> tuple[int, int]:
    """Return the client's maximum UDP size and its EDNS version; (0, 0) without EDNS.

    The OPT record is found only if it directly follows the question.
    """
    if offset + 11 <= len(data) and data[offset] == 0:
        kind, size, _, version = struct.unpack_from("!HHBB", data, offset + 1)
        if kind == OPT:
            return max(size, _PLAIN_UDP), version
    return 0, 0


def _respond(query: Query, code: int, answers: Sequence[bytes], more: int = 0) -> bytes:
    flags = _RESPONSE | _AUTHORITATIVE | _AVAILABLE | (query.flags & _WANTED) | code & 15 | more
    edns = b""
    if query.udp_size:
        edns = struct.pack("!BHHBBHH", 0, OPT, _OUR_UDP, code >> 4, 0, 0, 0)
    head = _HEADER.pack(query.identity, flags, 1, len(answers), 0, 1 if edns else 0)
    return head + query.question + b"".join(answers) + edns


def build_response(query: Query, records: Sequence[bytes], ttl: int, stream: bool = False) -> bytes:
    """Return a DNS answer with these records. An answer that is too large is truncated.

    `stream`: whether the answer is sent by TCP, which allows 64 KiB.
    """
    packed = [
        _SELF + struct.pack("!HHIH", query.kind, INTERNET, ttl, len(data)) + data
        for data in records
    ]
    whole = _respond(query, NOERROR, packed)
    limit = 0xFFFF if stream else min(query.udp_size or _PLAIN_UDP, _OUR_UDP)
    if len(whole) <= limit:
        return whole
    room = limit - len(_respond(query, NOERROR, []))
    count = sum(size <= room for size in itertools.accumulate(map(len, packed)))
    return _respond(query, NOERROR, packed[:count], _TRUNCATED)


def build_error_response(query: Query, code: int) -> bytes:
    """Return a DNS answer with the error `code`, without records."""
    return _respond(query, code, [])


def malformed_query_response(error: MalformedMessage) -> bytes | None:
    """Return the answer to a query that could not be read; None if there should be no answer."""
    if error.identity is None:
        return None
    return _HEADER.pack(error.identity, _RESPONSE | _AVAILABLE | error.code, 0, 0, 0, 0)


def is_response_to(data: bytes, question: bytes) -> bool:
    """Whether `data` answers the message `question`.

    It must have the same id and the same question. Only an error can lack the question.
    """
    if len(data) < 12 or data[:2] != question[:2] or not data[2] & 0x80:
        return False
    if data[4:6] == b"\0\0":  # Some servers leave out the question when they return an error.
        return data[3] & 15 != NOERROR
    # Names are equal in upper and lower case. `lower` can also change the bytes of the type and
    # class, but it changes them in the same way on both sides.
    asked = question[12:].lower()
    end = asked.find(b"\0") + 5
    return data[4:6] == b"\0\1" and data[12 : 12 + end].lower() == asked[:end]


def encode_name(name: str) -> bytes:
    """Return `name` in the format of DNS messages.

    Raises MalformedMessage if a part is empty or too long, or if the whole name is too long.
    """
    parts = []
    for label in name.split("."):
        octets = label.encode("utf-8")
        if not 1 <= len(octets) <= 63:
            raise MalformedMessage(f"{name!r} is not a DNS name")
        parts.append(bytes([len(octets)]) + octets)
    whole = b"".join(parts) + b"\0"
    if len(whole) > _MAX_NAME:
        raise MalformedMessage(f"{name!r} is too long for DNS")
    return whole


def parse_reverse_name(name: str) -> str:
    """Return the IP address in a name for reverse look-ups; "" if there is none.

    Such names are `d.c.b.a.in-addr.arpa`, or 32 digits and `ip6.arpa` (RFC 3596).
    """
    labels = name.split(".")
    try:
        if labels[4:] == ["in-addr", "arpa"]:
            return str(IPv4Address(".".join(reversed(labels[:4]))))
        if labels[32:] == ["ip6", "arpa"] and all(len(label) == 1 for label in labels[:32]):
            return str(IPv6Address(bytes.fromhex("".join(reversed(labels[:32])))))
    except ValueError:
        pass
    return ""
