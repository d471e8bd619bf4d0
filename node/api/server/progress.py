"""Sends the progress of a long request as JSON objects."""

import contextlib
from collections.abc import AsyncGenerator, AsyncIterator

from aiohttp import web

from common.model.base import Model, to_builtins
from node.api.server.streaming import stream_json_objects
from node.listeners.http_connection import is_disconnected


async def send_progress(
    request: web.Request, steps: AsyncGenerator[Model, None]
) -> web.StreamResponse:
    # The first step may start work that outlives the request, such as a restore.
    # `cancel_on_disconnect` looks too rarely to notice each Ctrl-C during its preparation.
    if is_disconnected(request):
        raise ConnectionResetError("the client has disconnected")
    return await stream_json_objects(request, _steps(steps))


async def _steps(found: AsyncGenerator[Model, None]) -> AsyncIterator[dict[str, object]]:
    async with contextlib.aclosing(found) as steps:
        async for step in steps:
            yield to_builtins(step)
