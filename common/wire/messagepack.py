"""Joins encoded MessagePack values into an array, and names the errors of decoding."""

from collections.abc import Iterable

import msgspec

# What msgspec's decoders raise for corrupt data. Its own class does not cover the other two.
UNREADABLE = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)


def encode_array(parts: Iterable[bytes], count: int) -> bytes:
    """Return an array with `count` items. `parts` contain the encoded items."""
    head = b"\xdd" + count.to_bytes(4, "big")  # "array 32", the form for the longest arrays
    return b"".join((head, *parts))
