"""Routes that give services other files: a move, a restore, or the choice of a copy."""

import contextlib

from aiohttp import web

from common.errors import Conflict, Invalid
from node.api.cluster.backups import restore_from_repository
from node.api.cluster.services import leading_manager
from node.api.server import params
from node.api.server.daemon_interface import Backend
from node.api.server.progress import send_progress
from node.api.server.route import Route, json_response


class VolumeMoveRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        return [
            Route(
                "PUT",
                "/shoal/volumes/{name:.+}/home",
                self.set_home_node,
                on_leader=True,
                endless=True,
            ),
            # Earlier releases ignore `copy`, but refuse this path.
            Route(
                "POST",
                "/shoal/volumes/{name}/return",
                self.set_home_node,
                on_leader=True,
                endless=True,
            ),
            Route("POST", "/shoal/volumes/{name:.+}/move", self.move, on_leader=True, endless=True),
            Route(
                "POST", "/shoal/services/{id}/restore", self.restore, on_leader=True, endless=True
            ),
            Route(
                "GET",
                "/shoal/volumes/{name}/change",
                self.stream_progress,
                on_leader=True,
                endless=True,
            ),
            Route("DELETE", "/shoal/volumes/{name}/change", self.cancel, on_leader=True),
        ]

    async def set_home_node(self, request: web.Request) -> web.StreamResponse:
        """Let services use the volume that `node` has. `from` chooses among several homes.

        Each `copy` names files that were set aside. If a move or restore is undone, and
        `background` is given, the progress is sent as for a move.
        """
        if not (node := request.query.get("node", "")):
            raise Invalid("parameter node is missing: give the name or id of the volume's node")
        name, source = request.match_info["name"], request.query.get("from", "")
        manager, background = leading_manager(self._daemon), params.flag(request, "background")
        copies, returns = request.query.getall("copy", []), manager.leader_components.returns
        steps = await returns.revert(name, node, source, copies, background=background)
        if steps is None:
            await manager.api.homes.set(name, node, source)
        elif background:
            return await send_progress(request, steps)
        else:
            async with contextlib.aclosing(steps):
                async for step in steps:
                    if step.error:
                        raise Conflict(step.error)
        return web.Response(status=204)

    async def move(self, request: web.Request) -> web.StreamResponse:
        """Move a local volume to the node `to`.

        Without `from`, this finds the node that has the volume.

        Sends the progress as JSON objects. Without `background`, the move is cancelled if the
        client disconnects before the copy has been checked. The same request again follows the
        move that runs.
        """
        if not (destination := request.query.get("to", "")):
            raise Invalid("parameter to is missing: give the name or id of the new node")
        moves = leading_manager(self._daemon).leader_components.volume_moves
        name, source = request.match_info["name"], request.query.get("from", "")
        background = params.flag(request, "background")
        steps = await moves.move(name, destination, source, background=background)
        return await send_progress(request, steps)

    async def restore(self, request: web.Request) -> web.StreamResponse:
        """Restore the volumes of a service from its backup, at their home or on the node `to`.

        The backup is that of the service's own job, or else the one in the repository. Each
        `allowEmpty` names a volume that the backup may leave empty. The rest is as for a move.
        """
        return await restore_from_repository(
            self._daemon, request, request.match_info["id"], prefers_job=True
        )

    async def stream_progress(self, request: web.Request) -> web.StreamResponse:
        """Send the progress of the running or last move or restore of a volume or service."""
        runner = leading_manager(self._daemon).leader_components.volume_moves.runner
        return await send_progress(request, runner.follow_progress(request.match_info["name"]))

    async def cancel(self, request: web.Request) -> web.StreamResponse:
        """Give up the move or restore of a volume or service, or acknowledge its failure.

        With `id`, only that move or restore is meant.
        """
        runner = leading_manager(self._daemon).leader_components.volume_moves.runner
        said = await runner.cancel(request.match_info["name"], request.query.get("id", ""))
        return json_response({"Message": said})
