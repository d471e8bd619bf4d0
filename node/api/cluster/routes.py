"""Lists the routes of the label `shoal.route`. Not in Docker's API."""

from aiohttp import web

from node.api.cluster.services import leading_manager
from node.api.server import params
from node.api.server.backend import Backend
from node.api.server.route import Route, json_response


class ProxyRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        return [
            Route("GET", "/shoal/routes", self.index, on_leader=True, stale=True),
            Route("GET", "/shoal/route-traffic", self.traffic, on_leader=True),
        ]

    async def index(self, request: web.Request) -> web.StreamResponse:
        """List all routes, or those of `stack`. With `try`, send each of them a request."""
        # Imported on first use, because only managers need them.
        from manager.routes.listing import all_routes
        from manager.routes.status import statuses, tried

        view, stack = leading_manager(self._daemon).store.view(), request.query.get("stack", "")
        found = statuses(view, (one for one in all_routes(view) if stack in ("", one.stack)))
        if params.flag(request, "try"):
            found = await tried(view, found, self._daemon.swarm.node_id)
        return json_response(found)

    async def traffic(self, request: web.Request) -> web.StreamResponse:
        """Return requests, errors and latency by route, over all proxies that answer."""
        from manager.routes.status import proxy_nodes

        manager = leading_manager(self._daemon)
        found = await manager.traffic_of(proxy_nodes(manager.store.view()))
        return json_response(
            {
                one.route: {
                    "Requests": one.requests,
                    "Errors": one.errors,
                    "LatencySeconds": one.latency_s,
                }
                for one in found
            }
        )
