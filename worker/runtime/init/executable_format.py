"""Reads a program as the kernel does at an exec, to find out whether the exec would fail."""

import contextlib
import os
import re
import stat
import struct
from typing import NamedTuple

from worker.runtime.init.exec import NotExecutable

_REGISTERED = "/proc/sys/fs/binfmt_misc"
_HEAD = 256  # the kernel chooses the format by this many bytes
_PT_INTERP = 3
_PATH_MAX = 4096


class BinfmtHandler(NamedTuple):
    """A format that is registered with binfmt_misc: by its extension, or by magic bytes."""

    extension: str
    offset: int
    magic: bytes
    mask: bytes

    def matches(self, path: str, head: bytes) -> bool:
        if self.extension:
            return path.endswith(self.extension)
        part = head.ljust(_HEAD, b"\0")[self.offset :]
        return not any((a ^ b) & m for a, b, m in zip(part, self.magic, self.mask, strict=False))


def binfmt_handlers() -> list[BinfmtHandler]:
    """Return the formats that this machine has in addition to scripts and ELF."""
    found = []
    for name in os.listdir(_REGISTERED) if os.path.isdir(_REGISTERED) else ():
        if name not in ("register", "status"):
            with open(f"{_REGISTERED}/{name}") as file:
                fields = dict(line.strip().partition(" ")[::2] for line in file)
            magic = bytes.fromhex(fields.get("magic", ""))
            mask = bytes.fromhex(fields.get("mask", "ff" * len(magic)))
            offset = int(fields.get("offset", 0))
            found.append(BinfmtHandler(fields.get("extension", ""), offset, magic, mask))
    return found


def find_interpreter(path: str, registered: list[BinfmtHandler]) -> str:
    """Return the interpreter or dynamic linker of a program; "" if none is known.

    Raises NotExecutable if this process cannot execute the file.
    """
    if not (stat.S_ISREG(os.stat(path).st_mode) and os.access(path, os.X_OK)):
        raise NotExecutable(126, f"exec {path}: permission denied")
    # A program need not be readable, and the kernel judges damaged headers.
    with contextlib.suppress(OSError, OverflowError, struct.error), open(path, "rb") as file:
        head = file.read(_HEAD)
        if any(handler.matches(path, head) for handler in registered):
            return ""
        if script := re.match(rb"#![ \t]*([^ \t\n\0]+)", head):
            return os.fsdecode(script[1])
        if head.startswith(b"\x7fELF"):
            return _linker(file.fileno(), head)
        raise NotExecutable(126, f"exec {path}: exec format error (a script must begin with #!)")
    return ""


def _linker(fd: int, head: bytes) -> str:
    order = "<" if head[5:6] == b"\1" else ">"
    header, entry = ("32xQ14xHH", "I4xQ16xQ") if head[4:5] == b"\2" else ("28xI10xHH", "II8xI")
    table, size, count = struct.unpack_from(order + header, head)
    for number in range(count):
        data = os.pread(fd, size, table + number * size)
        kind, offset, length = struct.unpack_from(order + entry, data)
        if kind == _PT_INTERP:
            return os.fsdecode(os.pread(fd, min(length, _PATH_MAX), offset).partition(b"\0")[0])
    return ""
