"""Connects a client's WebSocket to the stdio of a process, for terminals in browsers.

Stdout and stderr are both sent as binary messages, as Docker does. Binary and text messages from
the client go to stdin. A WebSocket cannot be half closed: when the client closes it, both
directions end.
"""

import asyncio
from collections.abc import Callable

from aiohttp import WSMsgType, web

from common.docker.detach_keys import DEFAULT, DetachKeyScanner
from common.errors import Invalid
from node.api.server.hijack import ProcessStdio

# Seconds between two pings. A client that does not answer within half of this time counts as lost.
PING_S = 30.0


class _ClientDetached(Exception):
    """The client closed the connection, or typed the detach keys. The process continues."""

    def __init__(self, by_keys: bool = False) -> None:
        super().__init__()
        self.by_keys = by_keys


def check_upgrade(request: web.Request) -> None:
    """Raise Invalid if the request cannot become a WebSocket."""
    if not web.WebSocketResponse().can_prepare(request).ok:
        raise Invalid("this path needs a WebSocket: ask for an upgrade, or use POST …/attach")


async def attach_websocket(
    request: web.Request,
    duplex: ProcessStdio,
    *,
    tty: bool,
    detach_keys: bytes = DEFAULT,
    detached: Callable[[], None] = lambda: None,
) -> web.StreamResponse:
    """Connect the client to a process's stdio, until the output ends or the client disconnects.

    If the user types `detach_keys` on a terminal, `detached` is called, and the connection is
    closed.
    """
    connection = web.WebSocketResponse(heartbeat=PING_S)
    escape = DetachKeyScanner(detach_keys) if tty else None
    try:
        await connection.prepare(request)
        async with asyncio.TaskGroup() as group:
            incoming = group.create_task(_copy_in(connection, duplex, escape), name="stdin")
            while (output := await duplex.read()) is not None:
                await connection.send_bytes(output[1])
            incoming.cancel()
    except* ConnectionResetError:
        pass  # the client has disconnected; the process continues
    except* _ClientDetached as left:
        if any(isinstance(error, _ClientDetached) and error.by_keys for error in left.exceptions):
            detached()
    finally:
        await duplex.close()
    await connection.close()
    return connection


async def _copy_in(
    connection: web.WebSocketResponse, duplex: ProcessStdio, escape: DetachKeyScanner | None
) -> None:
    """Copy the client's messages to the process's stdin. Always raises _ClientDetached."""
    async for message in connection:
        if message.type not in (WSMsgType.BINARY, WSMsgType.TEXT):
            continue
        data = message.data.encode() if message.type is WSMsgType.TEXT else message.data
        leave = False
        if escape is not None:
            data, leave = escape.feed(data)
        if data:
            await duplex.write(data)
        if leave:
            raise _ClientDetached(by_keys=True)
    raise _ClientDetached
