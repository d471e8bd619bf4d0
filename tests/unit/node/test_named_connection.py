"""A task's connection reaches the API through a socket pair, whose other end belongs to root."""

import asyncio
import socket

from aiohttp import web

from common.model.access import AccessRole, Caller
from node.api.access.identify import IDENTIFY, identify
from node.listeners.client_limits import of_task
from node.listeners.named_connection import serve_named


async def test_the_sender_is_the_task_and_not_the_daemon() -> None:
    task = Caller(name="edge", via="service", role=AccessRole.DISCOVER, stacks=("*",))
    seen: list[Caller] = []

    async def answer(request: web.BaseRequest) -> web.Response:
        seen.append(await identify(request, forwarded=False))
        return web.Response()

    server, (ours, theirs) = web.Server(answer), socket.socketpair()
    await serve_named(theirs, server, {IDENTIFY: lambda: task}, of_task(task))
    reader, writer = await asyncio.open_unix_connection(sock=ours)
    writer.write(b"GET / HTTP/1.1\r\nHost: docker\r\nConnection: close\r\n\r\n")
    assert b" 200 " in await reader.read()
    writer.close()
    await server.shutdown()
    assert seen == [task]
