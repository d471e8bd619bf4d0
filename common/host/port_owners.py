"""Finds the programs that use ports of this machine. Without root, some cannot be found."""

import contextlib
import os
from collections.abc import Collection, Iterator
from functools import lru_cache
from pathlib import Path

# Tables of this thread's network namespace. /proc/net has those of the process's main thread.
_TABLES = Path("/proc/thread-self/net")
_TCP_LISTEN = "0A"


def listening_ports(text: str, protocol: str) -> list[tuple[int, str]]:
    """Return (port, inode) of the listening TCP sockets or all UDP sockets in `text`.

    `text` is the content of a table such as /proc/net/tcp. Does no I/O.
    """
    rows = [line.split() for line in text.splitlines()[1:]]
    return [
        (int(row[1].rpartition(":")[2], 16), row[9])
        for row in rows
        if protocol == "udp" or row[3] == _TCP_LISTEN
    ]


def find_owners(wanted: Collection[tuple[str, int]]) -> dict[tuple[str, int], str | None]:
    """Return the names of the programs that use the ports in `wanted`, by (protocol, port).

    If root finds no program, the kernel uses the port, and the name is "". If another user finds
    none, the name is None, because the program may belong to somebody else. Unused ports are left
    out. Call it in a thread: it blocks.
    """
    found: dict[tuple[str, int], str] = {}
    for protocol in {protocol for protocol, _ in wanted}:
        for table in (protocol, f"{protocol}6"):
            for port, inode in listening_ports(_text(_TABLES / table), protocol):
                if (protocol, port) in wanted:
                    found[protocol, port] = inode
    unknown = None if os.geteuid() else ""
    return {key: _owner(inode) or unknown for key, inode in found.items()}


def describe_owner(protocol: str, port: int) -> str:
    """Return " by PROGRAM" for the program that uses the port, or "" if no program is found.

    Call it in a thread: it blocks.
    """
    holder = find_owners({(protocol, port)}).get((protocol, port))
    return f" by {holder}" if holder else ""


def list_processes() -> Iterator[tuple[int, str]]:
    """Yield the id and name of each running process."""
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        if name := _text(Path("/proc", pid, "comm")).strip():
            yield int(pid), name


@lru_cache(maxsize=100)  # cached, because callers ask for the same busy port repeatedly
def _owner(inode: str) -> str:
    """Return the name of the program that has the socket `inode`, or "" if it cannot be found.

    Only root sees the sockets of other users.
    """
    socket = f"socket:[{inode}]"
    for pid, name in list_processes():
        try:
            for fd in os.listdir(f"/proc/{pid}/fd"):
                with contextlib.suppress(FileNotFoundError):  # it was closed meanwhile
                    if os.readlink(f"/proc/{pid}/fd/{fd}") == socket:
                        return name
        except OSError:  # the process has ended, or belongs to another user
            continue
    return ""


def _text(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""
