"""Routes of /shoal/alerts: URLs that are told about errors. Not in Docker's API."""

from aiohttp import web

from common.model.alert import AlertCreate
from node.api.cluster.services import leading_manager
from node.api.server import params
from node.api.server.daemon_interface import Backend
from node.api.server.route import Route, json_response


class AlertRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        return [
            Route("GET", "/shoal/alerts", self.list_alerts, on_leader=True, stale=True),
            Route("POST", "/shoal/alerts", self.add, on_leader=True),
            Route("POST", "/shoal/alerts/{name}/test", self.send_test_alert, on_leader=True),
            Route("DELETE", "/shoal/alerts/{name}", self.remove, on_leader=True),
        ]

    async def list_alerts(self, request: web.Request) -> web.StreamResponse:
        return json_response(leading_manager(self._daemon).api.alerts.list())

    async def add(self, request: web.Request) -> web.StreamResponse:
        asked = await params.read_body(request, AlertCreate)
        return json_response(await leading_manager(self._daemon).api.alerts.add(asked), status=201)

    async def send_test_alert(self, request: web.Request) -> web.StreamResponse:
        await leading_manager(self._daemon).leader_components.notifier.send_test(
            request.match_info["name"]
        )
        return web.Response(status=204)

    async def remove(self, request: web.Request) -> web.StreamResponse:
        await leading_manager(self._daemon).api.alerts.remove(request.match_info["name"])
        return web.Response(status=204)
