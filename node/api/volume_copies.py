"""Routes that list and remove the copies of local volumes on all nodes."""

import contextlib
from collections.abc import AsyncGenerator, AsyncIterator

from aiohttp import web
from msgspec.structs import replace

from common.cpu_offload import run_cpu_bound
from common.errors import Invalid
from common.model.base import Model, to_builtins
from common.model.caller_context import acting_as, non_admin_caller
from common.model.volume import VolumeHome, VolumeRecord
from node.api.cluster.services import leading_manager
from node.api.server import params
from node.api.server.daemon_interface import Backend
from node.api.server.route import Route, json_response
from node.api.server.streaming import stream_json_objects

_STEPS_A_RECORD = 20


class VolumeCopyRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        return [
            Route("GET", "/shoal/volumes", self.list_copies, on_leader=True, stale=True),
            Route("DELETE", "/shoal/volumes/{name}", self.remove, on_leader=True),
        ]

    async def list_copies(self, request: web.Request) -> web.StreamResponse:
        """List the copies of named volumes. With `size`, ask the nodes to measure them."""
        # Imported on first use, because only managers need them.
        from manager.volume_operations import copy_listing, sizes

        manager, caller = leading_manager(self._daemon), non_admin_caller()
        filters, is_live = params.filters(request), params.strict_flag(request, "size")
        with acting_as(
            None
        ):  # one record has the copies of all stacks; `list_copies` hides the others
            view = manager.store.view()
        steps = (view.count(VolumeRecord) + view.count(VolumeHome)) * _STEPS_A_RECORD
        found = await run_cpu_bound(steps, lambda: copy_listing.list_copies(view, filters, caller))
        warnings: list[str] = []
        if is_live and manager.is_leader:
            found, warnings = await sizes.with_sizes(manager.dispatcher.local_volumes, found)
        if caller is not None and not caller.can_access_stack(""):
            found = [replace(copy, containers=()) for copy in found]
        return json_response({"Volumes": found, "Warnings": warnings or None})

    async def remove(self, request: web.Request) -> web.StreamResponse:
        """Remove the copy on `node`, or with `all` every copy: with `stack`, those of that stack.

        With `force`, a missing volume is no error. With `skipAbsent`, an old copy on a node that is
        down stays, with a warning. Sends a JSON object for each copy, and one with `IsDone`.
        """
        from manager.volume_operations.removal import NoSuchVolume, VolumeRemoval

        node, stack = request.query.get("node", ""), request.query.get("stack", "")
        if bool(node) == params.strict_flag(request, "all"):
            raise Invalid("give one of the parameters node=NODE and all=1")
        manager, force = leading_manager(self._daemon), params.strict_flag(request, "force")
        caller = non_admin_caller()
        asks, skips = manager.dispatcher.local_volumes, params.strict_flag(request, "skipAbsent")
        removal = VolumeRemoval(manager.store, asks, caller, skips_absent=skips)
        with acting_as(None):  # services of other stacks count, too; `removal` checks the rights
            try:
                found = await removal.prepare(request.match_info["name"], node=node, stack=stack)
            except NoSuchVolume:
                if not force:
                    raise
                found = []
            return await stream_json_objects(request, _steps(removal.execute(found)))


async def _steps(found: AsyncGenerator[Model, None]) -> AsyncIterator[dict[str, object]]:
    async with contextlib.aclosing(found) as steps:
        async for step in steps:
            yield to_builtins(step)
