"""Tests the Protocol Buffers format, which storage plugins use.

The expected bytes are from the documentation of the format.
"""

import contextlib
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from common.csi import messages
from common.wire.protobuf import (
    NUMBER,
    PATH,
    TEXT,
    TEXTS_BY_NAME,
    BadMessage,
    Field,
    Table,
    decode,
    encode,
)

INNER: Table = {"number": Field(1, NUMBER)}
TABLE: Table = {
    "number": Field(1, NUMBER),
    "text": Field(2, TEXT),
    "inner": Field(3, INNER),
    "texts": Field(4, TEXT, repeated=True),
    "map": Field(5, TEXTS_BY_NAME),
    "list": Field(6, INNER, repeated=True),
    "path": Field(7, PATH),
}
NOTHING = {"number": 0, "text": "", "inner": None, "texts": [], "map": {}, "list": [], "path": ""}


@pytest.mark.parametrize(
    ("message", "data"),
    [
        ({"number": 150}, "08 96 01"),
        ({"number": -1}, "08 ff ff ff ff ff ff ff ff ff 01"),
        ({"text": "testing"}, "12 07 74 65 73 74 69 6e 67"),
        ({"inner": {"number": 150}}, "1a 03 08 96 01"),
        ({"texts": ["a", ""]}, "22 01 61 22 00"),
        ({"map": {"k": "v"}}, "2a 06 0a 01 6b 12 01 76"),
        ({"path": "a\udcff"}, "3a 02 61 ff"),
        ({"list": [{"number": 1}, {}]}, "32 02 08 01 32 00"),
    ],
)
def test_messages_are_encoded_as_documented(message: dict[str, Any], data: str) -> None:
    assert encode(TABLE, message) == bytes.fromhex(data)
    assert encode(TABLE, decode(TABLE, bytes.fromhex(data))) == bytes.fromhex(data)


def test_fields_with_default_values_are_not_written() -> None:
    """An empty message is written, because its presence has a meaning for plugins."""
    assert encode(TABLE, {"number": 0, "text": "", "inner": None, "map": {}}) == b""
    assert encode(TABLE, {"inner": {}}) == bytes.fromhex("1a 00")


def test_unknown_fields_are_ignored() -> None:
    newer = bytes.fromhex("48 05  51 0102030405060708  5d 01020304  62 01 78  08 07")
    assert decode(TABLE, newer) == NOTHING | {"number": 7}


@pytest.mark.parametrize(
    "data", ["08", "08 96", "12 07 74", "0b", "0a 01 61", "12 01 ff", "08" + "ff" * 11]
)
def test_damaged_messages_are_refused(data: str) -> None:
    with pytest.raises(BadMessage):
        decode(TABLE, bytes.fromhex(data))


@given(st.binary(max_size=60))
def test_any_bytes_are_decoded_or_refused(data: bytes) -> None:
    with contextlib.suppress(BadMessage):
        decode(messages.METHODS["Controller/CreateVolume"][0], data)
