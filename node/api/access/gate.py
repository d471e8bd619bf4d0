"""Lets a request through to its handler if the sender's role allows it."""

from aiohttp import web
from msgspec.structs import replace

from common.errors import NotFound
from common.model.access import Caller, UnprovenImages
from common.model.caller import acting_as
from node.api.access import image_proofs
from node.api.access.identify import identify
from node.api.access.roles import least_role, refusal
from node.api.access.subjects import note_read, subject_check
from node.api.cluster.on_leader import catch_up, require_manager
from node.api.server.backend import Backend
from node.api.server.route import Handler, Route

CALLER: web.RequestKey[Caller] = web.RequestKey("caller", Caller)
# These routes start a manager, whose loops must not inherit the caller.
_START_A_MANAGER = {
    "/swarm/init",
    "/swarm/join",
    "/swarm/unlock",
    "/shoal/swarm/restore",
    "/shoal/swarm/recover",
}


def identified(daemon: Backend, route: Route, handler: Handler, *, forwarded: bool) -> Handler:
    """Return a handler that calls `handler` in the name of the request's sender."""
    starts_manager = route.path in _START_A_MANAGER

    async def serve_as(caller: Caller, request: web.Request) -> web.StreamResponse:
        request[CALLER] = caller
        with acting_as(None if starts_manager and caller.is_admin else caller):
            return await handler(request)

    async def serve(request: web.Request) -> web.StreamResponse:
        sender = await identify(request, forwarded=forwarded)
        if isinstance(sender, Caller):
            return await serve_as(sender, request)
        async with daemon.access.admitted(sender, request.transport) as caller:
            return await serve_as(caller, request)

    return serve


def gate(daemon: Backend, route: Route, handler: Handler) -> Handler:
    """Return a handler that refuses callers below the route's least role.

    Objects of other stacks are missing for a caller, so 404 comes before 403.
    """
    role = least_role(route.method, route.path)
    checks = [subject_check(route.method, route.path, is_allowed=one) for one in (False, True)]

    async def read(request: web.Request) -> web.StreamResponse:
        try:
            response = await handler(request)
        except NotFound:
            note_read(daemon, route.path, request, is_found=False)
            raise
        note_read(daemon, route.path, request, is_found=True)
        return response

    async def serve(request: web.Request) -> web.StreamResponse:
        caller = request[CALLER]
        if caller.is_admin:
            return await handler(request)
        is_allowed = caller.role.includes(role)
        if (check := checks[is_allowed]) is not None:
            if not (manager := require_manager(daemon)).is_leader:
                await catch_up(manager)
            check(daemon, request)
        if not is_allowed:
            raise refusal(caller, route.method, route.path, request.query.get("fromImage", ""))
        if route.method == "GET":
            return await read(request)
        try:
            return await handler(request)
        except UnprovenImages as error:
            proven = await image_proofs.proven(daemon, request, error)
        # Nothing was written, and the request's body is still in memory.
        with acting_as(replace(caller, proven_images=proven)):
            return await handler(request)

    return serve
