"""Tells managers the CPU and memory use of this node and its services, and its routes' traffic."""

from collections.abc import Awaitable, Callable

import msgspec
from aiohttp import web

from common.crypto.tls import MANAGER, peer_identity, require
from common.protocol.usage_history import OF_ROUTES, RouteTraffic, UsageSeries

Traffic = Callable[[], Awaitable[list[RouteTraffic]]]


async def no_traffic() -> list[RouteTraffic]:
    return []


class UsageRoute:
    """Answers managers that ask for the resource usage of this node and its services.

    The cluster listener has already checked the caller's certificate.
    """

    def __init__(
        self, series: Callable[[str], UsageSeries], traffic: Traffic, cluster_id: str
    ) -> None:
        """Create the route.

        `series` returns the usage of the service with the given id. For the id "", it returns the
        usage of the whole machine.
        """
        self._series = series
        self._traffic = traffic
        self._cluster_id = cluster_id

    async def get(self, request: web.Request) -> web.StreamResponse:
        """Return the usage of the service in the query. Raises Forbidden unless a manager asks."""
        if request.transport is None:
            raise ConnectionResetError("the caller has disconnected")
        peer = peer_identity(request.transport.get_extra_info("ssl_object"))
        require(peer, self._cluster_id, MANAGER)
        if OF_ROUTES in request.query:
            body = msgspec.msgpack.encode(await self._traffic())
        else:
            body = msgspec.msgpack.encode(self._series(request.query.get("service", "")))
        return web.Response(body=body, content_type="application/msgpack")
