"""Lets a request through to its handler if the sender's role allows it."""

from aiohttp import web

from common.model.caller import acting_as
from node.api.access.identify import identify
from node.api.server.backend import Backend
from node.api.server.route import Handler, Route


def gate(daemon: Backend, route: Route, handler: Handler, *, forwarded: bool) -> Handler:
    """Return a handler that calls `handler` in the name of the request's sender."""
    # These routes start a manager. Its loops must not inherit the caller.
    starts_manager = route.path in _START_A_MANAGER

    async def serve(request: web.Request) -> web.StreamResponse:
        caller = identify(request, forwarded=forwarded)
        with acting_as(None if starts_manager else caller):
            return await handler(request)

    return serve


_START_A_MANAGER = {"/swarm/init", "/swarm/join", "/swarm/unlock", "/shoal/swarm/restore"}
