"""Routes of /shoal/access: client certificates with a role. Not in Docker's API."""

from pathlib import Path

from aiohttp import web

from common.asyncio_tasks import read_in_thread
from common.crypto.tls import split_ca_bundle
from common.model.access_control import AccessCreate
from common.model.caller_context import current_caller
from node.api.cluster.services import leading_manager
from node.api.server import params
from node.api.server.daemon_interface import Backend
from node.api.server.route import Route, json_response


class AccessRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        return [
            Route("GET", "/shoal/access", self.list_accesses, on_leader=True, stale=True),
            Route("POST", "/shoal/access", self.add, on_leader=True),
            Route("DELETE", "/shoal/access/{name}", self.remove, on_leader=True),
            Route("GET", "/shoal/whoami", self.whoami),
        ]

    async def list_accesses(self, request: web.Request) -> web.StreamResponse:
        return json_response(leading_manager(self._daemon).api.accesses.list())

    async def add(self, request: web.Request) -> web.StreamResponse:
        """Return the three PEM files of a new access. Its key is sent only this once."""
        asked, daemon = await params.read_body(request, AccessCreate), self._daemon
        manager, trusted = leading_manager(daemon), b""
        if daemon.config.tlsverify:  # its addresses show a certificate of the admin's own CA
            trusted = await read_in_thread(Path(daemon.config.tlscacert).read_bytes)
        access, root, issued = await manager.api.accesses.add(asked)
        await daemon.access.wait_open()
        answer = {
            "Access": access,
            "CA": b"".join([root.certificate, *split_ca_bundle(trusted)]).decode(),
            "Certificate": issued.certificate.decode(),
            "Key": issued.key.decode(),
            "Host": manager.address.rpartition(":")[0],
            "Port": daemon.access.port,
            "Warning": daemon.access.trouble,
        }
        return json_response(answer, status=201)

    async def remove(self, request: web.Request) -> web.StreamResponse:
        await leading_manager(self._daemon).api.accesses.remove(request.match_info["name"])
        return web.Response(status=204)

    async def whoami(self, request: web.Request) -> web.StreamResponse:
        """Return the name, role and stacks of the request's sender."""
        return json_response(current_caller())
