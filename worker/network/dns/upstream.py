"""Forwards DNS queries for names that Shoal does not know to other DNS servers.

As in Docker, the servers are asked in their order, and the next one only if one fails: a company's
server knows names that the public one after it denies. Unlike in Docker, a server that has gone
silent delays queries only for a moment.
"""

import asyncio
import random
import socket
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any

from common.waiting import at_most
from worker.network.dns import message, tcp

_PORT = 53
_ANSWER_S = 4.0  # seconds to wait for the answer of one DNS server
_REPEAT_S = 1.5  # a query by UDP is sent again, so that a lost packet is no failure of the server
_NEXT_S = 0.4  # seconds to wait for a silent server before the next one is asked, too
_SILENT_S = 30.0  # this often, one query waits in full for a silent server, which may be just slow
# maximum number of unanswered queries of the node; further queries get an error at once
_MOST_AT_ONCE = 512
_BIGGEST = 65535
_IP_RECVERR = 11  # from linux/in.h
# good result codes: NOERROR and NXDOMAIN; other codes mean that the server has no result
_GOOD = (0, 3)
_MOST_STRAYS = 16  # datagrams that are no answer, after which a server counts as failed

OpenSocket = Callable[[int, int], Awaitable[socket.socket]]  # takes the family and the type
_Queries = Sequence[asyncio.Task[bytes | None]]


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
        # servers that did not answer their last query -> when a query last waited in full for them
        self._silent: dict[str, float] = {}
        self._open: OpenSocket = _open_here
        self._gateway = ""
        self._node = self  # counts the unanswered queries of all namespaces

    def in_namespace(self, opener: OpenSocket, gateway: str) -> "Upstream":
        """Return an Upstream for another namespace, in which `opener` opens sockets.

        Answers may also come from its IPv4 `gateway`: a simple server on the node that listens at
        all addresses answers from that one, whichever was asked.
        """
        other = Upstream(tuple, self._rng, port=self._port)
        other._open, other._gateway, other._node = opener, gateway, self
        return other

    async def query(
        self, question: bytes, servers: Sequence[str] = (), *, stream: bool = False
    ) -> bytes | None:
        """Return the answer of the first DNS server that has a good one, or else any answer.

        Return None if no server answered, or if too many queries are waiting. If `servers` is
        empty, this node's DNS servers are asked.
        """
        if self._node._busy >= _MOST_AT_ONCE:
            return None
        self._node._busy += 1
        try:
            return await self._first(question, servers or self._servers(), stream)
        finally:
            self._node._busy -= 1

    def _server_timeout_s(self, server: str) -> float | None:
        """Return after how long the server after `server` is asked; None: when `server` fails."""
        if server not in self._silent:
            return None
        now = asyncio.get_running_loop().time()
        if now - self._silent[server] < _SILENT_S:
            return _NEXT_S
        self._silent[server] = now
        return None

    async def _first(self, question: bytes, servers: Sequence[str], stream: bool) -> bytes | None:
        loop = asyncio.get_running_loop()
        asked: list[asyncio.Task[bytes | None]] = []
        try:
            for server in dict.fromkeys(servers):
                asked.append(loop.create_task(self._ask_one(server, question, stream)))
                async with at_most(self._server_timeout_s(server)):
                    await _wait(asked, until=asked[-1:])
                if good := _good(asked):
                    return good
            await _wait(asked, until=asked)
            return _good(asked) or next(filter(None, (task.result() for task in asked)), None)
        finally:
            for task in asked:
                task.cancel()
            await asyncio.gather(*asked, return_exceptions=True)

    async def _ask_one(self, server: str, question: bytes, stream: bool) -> bytes | None:
        try:
            async with asyncio.timeout(_ANSWER_S):
                ask = self._over_tcp if stream else self._over_udp
                answer = await ask(server, question)
        except (OSError, TimeoutError):
            self._silent[server] = asyncio.get_running_loop().time()
            return None
        self._silent.pop(server, None)
        return answer

    async def _over_udp(self, server: str, question: bytes) -> bytes:
        """Return the answer of `server` by UDP.

        Each query has a random id and a new source port, so that it is hard to forge an answer.
        """
        asked = self._rng.getrandbits(16).to_bytes(2, "big") + question[2:]
        family, address = self._address(server)
        with await self._open(family, socket.SOCK_DGRAM) as sock:
            if self._gateway and family == socket.AF_INET:
                # Without this, only a connected socket learns that the port is closed.
                sock.setsockopt(socket.IPPROTO_IP, _IP_RECVERR, 1)
            else:
                sock.connect(address)
            senders = (address[:2], (self._gateway, self._port))
            sock.sendto(asked, address)
            for _ in range(_MOST_STRAYS):
                answer, sender = await _receive(sock, lambda: sock.sendto(asked, address))
                expected = family != socket.AF_INET or sender in senders
                if expected and message.is_response_to(answer, asked):
                    return question[:2] + answer[2:]
        raise ConnectionError("not an answer to what was asked")

    async def _over_tcp(self, server: str, question: bytes) -> bytes:
        family, address = self._address(server)
        with await self._open(family, socket.SOCK_STREAM) as sock:
            await asyncio.get_running_loop().sock_connect(sock, address)
            await tcp.send(sock, question)
            answer = await tcp.receive(sock)
        if not message.is_response_to(answer, question):
            raise ConnectionError("not an answer to what was asked")
        return answer

    def _address(self, server: str) -> tuple[int, tuple[Any, ...]]:
        # For a link-local address such as fe80::1%eth0, this also finds the interface's number.
        numeric = socket.AI_NUMERICHOST | socket.AI_NUMERICSERV
        [(family, _, _, _, address)] = socket.getaddrinfo(
            server, self._port, type=socket.SOCK_DGRAM, flags=numeric
        )
        return family, address


async def _receive(sock: socket.socket, repeat: Callable[[], object]) -> tuple[bytes, Any]:
    """Return the next datagram and its sender, and call `repeat` now and then until it comes."""
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(sock, readable.set)  # uvloop has no `sock_recvfrom`
    try:
        while True:
            try:
                async with asyncio.timeout(_REPEAT_S):
                    await readable.wait()
            except TimeoutError:
                repeat()
            readable.clear()
            with suppress(BlockingIOError):
                return sock.recvfrom(_BIGGEST)
    finally:
        loop.remove_reader(sock)


def _good(asked: _Queries) -> bytes | None:
    answers = (task.result() for task in asked if task.done())
    return next((answer for answer in answers if answer and answer[3] & 15 in _GOOD), None)


async def _wait(asked: _Queries, until: _Queries) -> None:
    """Wait until one of `asked` has a good answer, or all of `until` have ended."""
    while not _good(asked) and not all(task.done() for task in until):
        waiting = [task for task in asked if not task.done()]
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
