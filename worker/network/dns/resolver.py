"""Answers the DNS queries of a sandbox at 127.0.0.11, by UDP and TCP.

The resolver's sockets were opened inside the sandbox's network namespace. In one turn of the event
loop, a sandbox gets a few answers by UDP and one by TCP, and over time only as many as its budget
allows. Further queries wait in the kernel.
"""

import asyncio
import logging
import random
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress

from worker.background_tasks import BackgroundTasks
from worker.network.dns import message, name_resolution, rate_limit, tcp
from worker.network.dns.forwarder import DnsForwarder
from worker.network.dns.message import MalformedMessage, Query
from worker.network.dns.name_resolution import NameTable, NetworkScope

# Seconds for which clients may cache an answer.
_TTL_S = 2
_UNITS_A_WAKE_UP = 32
_BIGGEST_UDP = 4096
_BYTES_PER_UNIT = 1024
_TCP_IDLE_S = 10.0
_MOST_PENDING = 128  # maximum number of forwarded queries and TCP connections of one sandbox
# Further queries by UDP wait for their turn: clients repeat a failed one at once, and then give up.
_MOST_QUEUED, _QUEUED_S = 1024, 2.0

log = logging.getLogger(__name__)


class Resolver:
    """The DNS resolver of one sandbox."""

    def __init__(
        self,
        *,
        table: NameTable,
        scopes: Sequence[NetworkScope],
        upstream: DnsForwarder,
        servers: Sequence[str],
        rng: random.Random,
    ) -> None:
        self._table = table
        self._scopes = tuple(scopes)
        self._upstream = upstream
        self._servers = tuple(servers)
        self._rng = rng
        self._pending = BackgroundTasks()
        self._forwarding = asyncio.Semaphore(_MOST_PENDING)
        self._budget = rate_limit.QueryRateLimiter()
        self._turn = asyncio.Lock()  # of the TCP connections
        self._readers: dict[socket.socket, Callable[[socket.socket], None]] = {}
        self._paused: dict[socket.socket, asyncio.TimerHandle] = {}

    def start(self, udp: socket.socket, listener: socket.socket) -> None:
        self._readers = {udp: self._read_udp, listener: self._accept}
        for sock in self._readers:
            self._watch(sock)

    async def stop(self) -> None:
        """Stop answering DNS queries. Afterwards, the caller can close the resolver's sockets."""
        for sock in self._readers:
            asyncio.get_running_loop().remove_reader(sock)
        for timer in self._paused.values():
            timer.cancel()
        self._readers, self._paused = {}, {}
        await self._pending.close()

    def _watch(self, sock: socket.socket) -> None:
        asyncio.get_running_loop().add_reader(sock, self._readable, sock)

    def _readable(self, sock: socket.socket) -> None:
        self._readers[sock](sock)
        loop = asyncio.get_running_loop()
        if wait_s := self._budget.wait_s(loop.time()):
            loop.remove_reader(sock)
            self._paused[sock] = loop.call_later(wait_s, self._watch, sock)

    def _read_udp(self, sock: socket.socket) -> None:
        enough = self._budget.spent + _UNITS_A_WAKE_UP
        while self._budget.spent < enough:
            try:
                data, asker = sock.recvfrom(_BIGGEST_UDP)
            except (BlockingIOError, InterruptedError):
                return
            except OSError as error:
                log.debug("dns read: %s", error)
                return
            self._serve_datagram(sock, data, asker)

    def _serve_datagram(self, sock: socket.socket, data: bytes, asker: tuple[str, int]) -> None:
        self._budget.consume_tokens(1)
        try:
            query = message.parse_query(data)
        except MalformedMessage as error:
            reply = message.malformed_query_response(error)
        else:
            reply = self._own(query, stream=False)
            if reply is None:
                if self._pending.count < _MOST_QUEUED:
                    self._pending.start(
                        self._forward_datagram(sock, query, data, asker), "DNS query"
                    )
                    return
                reply = message.build_error_response(query, message.SERVFAIL)
        if reply is not None:
            _send(sock, reply, asker)

    async def _forward_datagram(
        self, sock: socket.socket, query: Query, data: bytes, asker: tuple[str, int]
    ) -> None:
        _send(sock, await self._forward(query, data, stream=False), asker)

    def _own(self, query: Query, stream: bool) -> bytes | None:
        if query.edns:
            return message.build_error_response(query, message.BADVERS)
        found = name_resolution.resolve(
            self._table, self._scopes, query.name, query.kind, self._rng
        )
        if found is None:
            return None
        self._budget.consume_tokens(len(found.records) // rate_limit.RECORDS_PER_UNIT)
        if found.code != message.NOERROR:
            return message.build_error_response(query, found.code)
        # A query of type ANY gets the IPv4 addresses.
        asked = query if query.kind != message.ANY else query._replace(kind=message.A)
        return message.build_response(asked, found.records, _TTL_S, stream)

    async def _forward(self, query: Query, data: bytes, stream: bool) -> bytes:
        self._budget.consume_tokens(rate_limit.SOCKET)
        answer = None
        with suppress(TimeoutError):
            async with asyncio.timeout(_QUEUED_S) as queued, self._forwarding:
                queued.reschedule(None)
                answer = await self._upstream.query(data, self._servers, stream=stream)
        return (
            answer if answer is not None else message.build_error_response(query, message.SERVFAIL)
        )

    def _accept(self, listener: socket.socket) -> None:
        self._budget.consume_tokens(rate_limit.SOCKET)
        try:
            connection, _ = listener.accept()
        except OSError:
            return
        if self._pending.count >= _MOST_PENDING:
            connection.close()
            return
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        serving = self._pending.start(self._serve_stream(connection), "DNS connection")
        serving.add_done_callback(lambda _: connection.close())

    async def _serve_stream(self, connection: socket.socket) -> None:
        with suppress(OSError, TimeoutError):
            while await self._serve_one(connection):
                pass

    async def _serve_one(self, connection: socket.socket) -> bool:
        async with asyncio.timeout(_TCP_IDLE_S):
            data = await tcp.receive(connection)
        async with self._turn:
            self._budget.consume_tokens(1 + rate_limit.STREAM + len(data) // _BYTES_PER_UNIT)
            # Also a sleep of 0 s gives way to the loop, which reading waiting data does not.
            await asyncio.sleep(self._budget.wait_s(asyncio.get_running_loop().time()))
        try:
            query = message.parse_query(data)
        except MalformedMessage as error:
            reply = message.malformed_query_response(error)
        else:
            reply = self._own(query, stream=True) or await self._forward(query, data, True)
        if reply is None:
            return False
        async with asyncio.timeout(_TCP_IDLE_S):
            await tcp.send(connection, reply)
        return True


def _send(sock: socket.socket, reply: bytes, asker: tuple[str, int]) -> None:
    try:
        sock.sendto(reply, asker)
    except OSError as error:  # the client repeats its query if it gets no answer
        log.debug("dns answer: %s", error)
