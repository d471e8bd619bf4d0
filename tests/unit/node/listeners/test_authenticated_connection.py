"""A task's connection reaches the API through a socket pair, whose other end belongs to root."""

import asyncio
import socket

from aiohttp import web

from common.model.access_control import AccessRole, Caller
from node.api.access.authentication import IDENTIFY, identify_caller
from node.listeners.authenticated_connection import serve_authenticated
from node.listeners.client_limits import metered_task_client


async def test_the_sender_is_the_task_and_not_the_daemon() -> None:
    task = Caller(name="edge", via="service", role=AccessRole.DISCOVER, stacks=("*",))
    seen: list[Caller] = []

    async def answer(request: web.BaseRequest) -> web.Response:
        seen.append(await identify_caller(request, forwarded=False))
        return web.Response()

    server, (ours, theirs) = web.Server(answer), socket.socketpair()
    await serve_authenticated(theirs, server, {IDENTIFY: lambda: task}, metered_task_client(task))
    reader, writer = await asyncio.open_unix_connection(sock=ours)
    writer.write(b"GET / HTTP/1.1\r\nHost: docker\r\nConnection: close\r\n\r\n")
    assert b" 200 " in await reader.read()
    writer.close()
    await server.shutdown()
    assert seen == [task]
