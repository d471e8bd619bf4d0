"""Looks up the addresses of a host name in DNS only, as an authority or a visitor does.

The system's resolver also reads /etc/hosts, where a machine that is named like a route has
127.0.1.1, and it tries search domains. Its threads cannot be cancelled either.
"""

import asyncio
import contextlib
import ipaddress
import re
import secrets
import socket
import struct
from pathlib import Path

from common.asyncio_tasks import read_in_thread

RESOLV_CONF = Path("/etc/resolv.conf")
# The stub of systemd-resolved answers from /etc/hosts, too. This file names the servers behind it.
STUB, BEHIND_STUB = "127.0.0.53", Path("/run/systemd/resolve/resolv.conf")
PORT = 53
SERVER_S = 3.0
MALFORMED = (ValueError, IndexError, struct.error)

_A, _AAAA = 1, 28
_NO_SUCH_NAME = 3
_EDNS = struct.pack("!BHHIH", 0, 41, 1232, 0, 0)  # allows answers of 1,232 bytes


class DnsLookupError(Exception):
    """The text says why, for users."""


class NameServers:
    """The machine's name servers, read once for the lookups that begin together."""

    def __init__(self) -> None:
        self._found: list[str] = []
        self._reading = asyncio.Lock()

    async def read(self) -> list[str]:
        async with self._reading:
            self._found = self._found or await read_in_thread(_servers)
        return self._found


async def first_address(host: str, name_servers: NameServers) -> str | None:
    """Return an address, or None. Ask for IPv6 only if a server says that there is no IPv4."""
    for server in await name_servers.read():
        if (v4 := await _ask(server, host, _A)) is not None:
            return min(v4 or await _ask(server, host, _AAAA) or (), default=None)
    return None


async def resolve_host(host: str) -> list[str]:
    """Return at least one address, those of IPv4 first. Raises DnsLookupError."""
    servers = await read_in_thread(_servers)
    for server in servers:
        v4, v6 = await asyncio.gather(*(_ask(server, host, kind) for kind in (_A, _AAAA)))
        if v4 or v6:
            return sorted(v4 or ()) + sorted(v6 or ())
        if v4 is not None:
            raise DnsLookupError("it has no A or AAAA record")
    raise DnsLookupError(f"the lookup fails at {', '.join(servers)}")


def _servers() -> list[str]:
    found = _named_in(RESOLV_CONF)
    if STUB in found:
        found = _named_in(BEHIND_STUB) or found
    return found[:3] or ["127.0.0.1"]  # as the C library does


def _named_in(path: Path) -> list[str]:
    with contextlib.suppress(OSError):
        return re.findall(r"(?m)^nameserver[ \t]+([^\s#;]+)", path.read_text(errors="replace"))
    return []


async def _ask(server: str, host: str, kind: int) -> list[str] | None:
    """Return the records of `kind`, or None if the server fails or is silent."""
    name = b"".join(bytes([len(label)]) + label for label in host.encode().split(b".")) + b"\0"
    header = secrets.token_bytes(2) + struct.pack("!5H", 0x100, 1, 0, 0, 1)
    query, loop = header + name + struct.pack("!HH", kind, 1), asyncio.get_running_loop()
    with contextlib.suppress(OSError, *MALFORMED):
        [(family, *_, address)] = socket.getaddrinfo(
            server, PORT, type=socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST
        )
        with socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as connection:
            connection.connect(address)
            connection.send(query + _EDNS)
            async with asyncio.timeout(SERVER_S):
                answer = await loop.sock_recv(connection, 4096)
        if answer[:2] == query[:2] and answer[3] & 0xF in (0, _NO_SUCH_NAME):
            return _records(answer, len(query), kind)
    return None


def _records(answer: bytes, at: int, wanted: int) -> list[str]:
    """Return the addresses among the records from `at` on. The server has followed aliases."""
    found = []
    for _ in range(int.from_bytes(answer[6:8], "big")):
        while 0 < answer[at] < 0xC0:  # the name ends with a zero or with a pointer
            at += 1 + answer[at]
        at += 2 if answer[at] else 1
        kind, length = struct.unpack_from("!H6xH", answer, at)
        at += 10 + length
        if kind == wanted:
            found.append(str(ipaddress.ip_address(answer[at - length : at])))
    return found
