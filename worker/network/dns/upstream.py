"""Forwards DNS queries for names that Shoal does not know to other DNS servers.

If a server fails, refuses, or does not answer for a moment, the next one is asked, too. The first
good answer counts. Servers that recently gave no answer are asked last, so that a dead server does
not delay each query.
"""

import asyncio
import random
import socket
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from worker.network.dns import message, tcp

_PORT = 53
_ANSWER_S = 2.0  # seconds to wait for the answer of one DNS server
_NEXT_S = 0.4  # seconds to wait before the next DNS server is asked, too
_DISTRUST_S = 30.0  # a DNS server that did not answer is asked last for this many seconds
# maximum number of unanswered queries of the node; further queries get an error at once
_MOST_AT_ONCE = 512
_TRIES = 2
_BIGGEST = 65535
# good result codes: NOERROR and NXDOMAIN; other codes mean that the server has no result
_GOOD = (0, 3)
_MOST_STRAYS = 16  # datagrams that are no answer, after which a server counts as failed

OpenSocket = Callable[[int, int], Awaitable[socket.socket]]  # takes the family and the type


async def _open_here(family: int, kind: int) -> socket.socket:
    return socket.socket(family, kind | socket.SOCK_NONBLOCK)


class Upstream:
    """Sends queries to DNS servers, by default from the machine's own network namespace."""

    def __init__(
        self, servers: Callable[[], Sequence[str]], rng: random.Random, *, port: int = _PORT
    ) -> None:
        self._servers = servers
        self._rng = rng
        self._port = port
        self._busy = 0
        self._failed_at: dict[str, float] = {}
        self._open: OpenSocket = _open_here
        self._node = self  # counts the unanswered queries of all namespaces

    def through(self, opener: OpenSocket) -> "Upstream":
        """Return an Upstream for another namespace, in which `opener` opens sockets."""
        other = Upstream(tuple, self._rng, port=self._port)
        other._open, other._node = opener, self
        return other

    async def ask(
        self, question: bytes, servers: Sequence[str] = (), *, stream: bool = False
    ) -> bytes | None:
        """Return the first good answer of a DNS server. If there is none, return any answer.

        Return None if no server answered, or if too many queries are waiting. If `servers` is
        empty, this node's DNS servers are asked.
        """
        if self._node._busy >= _MOST_AT_ONCE:
            return None
        self._node._busy += 1
        try:
            return await self._first(question, self._order(servers or self._servers()), stream)
        finally:
            self._node._busy -= 1

    def _order(self, servers: Sequence[str]) -> list[str]:
        now = asyncio.get_running_loop().time()
        self._failed_at = {
            server: at for server, at in self._failed_at.items() if now - at < _DISTRUST_S
        }
        return sorted(dict.fromkeys(servers), key=self._failed_at.__contains__) * _TRIES

    async def _first(self, question: bytes, servers: list[str], stream: bool) -> bytes | None:
        loop = asyncio.get_running_loop()
        asking: set[asyncio.Task[bytes | None]] = set()
        poor = None
        try:
            while servers or asking:
                if servers:
                    work = self._ask_one(servers.pop(0), question, stream)
                    asking.add(loop.create_task(work))
                done, asking = await asyncio.wait(
                    asking,
                    timeout=_NEXT_S if servers else None,
                    return_when=asyncio.FIRST_COMPLETED,
                )
                for answer in (task.result() for task in done):
                    if answer is not None and answer[3] & 15 in _GOOD:
                        return answer
                    poor = answer or poor
            return poor
        finally:
            for task in asking:
                task.cancel()
            await asyncio.gather(*asking, return_exceptions=True)

    async def _ask_one(self, server: str, question: bytes, stream: bool) -> bytes | None:
        try:
            async with asyncio.timeout(_ANSWER_S):
                ask = self._over_tcp if stream else self._over_udp
                answer = await ask(server, question)
        except (OSError, TimeoutError):
            self._failed_at[server] = asyncio.get_running_loop().time()
            return None
        self._failed_at.pop(server, None)
        return answer

    async def _over_udp(self, server: str, question: bytes) -> bytes:
        """Return the answer of `server` by UDP.

        Each query has a random id and a new source port, so that it is hard to forge an answer.
        """
        loop = asyncio.get_running_loop()
        asked = self._rng.getrandbits(16).to_bytes(2, "big") + question[2:]
        family, address = self._address(server)
        with await self._open(family, socket.SOCK_DGRAM) as sock:
            sock.connect(address)
            await loop.sock_sendall(sock, asked)
            for _ in range(_MOST_STRAYS):
                answer = await loop.sock_recv(sock, _BIGGEST)
                if message.is_answer(answer, asked):
                    return question[:2] + answer[2:]
        raise ConnectionError("not an answer to what was asked")

    async def _over_tcp(self, server: str, question: bytes) -> bytes:
        family, address = self._address(server)
        with await self._open(family, socket.SOCK_STREAM) as sock:
            await asyncio.get_running_loop().sock_connect(sock, address)
            await tcp.send(sock, question)
            answer = await tcp.receive(sock)
        if not message.is_answer(answer, question):
            raise ConnectionError("not an answer to what was asked")
        return answer

    def _address(self, server: str) -> tuple[int, tuple[Any, ...]]:
        # For a link-local address such as fe80::1%eth0, this also finds the interface's number.
        numeric = socket.AI_NUMERICHOST | socket.AI_NUMERICSERV
        [(family, _, _, _, address)] = socket.getaddrinfo(
            server, self._port, type=socket.SOCK_DGRAM, flags=numeric
        )
        return family, address


class MachineSettings:
    """The DNS settings of this machine, from its resolv.conf.

    The file is read again when it changes. `override`: servers to use instead of those in the file.
    """

    def __init__(self, path: Path, override: Sequence[str] = ()) -> None:
        self._path = path
        self._override = tuple(override)
        self._stamp = -1
        self._text = ""

    @property
    def text(self) -> str:
        """Return the content of resolv.conf; "" if it cannot be read."""
        try:
            stamp = self._path.stat().st_mtime_ns
            if stamp != self._stamp:
                self._text = self._path.read_text(errors="replace")
                self._stamp = stamp
        except OSError:
            self._text, self._stamp = "", -1
        return self._text

    @property
    def servers(self) -> tuple[str, ...]:
        """Return the addresses of the DNS servers to ask."""
        return self._override or parse_resolv_conf(self.text)[0]

    @property
    def search(self) -> tuple[str, ...]:
        """Return the search domains for short names."""
        return parse_resolv_conf(self.text)[1]


def parse_resolv_conf(text: str) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the DNS servers and the search domains in a resolv.conf."""
    servers: list[str] = []
    search: tuple[str, ...] = ()
    for line in text.splitlines():
        words = line.split()
        if words[:1] == ["nameserver"] and len(words) > 1:
            with suppress(ValueError):
                servers.append(str(ip_address(words[1])))
        elif words[:1] in (["search"], ["domain"]):
            search = tuple(words[1:])
    return tuple(servers), search
