"""The API for the certificates of routes. Not in Docker's API. No answer contains a key."""

from aiohttp import web
from msgspec.structs import replace

from common.model.caller import acting_as
from node.api.cluster.services import leading_manager
from node.api.server import params
from node.api.server.backend import Backend
from node.api.server.route import Route, json_response


class CertificateRoutes:
    """The handlers import on first use, because only managers need those modules."""

    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        return [
            Route("GET", "/shoal/certificates", self.index, on_leader=True, stale=True),
            Route("POST", "/shoal/certificates/{host}/renew", self.renew, on_leader=True),
            Route("GET", "/shoal/acme", self.account, on_leader=True, stale=True),
            Route("POST", "/shoal/acme/enable", self.enable, on_leader=True),
            Route("POST", "/shoal/acme/disable", self.disable, on_leader=True),
        ]

    async def index(self, request: web.Request) -> web.StreamResponse:
        """List all host names. Those of the stack `visit` are requested from outside."""
        from manager.certificates.hosts import all_shown
        from manager.certificates.visits import troubles
        from manager.routes.listing import all_routes

        store = leading_manager(self._daemon).store
        found = all_shown(store.view(), self._daemon.clock.now())
        if stack := request.query.get("visit"):
            own = (route for route in all_routes(store.view()) if route.stack == stack)
            names = {route.service.spec.name for route in own}
            with acting_as(None):  # the proxy belongs to no stack
                whole = store.view()
            failing = {
                host: replace(trouble, remedy=str(trouble.remedy))
                for host, trouble in (await troubles(whole, names)).items()
            }
            found = [replace(one, trouble=failing.get(one.host)) for one in found]
        return json_response(found)

    async def renew(self, request: web.Request) -> web.StreamResponse:
        from manager.certificates.account import renew

        store = leading_manager(self._daemon).store
        await renew(store, self._daemon.clock, request.match_info["host"])
        return web.Response(status=204)

    async def account(self, request: web.Request) -> web.StreamResponse:
        from manager.certificates.account import shown_account

        return json_response(shown_account(leading_manager(self._daemon).store.view()))

    async def enable(self, request: web.Request) -> web.StreamResponse:
        from manager.certificates.account import Settings, enable
        from manager.certificates.acme_client import AcmeClient

        settings = await params.read(request, Settings)
        authority = AcmeClient(proxies=self._daemon.config.proxies)
        await enable(leading_manager(self._daemon).store, authority, settings)
        return web.Response(status=204)

    async def disable(self, request: web.Request) -> web.StreamResponse:
        from manager.certificates.account import disable

        await disable(leading_manager(self._daemon).store)
        return web.Response(status=204)
