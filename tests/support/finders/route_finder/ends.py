"""A task and a visitor. Neither acts by itself: the traffic gets both ends of each request."""

import asyncio
import contextlib
import itertools
import socket
import ssl
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

from tests.support.finders.route_finder.case import Case
from tests.support.finders.route_finder.wire import End, Fields, Http1, Http2Connection, Unprocessed

_NUMBER = "x-number"  # tells the task which request it has got
_BUFFER_BYTES = 1 << 16  # so that a paused transfer soon fills the kernel's buffers


class Finding(Exception):
    """The visitor or the task has got something else than it should."""


class Scope(contextlib.ExitStack):
    """Ends the coroutines and connections of one play."""

    def start(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        task = asyncio.create_task(work)  # noqa: TID251  # its failure shows as a stall
        self.callback(lambda: task.cancel() or task.cancelled() or task.exception())
        return task

    def adopt(self, writer: asyncio.StreamWriter) -> None:
        self.callback(lambda: writer.transport.abort())  # a lost writer would close it
        for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, option, _BUFFER_BYTES)


class Task:
    def __init__(self, scope: Scope, case: Case) -> None:
        self._scope, self._case = scope, case
        self._numbers = itertools.count()
        self._expected: dict[str, asyncio.Future[End]] = {}

    async def listen(self, addresses: list[str], port: int, pem: Path) -> None:
        context = None
        if self._case.task_has_tls:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(pem)
            context.set_alpn_protocols(["h2"] * self._case.task_has_http2 + ["http/1.1"])
        server = await asyncio.start_server(self._accept, addresses, port, ssl=context)
        self._scope.callback(server.close)

    def expect(self) -> tuple[str, asyncio.Future[End]]:
        number = str(next(self._numbers))
        self._expected[number] = asyncio.get_running_loop().create_future()
        return number, self._expected[number]

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._scope.adopt(writer)
        self._scope.start(self._serve(reader, writer))

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tls = writer.get_extra_info("ssl_object")
        if tls.selected_alpn_protocol() == "h2" if tls else self._case.task_has_http2:
            await Http2Connection(reader, writer, lambda e: self._scope.start(self._take(e))).run()
            return
        while not writer.is_closing():
            end = Http1(reader, writer)
            await self._take(end)
            await end.has_ended.wait()

    async def _take(self, end: End) -> None:
        fields = await end.head()
        self._expected.pop(fields[_NUMBER]).set_result(end)


class Visitor:
    """Keeps its connections, as a browser does. `fields` go into each request."""

    def __init__(self, scope: Scope, task: Task, port: int, fields: Fields, *, http2: bool) -> None:
        self.scope, self._task, self._port = scope, task, port
        self._fields, self._http2 = fields, http2
        self._shared: Http2Connection | None = None
        self._idle: list[Http1] = []

    async def request(
        self, fields: Fields, *, has_body: bool
    ) -> tuple[End, End, asyncio.Task[Any]]:
        """Return the visitor's end, the task's end, and the future head of the response."""
        with contextlib.suppress(Unprocessed):
            return await self._attempt(fields, has_body=has_body)
        return await self._attempt(fields, has_body=has_body)

    async def _attempt(
        self, fields: Fields, *, has_body: bool
    ) -> tuple[End, End, asyncio.Task[Any]]:
        number, arrival = self._task.expect()
        own = await self._new_end()
        every = self._fields | fields | {_NUMBER: number}
        own.send_head(dict(sorted(every.items())), has_body=has_body)  # colons come first
        head = self.scope.start(own.head())
        await asyncio.wait((arrival, head), return_when=asyncio.FIRST_COMPLETED)
        if not arrival.done():
            raise Finding(f"the proxy answers by itself: {head.result()}")
        return own, arrival.result(), head

    def release(self, end: End) -> None:
        """Keep the connection of a complete request for the next one."""
        if isinstance(end, Http1) and not end.is_tunnel and end.fields.get("connection") != "close":
            self._idle.append(Http1(end.reader, end.writer))

    async def _new_end(self) -> End:
        if not self._http2:
            return self._idle.pop() if self._idle else Http1(*await self._connect())
        if self._shared is None or not self._shared.is_open:
            self._shared = Http2Connection(*await self._connect())
            self.scope.start(self._shared.run())
        return self._shared.new_stream()

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        context = host = None
        if self._fields[":scheme"] == "https":
            context, host = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), self._fields[":authority"]
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            context.set_alpn_protocols(["h2" if self._http2 else "http/1.1"])
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", self._port, ssl=context, server_hostname=host
        )
        self.scope.adopt(writer)
        return reader, writer
