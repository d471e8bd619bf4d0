"""Sends the progress of a long request as JSON objects."""

import contextlib
from collections.abc import AsyncGenerator, AsyncIterator

from aiohttp import web

from common.model.base import Model, to_builtins
from node.api.server.streaming import json_objects


async def send_progress(
    request: web.Request, steps: AsyncGenerator[Model, None]
) -> web.StreamResponse:
    return await json_objects(request, _steps(steps))


async def _steps(found: AsyncGenerator[Model, None]) -> AsyncIterator[dict[str, object]]:
    async with contextlib.aclosing(found) as steps:
        async for step in steps:
            yield to_builtins(step)
