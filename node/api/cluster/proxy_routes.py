"""Lists the routes of `shoal.route`, and switches their maintenance. Not in Docker's API."""

from aiohttp import web

from common.model.access_control import AccessRole
from common.model.caller_context import acting_as, non_admin_caller
from common.model.route_label import normalize_host
from node.api.cluster.diagnosis import route_monitor
from node.api.cluster.services import leading_manager
from node.api.server import params
from node.api.server.daemon_interface import Backend
from node.api.server.route import Route, json_response

_MAINTENANCE = "/shoal/routes/{host}/maintenance"


class ReverseProxyRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        return [
            Route("GET", "/shoal/routes", self.list_proxy_routes, on_leader=True, stale=True),
            Route("GET", "/shoal/route-traffic", self.traffic_stats, on_leader=True),
            Route("POST", _MAINTENANCE, self.begin_maintenance, on_leader=True),
            Route("DELETE", _MAINTENANCE, self.end_maintenance, on_leader=True),
        ]

    async def list_proxy_routes(self, request: web.Request) -> web.StreamResponse:
        """List all routes, or those of `stack`. With `try`, send each of them a request.

        With `recent`, a good answer of the last seconds will do, such as that for a verdict.
        """
        # Imported on first use, because only managers need them.
        from manager.routes.listing import all_routes
        from manager.routes.status import route_statuses, with_traffic

        manager = leading_manager(self._daemon)
        store = manager.store
        stack = request.query.get("stack", "")
        with acting_as(None):  # the proxy belongs to no stack
            view = store.view()
        wanted = (one for one in all_routes(store.view()) if stack in ("", one.stack))
        found = route_statuses(view, wanted)
        if params.flag(request, "try"):
            is_recent_enough = params.flag(request, "recent")
            async with route_monitor(self._daemon) as monitor:
                found = await monitor.answers(view, found, reuses=is_recent_enough)
        caller = non_admin_caller()
        if manager.route_monitor and (caller is None or caller.role.includes(AccessRole.VIEW)):
            now = self._daemon.clock.now()
            found = [with_traffic(route, manager.route_monitor.traffic, now) for route in found]
        return json_response(found)

    async def traffic_stats(self, request: web.Request) -> web.StreamResponse:
        """Return requests, errors and latency by route, over all proxies that answer."""
        from manager.routes.listing import all_routes
        from manager.routes.status import proxy_nodes

        manager = leading_manager(self._daemon)
        with acting_as(None):
            nodes = proxy_nodes(manager.store.view())
        found = await manager.route_traffic(nodes)
        if non_admin_caller():
            own = {route.name for route in all_routes(manager.store.view())}
            found = [one for one in found if one.route in own]
        samples = manager.route_monitor.traffic.samples if manager.route_monitor else {}
        return json_response(
            {
                one.route: {
                    "Requests": one.requests,
                    "Errors": one.errors,
                    "LatencySeconds": one.latency_s,
                    "History": [*samples.get(one.route, ())],
                }
                for one in found
            }
        )

    async def begin_maintenance(self, request: web.Request) -> web.StreamResponse:
        """Serve the maintenance page to all but the ranges in `allow`, and wait for the proxies."""
        from manager.routes import maintenance
        from manager.routes.route_password import token_digest

        host = normalize_host(request.match_info["host"])
        allow = maintenance.parse_allow(",".join(request.query.getall("allow", ())))
        store = leading_manager(self._daemon).store
        stored = await store.update(lambda tx: maintenance.begin(tx, host, allow))
        return await self._confirmations(host, token_digest(stored.token))

    async def end_maintenance(self, request: web.Request) -> web.StreamResponse:
        from manager.routes import maintenance

        host = normalize_host(request.match_info["host"])
        await leading_manager(self._daemon).store.update(lambda tx: maintenance.end(tx, host))
        return await self._confirmations(host, "")

    async def _confirmations(self, host: str, digest: str) -> web.StreamResponse:
        """Answer with the number of proxies, and the nodes that have not confirmed the change."""
        from manager.queries.nodes import hostname_or_id
        from manager.routes import maintenance
        from manager.routes.listing import all_routes

        manager = leading_manager(self._daemon)
        names = [route.name for route in all_routes(manager.store.view()) if route.host == host]
        with acting_as(None):  # the proxy belongs to no stack
            nodes = maintenance.nodes_with_proxy(manager.store.view())
        pending = await maintenance.wait_for_proxies(nodes, names, digest, manager.route_counters)
        return json_response(
            {
                "Host": host,
                "Proxies": len(nodes),
                "Unconfirmed": sorted(map(hostname_or_id, pending)),
                "Down": sorted(map(hostname_or_id, filter(maintenance.is_down, pending))),
            }
        )
