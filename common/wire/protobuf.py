"""Encodes and decodes Protocol Buffers, as needed for storage plugins and builds. Does no I/O.

A message is a dict with the values of its fields. A `Table` describes the fields of one type of
message. `decode` returns all fields of the table: fields that the data does not have get an empty
value (0, "", b"", {}, [], or None for a message). Fields that the table does not have are ignored.
"""

import os
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

NUMBER = "number"  # any integer, including booleans and enumerations
TEXT = "text"
PATH = "path"  # a text that may not be valid UTF-8, such as a file name
DATA = "data"  # bytes
TEXTS_BY_NAME = "texts by name"  # map<string, string>

_VARINT, _FIXED64, _BYTES, _FIXED32 = 0, 1, 2, 5
_FIXED = {_FIXED64: 8, _FIXED32: 4}


class Field(NamedTuple):
    """A field of a message.

    `kind` is one of the constants above, or the table of a message inside this message.
    """

    number: int
    kind: "str | Table"
    repeated: bool = False


Table = Mapping[str, Field]
_ENTRY: Table = {"key": Field(1, TEXT), "value": Field(2, TEXT)}


class BadMessage(ValueError):
    """The data is not a valid message of the expected type."""


def encode(table: Table, message: Mapping[str, Any]) -> bytes:
    """Return `message` as bytes. Raises KeyError for a field that `table` does not have."""
    out = bytearray()
    for name, value in message.items():
        field = table[name]
        if field.kind == TEXTS_BY_NAME:
            for key, text in value.items():
                _put_bytes(out, field.number, encode(_ENTRY, {"key": key, "value": text}))
        else:
            for item in value if field.repeated else (value,):
                _put(out, field, item)
    return bytes(out)


def _put(out: bytearray, field: Field, value: Any) -> None:
    if isinstance(field.kind, str):
        if not value and not field.repeated:
            return
        if field.kind == NUMBER:
            out += _varint(field.number << 3 | _VARINT) + _varint(int(value))
        else:
            _put_bytes(
                out, field.number, value if field.kind == DATA else _bytes(field.kind, value)
            )
    elif value is not None:  # an empty message differs from a missing one
        _put_bytes(out, field.number, encode(field.kind, value))


def _bytes(kind: str, text: str) -> bytes:
    return os.fsencode(text) if kind == PATH else text.encode()


def _put_bytes(out: bytearray, number: int, data: bytes) -> None:
    out += _varint(number << 3 | _BYTES) + _varint(len(data)) + data


def _varint(value: int) -> bytes:
    value &= (1 << 64) - 1
    out = bytearray()
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def decode(table: Table, data: bytes) -> dict[str, Any]:
    """Return the message in `data`. Raises BadMessage."""
    message = {name: _nothing(field) for name, field in table.items()}
    names = {field.number: name for name, field in table.items()}
    for number, kind, value in _read(data):
        if number not in names:
            continue
        name = names[number]
        field = table[name]
        if kind != (_VARINT if field.kind == NUMBER else _BYTES):
            raise BadMessage(f"{name} is encoded as something else")
        item = _value(field.kind, value)
        if field.kind == TEXTS_BY_NAME:
            message[name][item["key"]] = item["value"]
        elif field.repeated:
            message[name].append(item)
        else:
            message[name] = item
    return message


def _nothing(field: Field) -> Any:
    if field.repeated:
        return []
    if field.kind == TEXTS_BY_NAME:
        return {}
    if field.kind in (TEXT, PATH, DATA):
        return b"" if field.kind == DATA else ""
    return 0 if field.kind == NUMBER else None


def _value(kind: str | Table, value: int | bytes) -> Any:
    if isinstance(value, int):
        return value - (1 << 64) if value >> 63 else value
    if kind == DATA:
        return value
    if kind == PATH:
        return os.fsdecode(value)
    if kind == TEXT:
        try:
            return value.decode()
        except UnicodeDecodeError as error:
            raise BadMessage("a text is not UTF-8") from error
    return decode(_ENTRY if isinstance(kind, str) else kind, value)


def _read(data: bytes) -> Iterator[tuple[int, int, int | bytes]]:
    """Yield the number, encoding and value of each field in `data`."""
    place = 0
    while place < len(data):
        key, place = _read_varint(data, place)
        kind = key & 7
        if kind == _VARINT:
            value, place = _read_varint(data, place)
            yield key >> 3, kind, value
            continue
        if kind == _BYTES:
            size, place = _read_varint(data, place)
        elif kind in _FIXED:
            size = _FIXED[kind]
        else:
            raise BadMessage(f"encoding {kind} is not known")
        if place + size > len(data):
            raise BadMessage("it ends too early")
        yield key >> 3, kind, data[place : place + size]
        place += size


def _read_varint(data: bytes, place: int) -> tuple[int, int]:
    value = 0
    for shift in range(0, 70, 7):
        if place >= len(data):
            raise BadMessage("it ends too early")
        byte = data[place]
        place += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value & ((1 << 64) - 1), place
    raise BadMessage("a number is too long")


class Codec:
    """Encodes and decodes messages for grpclib. Refuses to decode more than `most` bytes."""

    __content_subtype__ = "proto"

    def __init__(self, most: int) -> None:
        self._most = most

    def encode(self, message: Mapping[str, Any], message_type: Table) -> bytes:
        return encode(message_type, message)

    def decode(self, data: bytes, message_type: Table) -> dict[str, Any]:
        if len(data) > self._most:
            raise BadMessage(f"a message of {len(data)} bytes; the most is {self._most}")
        return decode(message_type, data)
