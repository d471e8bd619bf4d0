"""Carries many streams of the daemon through one WebSocket for each browser tab of the console.

    from the page    {"open": 7, "path": "/shoal/watch"}    a stream to read
                     {"open": 8, "path": "/shoal/exec/ID/start", "terminal": true}    also to write
                     {"close": 7}
                     binary: number of a terminal (4 bytes), then the typed bytes
    to the page      binary: number of a stream (4 bytes), then its data
                     {"ended": 7, "error": ""}

Browsers allow only six connections to a site. With one connection for each stream, a page would
soon hang. The first message may also be in the socket's address, as /socket?order=JSON, which saves
a round trip.
"""

import asyncio
import contextlib
import json
import struct
from typing import Any

import aiohttp
from aiohttp import web

from cli.client.errors import CliError
from cli.console.daemon_client import DaemonClient

OPEN_MAX = 64  # maximum number of open streams in one tab
PIECE = 64 * 1024  # maximum number of bytes to read from a terminal at once
PING_S = 20.0
TYPED_MAX = 1 << 20  # maximum size of a message from the page, in bytes
_NUMBER = struct.Struct(">I")


class WebSocketChannels:
    """The streams of one browser tab. They end when the tab is closed."""

    def __init__(self, upstream: DaemonClient) -> None:
        self._upstream = upstream
        self._socket = web.WebSocketResponse(heartbeat=PING_S, max_msg_size=TYPED_MAX)
        self._open: dict[int, asyncio.Task[None]] = {}
        self._terminals: dict[int, asyncio.StreamWriter] = {}

    async def serve(self, request: web.Request, protocol: str) -> web.WebSocketResponse:
        """Serve the tab until it is closed.

        `protocol` is the WebSocket subprotocol that the page sent.
        """
        # The browser is on this machine, so compression would only cost time.
        self._socket = web.WebSocketResponse(
            heartbeat=PING_S, max_msg_size=TYPED_MAX, protocols=(protocol,), compress=False
        )
        await self._socket.prepare(request)
        async with asyncio.TaskGroup() as group:
            self._order(group, request.query.get("order", ""))
            async for message in self._socket:
                if message.type is aiohttp.WSMsgType.BINARY:
                    await self._typed(message.data)
                elif message.type is aiohttp.WSMsgType.TEXT:
                    self._order(group, message.data)
            for task in self._open.values():
                task.cancel()
        return self._socket

    def _order(self, group: asyncio.TaskGroup, text: str) -> None:
        """Open or close a stream.

        Ignores invalid messages, which the console's page never sends.
        """
        try:
            order = json.loads(text)
        except ValueError:
            return
        match order:
            case {"close": int(number)} if number in self._open:
                self._open[number].cancel()
            case {"open": int(number), "path": str(path)} if (
                0 <= number < 1 << 32 and number not in self._open and path.startswith("/")
            ):
                work = self._run(number, path, order)
                self._open[number] = task = group.create_task(work, name=f"stream {path}")
                # Do this here, not in `_run`: if the page closes the stream at once, `_run` never
                # starts.
                task.add_done_callback(lambda _: self._open.pop(number, None))

    async def _run(self, number: int, path: str, order: dict[str, Any]) -> None:
        """Forward a stream to the page until it ends, and then tell the page why it ended."""
        error = ""
        try:
            # A closed stream stays in `_open` until its task has ended.
            if sum(not task.cancelling() for task in self._open.values()) > OPEN_MAX:
                raise CliError(
                    f"this tab has {OPEN_MAX} streams open already; close some logs or terminals"
                )
            if order.get("terminal"):
                await self._terminal(number, path)
            else:
                await self._read(number, path)
        except CliError as refusal:
            error = str(refusal)
        except (aiohttp.ClientError, OSError, TimeoutError) as trouble:
            error = f"the connection to the daemon was lost: {trouble}"
        finally:
            self._terminals.pop(number, None)
        with contextlib.suppress(ConnectionResetError):
            await self._socket.send_json({"ended": number, "error": error})

    async def _read(self, number: int, path: str) -> None:
        async with self._upstream.session.get(path) as answer:
            if answer.status >= 400:
                raise CliError(await read_error_message(answer))
            async for piece in answer.content.iter_any():
                await self._send(number, piece)

    async def _terminal(self, number: int, path: str) -> None:
        reader, writer = await self._upstream.hijack(path, {"Detach": False, "Tty": True})
        self._terminals[number] = writer
        try:
            while piece := await reader.read(PIECE):
                await self._send(number, piece)
        finally:
            writer.close()

    async def _send(self, number: int, piece: bytes) -> None:
        # ConnectionResetError: the tab was closed, so this stream is cancelled soon.
        with contextlib.suppress(ConnectionResetError):
            await self._socket.send_bytes(_NUMBER.pack(number) + piece)

    async def _typed(self, data: bytes) -> None:
        writer = self._terminals.get(_NUMBER.unpack(data[:4])[0]) if len(data) >= 4 else None
        if writer is not None:
            writer.write(data[4:])
            # OSError: the connection has ended, which `_terminal` notices when it reads.
            with contextlib.suppress(OSError):
                await writer.drain()


async def read_error_message(answer: aiohttp.ClientResponse) -> str:
    """Return the error message in the daemon's answer."""
    text = (await answer.content.read(65536)).decode(errors="replace")
    try:
        return str(json.loads(text)["message"])
    except (ValueError, KeyError, TypeError):
        return text.strip() or f"the daemon answered {answer.status}"
