"""Encodes and decodes netlink messages. Makes no I/O.

The formats are those of linux/netlink.h. Messages and attributes are padded to four bytes. Numbers
are in host byte order, except in some attributes.
"""

import errno
import functools
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from socket import AF_INET, AF_INET6, inet_pton
from typing import NamedTuple, ParamSpec, TypeVar

NLMSG_ERROR = 2
NLMSG_DONE = 3
NLM_F_REQUEST = 0x1
NLM_F_ACK = 0x4
NLM_F_DUMP_INTR = 0x10
NLM_F_DUMP = 0x300
NLM_F_REPLACE = 0x100
NLM_F_EXCL = 0x200
NLM_F_CREATE = 0x400
NLM_F_APPEND = 0x800
NLM_F_CAPPED = 0x100
NLM_F_ACK_TLVS = 0x200

_NESTED = 0x8000
_TYPE_MASK = 0x3FFF
_HEADER = struct.Struct("=IHHII")
_ATTRIBUTE = struct.Struct("=HH")
_ERROR_TEXT = 1  # NLMSGERR_ATTR_MSG: the attribute with the text of an error

Value = bytes | Mapping[int, "Value"] | Sequence[tuple[int, "Value"]]
P = ParamSpec("P")
T = TypeVar("T")


class MalformedMessage(OSError, ValueError):
    """A message of the kernel cannot be read. As an OSError, it is handled like a refusal."""

    def __init__(self, what: str) -> None:
        super().__init__(errno.EBADMSG, f"cannot read the kernel's netlink message: {what}")


def translate_parse_errors(read: Callable[P, T]) -> Callable[P, T]:
    """Make `read` raise MalformedMessage if a message is too short, or lacks an attribute."""

    @functools.wraps(read)
    def checked(*args: P.args, **named: P.kwargs) -> T:
        try:
            return read(*args, **named)
        except OSError:
            raise
        except (struct.error, LookupError, ValueError) as error:
            raise MalformedMessage(f"{read.__name__}: {error!r:.200}") from error

    return checked


class Message(NamedTuple):
    """A netlink request or answer. Requests get their sequence number when they are encoded."""

    kind: int
    flags: int
    body: bytes
    sequence: int = 0


class Ack(NamedTuple):
    """The kernel's answer to a request. `sequence` is the number of the request.

    `text` explains the error; it is "" if the kernel gives no explanation.
    """

    sequence: int
    errno: int
    text: str


def u8(number: int) -> bytes:
    return struct.pack("=B", number)


def u16(number: int) -> bytes:
    return struct.pack("=H", number)


def u32(number: int) -> bytes:
    return struct.pack("=I", number)


def be16(number: int) -> bytes:
    return struct.pack("!H", number)


def be32(number: int) -> bytes:
    return struct.pack("!I", number & 0xFFFFFFFF)


def encode_address(text: str) -> bytes:
    """Return an IP address as 4 or 16 bytes. Raises OSError if `text` is not an address."""
    return inet_pton(AF_INET6 if ":" in text else AF_INET, text)


def encode_string(string: str) -> bytes:
    """Return a string with a NUL byte at its end."""
    return string.encode() + b"\0"


def decode_u32(data: bytes | None) -> int:
    """Return the number in an attribute, or 0 if the attribute is missing or too short."""
    return struct.unpack_from("=I", data)[0] if data and len(data) >= 4 else 0


def decode_string(data: bytes) -> str:
    """Return a string without the NUL byte at its end. Bytes that are not UTF-8 are replaced."""
    return data.rstrip(b"\0").decode(errors="replace")


def encode_attribute(kind: int, value: Value) -> bytes:
    """Encode a netlink attribute. A mapping or a sequence of pairs becomes a nested attribute."""
    if not isinstance(value, bytes):
        kind |= _NESTED
        value = encode_attributes(value)
    length = 4 + len(value)
    return _ATTRIBUTE.pack(length, kind) + value + bytes(-length % 4)


def encode_attributes(values: Mapping[int, Value] | Sequence[tuple[int, Value]]) -> bytes:
    pairs = values.items() if isinstance(values, Mapping) else values
    return b"".join([encode_attribute(kind, value) for kind, value in pairs])


def encode(message: Message, sequence: int) -> bytes:
    length = 16 + len(message.body)
    head = _HEADER.pack(length, message.kind, message.flags, sequence, 0)
    return head + message.body + bytes(-length % 4)


def decode(data: bytes) -> Iterator[Message]:
    """Yield the netlink messages in one datagram. Raises MalformedMessage if it is corrupt."""
    offset = 0
    while offset + 16 <= len(data):
        length, kind, flags, sequence, _ = _HEADER.unpack_from(data, offset)
        if length < 16 or offset + length > len(data):
            raise MalformedMessage(f"{length} bytes at {offset} of {len(data)}")
        yield Message(kind, flags, data[offset + 16 : offset + length], sequence)
        offset += (length + 3) & ~3


def parse_attributes(data: bytes, offset: int = 0) -> dict[int, bytes]:
    """Return the netlink attributes in `data` from `offset` on, by type.

    If a type is repeated, the last one counts.
    """
    found: dict[int, bytes] = {}
    while offset + 4 <= len(data):
        length, kind = _ATTRIBUTE.unpack_from(data, offset)
        if length < 4:
            break
        found[kind & _TYPE_MASK] = data[offset + 4 : offset + length]
        offset += (length + 3) & ~3
    return found


def parse_list(data: bytes) -> Iterator[bytes]:
    """Yield the values of the netlink attributes in `data`, whatever their types are."""
    offset = 0
    while offset + 4 <= len(data):
        length, _ = _ATTRIBUTE.unpack_from(data, offset)
        if length < 4:
            return
        yield data[offset + 4 : offset + length]
        offset += (length + 3) & ~3


@translate_parse_errors
def parse_ack(message: Message) -> Ack:
    """Decode a message of type NLMSG_ERROR or NLMSG_DONE. `errno` is 0 if the request succeeded."""
    (code,) = struct.unpack_from("=i", message.body)
    words = ""
    if message.flags & NLM_F_ACK_TLVS:
        start = 4
        if message.kind == NLMSG_ERROR:  # it contains the request, or only the request's header
            (inner,) = struct.unpack_from("=I", message.body, 4)
            start += 16 if message.flags & NLM_F_CAPPED else (inner + 3) & ~3
        words = decode_string(parse_attributes(message.body, start).get(_ERROR_TEXT, b""))
    return Ack(message.sequence, -code, words)
