"""Routes of /shoal/backups: backups in a restic repository. Not in Docker's API.

Each parameter `name` is a volume, a service, a stack or /cluster. Long requests send their progress
as JSON objects, of which the last has `IsDone` or `Error`.
"""

from aiohttp import web

from common.errors import Invalid
from common.model.backups import NewBackupPlan
from node.api.cluster.services import leading_manager
from node.api.server import params
from node.api.server.backend import Backend
from node.api.server.progress import send_progress
from node.api.server.route import Route, json_response


class RepositoryRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        return [
            Route("GET", "/shoal/backups", self.overview, on_leader=True, stale=True),
            Route("POST", "/shoal/backups", self.enable, on_leader=True, endless=True),
            Route("DELETE", "/shoal/backups", self.disable, on_leader=True),
            Route("GET", "/shoal/backups/kit", self.kit, on_leader=True),
            Route("GET", "/shoal/backups/versions", self.versions, on_leader=True, endless=True),
            Route("POST", "/shoal/backups/run", self.run, on_leader=True, endless=True),
            Route("POST", "/shoal/backups/check", self.check, on_leader=True, endless=True),
            Route("POST", "/shoal/backups/restore", self.restore, on_leader=True, endless=True),
        ]

    async def overview(self, request: web.Request) -> web.StreamResponse:
        from manager.backups.coverage import overview  # only managers need it

        view = leading_manager(self._daemon).store.view()
        return json_response(overview(view, self._daemon.clock.now()))

    async def enable(self, request: web.Request) -> web.StreamResponse:
        asked = await params.read(request, NewBackupPlan)
        return await send_progress(request, leading_manager(self._daemon).term.plans.enable(asked))

    async def disable(self, request: web.Request) -> web.StreamResponse:
        await leading_manager(self._daemon).term.plans.disable()
        return web.Response(status=204)

    async def kit(self, request: web.Request) -> web.StreamResponse:
        return json_response(leading_manager(self._daemon).term.plans.kit())

    async def versions(self, request: web.Request) -> web.StreamResponse:
        backups = leading_manager(self._daemon).term.backups
        return json_response(await backups.versions(request.query.getall("name", [])))

    async def run(self, request: web.Request) -> web.StreamResponse:
        """Each `allowEmpty` names a volume that may have become empty since its last backup."""
        names, empty = request.query.getall("name", []), request.query.getall("allowEmpty", [])
        backups = leading_manager(self._daemon).term.backups
        return await send_progress(request, backups.save(names, empty))

    async def check(self, request: web.Request) -> web.StreamResponse:
        backups = leading_manager(self._daemon).term.backups
        return await send_progress(request, backups.check(request.query.getall("name", [])))

    async def restore(self, request: web.Request) -> web.StreamResponse:
        """Like `POST /shoal/services/{id}/restore`. `from` names another stack or volume."""
        from manager.backups.restores import Wish

        if len(names := request.query.getall("name", [])) != 1:
            raise Invalid("give the parameter name once: a service or a volume")
        wish = Wish(
            name=names[0],
            version=request.query.get("version", "") or "latest",
            to=request.query.get("to", ""),
            source=request.query.get("from", ""),
            may_be_empty=tuple(request.query.getall("allowEmpty", [])),
        )
        restores = leading_manager(self._daemon).term.repository_restores
        steps = await restores.restore(wish, background=params.flag(request, "background"))
        return await send_progress(request, steps)
