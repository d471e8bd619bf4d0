"""Lets a request through to its handler if the sender's role allows it."""

from aiohttp import web
from msgspec.structs import replace

from common.errors import NotFound
from common.model.access_control import Caller, ImageAccessUnverified
from common.model.caller_context import acting_as
from node.api.access import image_access
from node.api.access.authentication import identify_caller
from node.api.access.required_roles import access_denied_error, required_role
from node.api.access.visibility_checks import audit_cross_stack_read, visibility_check_for
from node.api.cluster.leader_routing import require_manager, sync_with_leader
from node.api.server.daemon_interface import Backend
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


def with_authentication(
    daemon: Backend, route: Route, handler: Handler, *, forwarded: bool
) -> Handler:
    """Return a handler that calls `handler` in the name of the request's sender."""
    starts_manager = route.path in _START_A_MANAGER

    async def serve_as(caller: Caller, request: web.Request) -> web.StreamResponse:
        request[CALLER] = caller
        with acting_as(None if starts_manager and caller.is_admin else caller):
            return await handler(request)

    async def serve(request: web.Request) -> web.StreamResponse:
        sender = await identify_caller(request, forwarded=forwarded)
        if isinstance(sender, Caller):
            return await serve_as(sender, request)
        async with daemon.access.authenticate(sender, request.transport) as caller:
            return await serve_as(caller, request)

    return serve


def with_authorization(daemon: Backend, route: Route, handler: Handler) -> Handler:
    """Return a handler that refuses callers below the route's least role.

    Objects of other stacks are missing for a caller, so 404 comes before 403.
    """
    role = required_role(route.method, route.path)
    checks = [
        visibility_check_for(route.method, route.path, is_allowed=one) for one in (False, True)
    ]

    async def read(request: web.Request) -> web.StreamResponse:
        try:
            response = await handler(request)
        except NotFound:
            audit_cross_stack_read(daemon, route.path, request, is_found=False)
            raise
        audit_cross_stack_read(daemon, route.path, request, is_found=True)
        return response

    async def serve(request: web.Request) -> web.StreamResponse:
        caller = request[CALLER]
        if caller.is_admin:
            return await handler(request)
        is_allowed = caller.role.includes(role)
        if (check := checks[is_allowed]) is not None:
            if not (manager := require_manager(daemon)).is_leader:
                await sync_with_leader(manager)
            check(daemon, request)
        if not is_allowed:
            raise access_denied_error(
                caller, route.method, route.path, request.query.get("fromImage", "")
            )
        if route.method == "GET":
            return await read(request)
        try:
            return await handler(request)
        except ImageAccessUnverified as error:
            proven = await image_access.authorize_images(daemon, request, error)
        # Nothing was written, and the request's body is still in memory.
        with acting_as(replace(caller, proven_images=proven)):
            return await handler(request)

    return serve
