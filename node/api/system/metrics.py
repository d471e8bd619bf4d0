"""Routes for monitoring: metrics, and a check of this node's network."""

from typing import TYPE_CHECKING

from aiohttp import web

from common.errors import Forbidden
from common.model.caller_context import acting_as, non_admin_caller
from node.api.server.daemon_interface import Backend
from node.api.server.route import Route, json_response

if TYPE_CHECKING:
    from node.metrics.collector import MetricsCollector


class MetricsRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon
        self._collector: MetricsCollector | None = None

    def routes(self) -> list[Route]:
        return [
            Route("GET", "/metrics", self.metrics),
            Route("POST", "/shoal/network/audit", self.check_network_drift),
        ]

    async def metrics(self, request: web.Request) -> web.StreamResponse:
        """Return the same metrics as the address in the setting `metrics_addr`."""
        # Imported on first use, because most daemons serve no metrics.
        from node.metrics.collector import MetricsCollector, metrics_response

        if (caller := non_admin_caller()) and not caller.can_access_stack(""):
            raise Forbidden(
                f"{caller.permission_summary}, but metrics name the services of all stacks; "
                "give it the stack *"
            )
        self._collector = self._collector or MetricsCollector(self._daemon)
        with acting_as(None):  # all clients share one text
            return await metrics_response(self._collector)

    async def check_network_drift(self, request: web.Request) -> web.StreamResponse:
        """Compare the kernel's network settings with those that this node should have.

        Differences are repaired, and listed in the response.
        """
        return json_response([str(item) for item in await self._daemon.networks.repair_drift()])
