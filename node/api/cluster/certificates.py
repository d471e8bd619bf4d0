"""The API for the certificates of routes. Not in Docker's API. No answer contains a key."""

from aiohttp import web
from msgspec.structs import replace

from common.model.caller_context import acting_as
from node.api.cluster.diagnosis import route_monitor
from node.api.cluster.services import leading_manager
from node.api.server import params
from node.api.server.daemon_interface import Backend
from node.api.server.route import Route, json_response


class CertificateRoutes:
    """The handlers import on first use, because only managers need those modules."""

    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        return [
            Route("GET", "/shoal/certificates", self.list_certificates, on_leader=True, stale=True),
            Route("POST", "/shoal/certificates/{host}/renew", self.renew, on_leader=True),
            Route("GET", "/shoal/acme", self.acme_account, on_leader=True, stale=True),
            Route("POST", "/shoal/acme/enable", self.enable_acme, on_leader=True),
            Route("POST", "/shoal/acme/disable", self.disable_acme, on_leader=True),
        ]

    async def list_certificates(self, request: web.Request) -> web.StreamResponse:
        """List all host names. Those of the stack `visit` are requested from outside."""
        from manager.acme.host_certificates import describe_certificates
        from manager.acme.https_checks import find_https_problems
        from manager.routes.listing import all_routes

        store = leading_manager(self._daemon).store
        found = describe_certificates(store.view(), self._daemon.clock.now())
        if stack := request.query.get("visit"):
            own = [route for route in all_routes(store.view()) if route.stack == stack]
            with acting_as(None):  # the proxy belongs to no stack
                whole = store.view()
            async with route_monitor(self._daemon) as monitor:
                troubles = await find_https_problems(monitor, whole, own)
            failing = {
                host: replace(trouble, remedy=str(trouble.remedy))
                for host, trouble in troubles.items()
            }
            found = [replace(one, trouble=failing.get(one.host)) for one in found]
        return json_response(found)

    async def renew(self, request: web.Request) -> web.StreamResponse:
        from manager.acme.account import request_renewal

        store = leading_manager(self._daemon).store
        await request_renewal(store, self._daemon.clock, request.match_info["host"])
        return web.Response(status=204)

    async def acme_account(self, request: web.Request) -> web.StreamResponse:
        from manager.acme.account import describe_account

        return json_response(describe_account(leading_manager(self._daemon).store.view()))

    async def enable_acme(self, request: web.Request) -> web.StreamResponse:
        from manager.acme.account import AccountSettings, enable_acme
        from manager.acme.acme_client import AcmeClient

        settings = await params.read_body(request, AccountSettings)
        authority = AcmeClient(proxies=self._daemon.config.proxies)
        await enable_acme(leading_manager(self._daemon).store, authority, settings)
        return web.Response(status=204)

    async def disable_acme(self, request: web.Request) -> web.StreamResponse:
        from manager.acme.account import disable_acme

        await disable_acme(leading_manager(self._daemon).store)
        return web.Response(status=204)
