"""Names system calls so that the next run finds them again, and says how each of them can fail."""

import contextlib
import os
import re
import sys
from pathlib import Path
from typing import NamedTuple

from tests.support.paths import ROOT

# Faults are errors of one call, or of all calls from then on ("ENOSPC+"). With "short", a write
# takes half of its bytes. With "cancel", the client hangs up. "kill" hits the calling process.
_WRITE = ("ENOSPC", "ENOSPC+", "EIO", "kill", "cancel")
_CHANGE = ("EIO", "kill", "cancel")
_READ = ("EIO",)
_OPEN = ("EMFILE", "EMFILE+")
_KERNEL = ("ENOMEM", "kill", "cancel")
_WAIT = ("cancel", "kill")

# Number on x86-64 -> name, faults, and the arguments that name the file: "d" is a descriptor, "p"
# a path, and "dp" a path that starts at a descriptor.
_CALLS = {
    0: ("read", _READ, "d"), 17: ("read", _READ, "d"), 217: ("list", _READ, "d"),
    1: ("write", (*_WRITE, "short"), "d"), 18: ("write", (*_WRITE, "short"), "d"),
    20: ("write", _WRITE, "d"), 40: ("write", _WRITE, "d"), 77: ("truncate", _CHANGE, "d"),
    74: ("sync", _WRITE, "d"), 75: ("sync", _WRITE, "d"), 306: ("sync", _WRITE, "d"),
    257: ("open", _READ + _OPEN, "dp"), 437: ("open", _READ + _OPEN, "dp"),
    4: ("stat", _READ, "p"), 6: ("stat", _READ, "p"), 262: ("stat", _READ, "dp"),
    83: ("mkdir", _WRITE, "p"), 258: ("mkdir", _WRITE, "dp"), 259: ("mknod", _WRITE, "dp"),
    82: ("rename", _WRITE, "p"), 264: ("rename", _WRITE, "dp"), 316: ("rename", _WRITE, "dp"),
    86: ("link", _WRITE, "p"), 265: ("link", _WRITE, "dp"), 266: ("symlink", _WRITE, "-dp"),
    84: ("remove", _CHANGE, "p"), 87: ("remove", _CHANGE, "p"), 263: ("remove", _CHANGE, "dp"),
    90: ("chmod", _CHANGE, "p"), 91: ("chmod", _CHANGE, "d"), 268: ("chmod", _CHANGE, "dp"),
    92: ("chown", _CHANGE, "p"), 93: ("chown", _CHANGE, "d"), 260: ("chown", _CHANGE, "dp"),
    188: ("setxattr", _WRITE, "p"), 189: ("setxattr", _WRITE, "p"), 190: ("setxattr", _WRITE, "d"),
    41: ("socket", _OPEN, ""), 53: ("socketpair", _OPEN, ""), 293: ("pipe", _OPEN, ""),
    32: ("dup", _OPEN, ""), 290: ("eventfd", _OPEN, ""), 319: ("memfd", _OPEN, ""),
    434: ("pidfd", _OPEN, ""), 428: ("open_tree", _OPEN, ""), 430: ("fsopen", _OPEN, ""),
    165: ("mount", _KERNEL, "-p"), 429: ("move_mount", _KERNEL, ""), 272: ("unshare", _KERNEL, ""),
    56: ("fork", _KERNEL, ""), 58: ("fork", _KERNEL, ""),
    44: ("send", _WAIT, ""), 46: ("send", _WAIT, ""),
    232: ("await", _WAIT, ""), 281: ("await", _WAIT, ""),  # one turn of an event loop
}  # fmt: skip
_NO_DISK = ("/proc", "/sys", "/dev", "/memfd:", "/run", sys.prefix, sys.base_prefix)
_CHANGING = re.compile(r"[0-9a-f]{12,}|(?<=[-./])[0-9]+\b|(?<=tmp)\w{8}\b|(?<=-)\w{8}(?=/|$)")


class Call(NamedTuple):
    name: str  # such as "write state/images/index.json"
    faults: tuple[str, ...]


def general(path: str, machine: Path) -> str:
    """Return `path` without the parts that differ between runs."""
    path = path.replace(f"{machine}/", "").replace(machine.parent.name, "LAB")
    return _CHANGING.sub("*", path)


def describe(thread: int, number: int, arguments: list[int], machine: Path) -> Call | None:
    """Describe the call at which `thread` has stopped. Return None if it cannot fail."""
    if number not in _CALLS:
        return None
    name, faults, shape = _CALLS[number]
    if not shape:
        return Call(name, faults)
    path = ""
    with contextlib.suppress(OSError):
        for kind, value in zip(shape, arguments, strict=False):
            if kind == "d":
                link = "cwd" if value & 0x80000000 else f"fd/{value & 0xFFFFFFFF}"
                path = os.readlink(f"/proc/{thread}/{link}")
            elif kind == "p" and (text := _text(thread, value)):
                path = os.path.join(path, text)
    if number == 257 and arguments[2] & os.O_CREAT:
        name, faults = "create", _WRITE + _OPEN
    if path.startswith("/sys/fs/cgroup") and name in ("mkdir", "write"):
        faults = _KERNEL
    elif name != "mount" and not _is_on_disk(path, machine):
        faults = tuple(fault for fault in faults if fault in _OPEN)
    return Call(f"{name} {general(path, machine)}", faults) if faults else None


def _is_on_disk(path: str, machine: Path) -> bool:
    if path.startswith(f"{machine}/"):
        return path != f"{machine}/daemon.log"
    is_code = path.startswith(str(ROOT))
    return path.startswith("/") and not path.startswith(_NO_DISK) and not is_code


def _text(thread: int, address: int) -> str:
    with open(f"/proc/{thread}/mem", "rb", buffering=0) as memory:
        return os.fsdecode(os.pread(memory.fileno(), 512, address).partition(b"\0")[0])
