"""Tests the image with tools that `shoal debug` uses."""

import struct

from cli.commands.containers.debug import is_static


def program(*kinds: int) -> bytes:
    """Return the beginning of an ELF file with program headers of these types."""
    head = b"\x7fELF\x02".ljust(32, b"\0") + struct.pack("<Q", 64)
    head = head.ljust(54, b"\0") + struct.pack("<HH", 56, len(kinds))
    return head.ljust(64, b"\0") + b"".join(
        struct.pack("<I", kind).ljust(56, b"\0") for kind in kinds
    )


def test_only_programs_without_an_interpreter_are_static() -> None:
    assert is_static(program(1, 1))
    assert not is_static(program(1, 3))
    assert not is_static(b"#!/bin/sh\n")
