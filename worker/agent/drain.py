"""Lets a task answer its last requests before it gets its stop signal.

The leader tells a node to stop a task only when no node sends it new requests any more
(`manager/dispatcher/stop_barrier.py`). So a task without connections can stop at once.
"""

import asyncio
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from io import RawIOBase
from ipaddress import IPv6Address, ip_address
from itertools import islice
from pathlib import Path

from common.protocol.dispatcher import DRAIN_S

_LOOK_S = 0.025
_SHORT_READ = 4096 - 512  # bytes; the smallest page, less room for two lines
# States in /proc/net/tcp, from the kernel's tcp_states.h. With FIN_WAIT2, TIME_WAIT and CLOSE, the
# server has sent everything. A UDP socket without a peer has the state CLOSE.
_CLOSE, _LISTEN = "07", "0A"
_ANSWERED = ("05", "06", _CLOSE)


async def drain(pid: int) -> None:
    """Wait until the network namespace of process `pid` has no requests, but at most DRAIN_S."""
    with suppress(TimeoutError):
        async with asyncio.timeout(DRAIN_S):
            # The kernel sends no notification when a namespace's last connection ends.
            while not await asyncio.to_thread(_looks_idle, Path(f"/proc/{pid}/net")):  # noqa: ASYNC110
                await asyncio.sleep(_LOOK_S)


def is_idle(tcp: Iterable[str], udp: Iterable[str]) -> bool:
    """Whether the task has listening TCP sockets, no open connections to them, and no UDP server.

    `tcp` and `udp` are lines of /proc/net.

    Without a TCP server nothing is known: a runtime such as gVisor has its own sockets. The kernel
    lists the servers of each IP version first, so a busy task's list is not read to its end.
    """
    ports: set[str] = set()
    for address, port, state in map(_socket, tcp):
        if state == _LISTEN and not _is_loopback(address):
            ports.add(port)
        elif port in ports and state not in (_LISTEN, *_ANSWERED):
            return False
    return bool(ports) and all(
        state != _CLOSE or _is_loopback(address) for address, _, state in map(_socket, udp)
    )


def _looks_idle(directory: Path) -> bool:
    try:
        counts = _counts(directory)
        # Each list of TCP sockets searches those of all namespaces, which takes 3 ms. Mostly, a
        # task uses one IP version, and the only IPv4 socket is the resolver's. If it is a server's
        # instead, it has no connection.
        tcp = [name for name, few in (("tcp", 1), ("tcp6", 0)) if counts.get(name, 0) > few]
        udp = [name for name in ("udp", "udp6") if name in counts]
        return is_idle(_lines(directory, tcp), _lines(directory, udp))
    except OSError:
        return False


def _counts(directory: Path) -> dict[str, int]:
    """Return the number of sockets in each list, from lines such as "TCP6: inuse 2"."""
    text = (directory / "sockstat").read_text()
    with suppress(FileNotFoundError):  # IPv6 is disabled
        text += (directory / "sockstat6").read_text()
    return {name.lower(): int(count) for name, count in re.findall(r"(\w+): inuse (\d+)", text)}


def _lines(directory: Path, names: Iterable[str]) -> Iterator[str]:
    for name in names:
        with (directory / name).open("rb", buffering=0) as file:
            yield from islice(_read_lines(file), 1, None)


def _read_lines(file: RawIOBase) -> Iterator[str]:
    """Yield the lines of a list of sockets, without a read at its end.

    That read would search the sockets of all namespaces again. The kernel returns whole lines, and
    fills a page unless the list ends.
    """
    while True:
        data = file.read(1 << 17) or b""
        yield from data.decode().splitlines()
        if len(data) < _SHORT_READ:
            return


def _socket(line: str) -> tuple[str, str, str]:
    """Return the local address, the local port and the state, in hexadecimal."""
    _, local, _, state, _ = line.split(maxsplit=4)
    address, _, port = local.partition(":")
    return address, port, state


def _is_loopback(text: str) -> bool:
    words = (int(text[at : at + 8], 16) for at in range(0, len(text), 8))
    address = ip_address(b"".join(word.to_bytes(4, sys.byteorder) for word in words))
    mapped = address.ipv4_mapped if isinstance(address, IPv6Address) else None
    return (mapped or address).is_loopback
