"""Routes that give services other files: a move, a restore, or the choice of a copy."""

import contextlib
from collections.abc import AsyncGenerator, AsyncIterator

from aiohttp import web

from common.errors import Invalid
from common.model.base import Model, to_builtins
from node.api.cluster.services import leading_manager
from node.api.server.backend import Backend
from node.api.server.route import Route
from node.api.server.streaming import json_objects


class VolumeMoveRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        return [
            Route("PUT", "/shoal/volumes/{name}/home", self.set_home, on_leader=True),
            Route("POST", "/shoal/volumes/{name}/move", self.move, on_leader=True, endless=True),
            Route(
                "POST", "/shoal/services/{id}/restore", self.restore, on_leader=True, endless=True
            ),
        ]

    async def set_home(self, request: web.Request) -> web.StreamResponse:
        """Let services use the volume that `node` has. `from` chooses among several homes."""
        if not (node := request.query.get("node", "")):
            raise Invalid("parameter node is missing: give the name or id of the volume's node")
        name, source = request.match_info["name"], request.query.get("from", "")
        await leading_manager(self._daemon).api.homes.set(name, node, source)
        return web.Response(status=204)

    async def move(self, request: web.Request) -> web.StreamResponse:
        """Move a local volume to the node `to`.

        Without `from`, this finds the node that has the volume.

        Sends the progress as JSON objects. If the client disconnects before the copy has been
        checked, the move is cancelled.
        """
        if not (destination := request.query.get("to", "")):
            raise Invalid("parameter to is missing: give the name or id of the new node")
        moves = leading_manager(self._daemon).volume_moves
        name, source = request.match_info["name"], request.query.get("from", "")
        prepared = await moves.prepare(name, destination, source)
        return await json_objects(request, _steps(moves.carry_out(prepared)))

    async def restore(self, request: web.Request) -> web.StreamResponse:
        """Restore the volumes of a service from its backup, at their home or on the node `to`.

        Sends the progress as JSON objects.
        """
        restores = leading_manager(self._daemon).restores
        version = request.query.get("version", "") or "latest"
        prepared = await restores.prepare(
            request.match_info["id"], version, request.query.get("to", "")
        )
        return await json_objects(request, _steps(restores.carry_out(prepared)))


async def _steps(found: AsyncGenerator[Model, None]) -> AsyncIterator[dict[str, object]]:
    async with contextlib.aclosing(found) as steps:
        async for step in steps:
            yield to_builtins(step)
