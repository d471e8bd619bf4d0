"""Tests that the reason code of an error gets from a handler to the command."""

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from cli.client.client import Client
from cli.client.errors import ApiError
from common.asyncio_tasks import read_in_thread
from common.errors import Hidden, NoLeader, NotFound, Unavailable
from common.reason_codes import Reason
from node.api.app import _errors


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (NoLeader("reworded"), Reason.NO_LEADER),
        (Unavailable("service leader is busy"), Reason.OTHER),
        # A caller must not be able to tell these two apart.
        (NotFound("No such image: a", reason=Reason.IMAGE_MISSING), Reason.OTHER),
        (Hidden("No such image: a"), Reason.OTHER),
    ],
)
async def test_the_code_comes_beside_the_message(error, reason):
    async def refuse(_):
        raise error

    app = web.Application(middlewares=[_errors(())])
    app.router.add_route("*", "/{path:.*}", refuse)
    async with TestServer(app) as server:
        client = Client(f"tcp://127.0.0.1:{server.port}")
        for ask in (lambda: client.get("/a"), lambda: client.hijack("/shoal/a", {})):
            with pytest.raises(ApiError) as refused:
                await read_in_thread(ask)
            assert (refused.value.reason, str(refused.value)) == (reason, str(error))
