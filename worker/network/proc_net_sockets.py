"""Reads the sockets of a container's network namespace from /proc/PID/net.

The functions that take a directory block, and raise OSError if the process has ended.
"""

import functools
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from io import RawIOBase
from ipaddress import IPv4Address, IPv6Address, ip_address
from itertools import islice, takewhile
from pathlib import Path
from typing import NamedTuple

# States from the kernel's tcp_states.h. A UDP socket without a peer has the state CLOSE.
ESTABLISHED, SYN_RECV, FIN_WAIT1, FIN_WAIT2, TIME_WAIT, CLOSE = "01", "03", "04", "05", "06", "07"
CLOSE_WAIT, LISTEN = "08", "0A"
_SHORT_READ = 4096 - 512  # bytes; the smallest page, less room for two lines


class SocketEntry(NamedTuple):
    """A line of a list of sockets. Both ends are ADDRESS:PORT in hexadecimal."""

    local: str
    remote: str
    state: str
    details: str = ""  # the other columns

    @classmethod
    def parse(cls, line: str) -> "SocketEntry":
        return cls(*line.split(maxsplit=4)[1:])

    @property
    def queued(self) -> int:
        """For a listening socket, the number of connections that wait to be accepted."""
        return int(self.details[9:17], 16)

    @property
    def inode(self) -> int:
        return int(self.details.split()[5])

    @property
    def port(self) -> int:
        return int(self.local[-4:], 16)

    @property
    def address(self) -> IPv4Address | IPv6Address:
        return _address(self.local)

    @property
    def peer(self) -> IPv4Address | IPv6Address:
        return _address(self.remote)

    def __str__(self) -> str:
        host = self.address if self.address.version == 4 else f"[{self.address}]"
        return f"{host}:{self.port}"


def listening_sockets(directory: Path) -> list[SocketEntry]:
    """Return the listening TCP sockets. The kernel lists them before the connections."""
    return [
        one
        for name in tcp_table_names(directory)
        for one in takewhile(
            lambda one: one.state == LISTEN,
            map(SocketEntry.parse, read_table_lines(directory, [name])),
        )
    ]


def unaccepted_connections(directory: Path) -> list[SocketEntry]:
    """Return the connections in the backlogs of listening sockets. They have no file yet."""
    found = map(SocketEntry.parse, read_table_lines(directory, tcp_table_names(directory)))
    return [one for one in found if one.state in (ESTABLISHED, CLOSE_WAIT) and not one.inode]


def udp_ports(directory: Path) -> set[int]:
    names = socket_counts(directory).keys() & {"udp", "udp6"}
    return {SocketEntry.parse(line).port for line in read_table_lines(directory, names)}


def tcp_table_names(directory: Path) -> list[str]:
    """Return the names of the lists of TCP sockets that are not empty."""
    found = socket_counts(directory)
    return [name for name in ("tcp", "tcp6") if found.get(name)]


def socket_counts(directory: Path) -> dict[str, int]:
    """Return the number of sockets in each list, from lines such as "TCP6: inuse 2"."""
    text = (directory / "sockstat").read_text()
    with suppress(FileNotFoundError):  # IPv6 is disabled
        text += (directory / "sockstat6").read_text()
    return {name.lower(): int(count) for name, count in re.findall(r"(\w+): inuse (\d+)", text)}


def read_table_lines(directory: Path, names: Iterable[str]) -> Iterator[str]:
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


@functools.lru_cache(maxsize=64)  # replicas have the same listeners
def _address(end: str) -> IPv4Address | IPv6Address:
    """Return the address in `end`. An IPv4 address of an IPv6 socket is returned as IPv4."""
    words = (int(end[at : at + 8], 16) for at in range(0, end.index(":"), 8))
    address = ip_address(b"".join(word.to_bytes(4, sys.byteorder) for word in words))
    mapped = address.ipv4_mapped if isinstance(address, IPv6Address) else None
    return mapped or address
