"""Routes of /shoal/stacks: services, networks, secrets and configs that belong together.

Docker's API has no stacks: Docker's clients mark the objects of a stack with a label.
"""

import asyncio
from typing import TYPE_CHECKING

from aiohttp import web

from common.errors import Forbidden, Invalid
from common.model.base import to_builtins
from common.model.caller import restricted_caller
from common.model.stack import StackPart, StackSpec
from node.api.cluster import log_options
from node.api.cluster.services import leading_manager
from node.api.server import params
from node.api.server.backend import Backend
from node.api.server.route import Route, json_response

if TYPE_CHECKING:
    from manager.store.store import Tx


class StackRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        one = "/shoal/stacks/{name}"
        return [
            Route("GET", "/shoal/stacks", self.index, on_leader=True, stale=True),
            Route("GET", one, self.inspect, on_leader=True, stale=True),
            Route("POST", one, self.deploy, on_leader=True),
            Route("DELETE", one, self.remove, on_leader=True),
        ]

    async def index(self, request: web.Request) -> web.StreamResponse:
        return json_response(leading_manager(self._daemon).api.stacks.list(params.filters(request)))

    async def inspect(self, request: web.Request) -> web.StreamResponse:
        return json_response(
            leading_manager(self._daemon).api.stacks.get(request.match_info["name"])
        )

    async def deploy(self, request: web.Request) -> web.StreamResponse:
        """Create or update a stack, so that it matches the request's body.

        Objects of the stack that are not in the body are removed, except with `prune=0`. With
        `dryRun`, only return the changes.
        """
        name, spec = request.match_info["name"], await params.read(request, StackSpec)
        if (caller := restricted_caller()) and not caller.has_stack(name):
            raise Forbidden(f"{caller.limit}, not {name[:80]}")
        if spec.name != name:
            raise Invalid(
                f"Name = {spec.name!r} in the body does not match the stack {name} in the path"
            )
        for service in spec.services:
            log_options.check(service)
        api, prune = leading_manager(self._daemon).api, params.flag(request, "prune", default=True)
        if not params.strict_flag(request, "dryRun"):
            done = await api.stacks.deploy(spec, prune=prune)
            ids = [part.id for part in done if part.kind == "service" and part.action != "remove"]
            warnings: list[str] = []
            for id in ids:
                await asyncio.sleep(0)  # a stack can have thousands of services
                warnings += api.services.warnings(id)
            return json_response({"Parts": done, "Warnings": warnings or None})
        change = await asyncio.to_thread(api.stacks.deployment, spec, prune=prune)
        parts: list[StackPart] = []

        def rehearse(tx: "Tx") -> None:
            parts.extend(change(tx))

        plan = await api.planner.plan(rehearse)
        return json_response({"Parts": parts, "Plan": to_builtins(plan)})

    async def remove(self, request: web.Request) -> web.StreamResponse:
        removed = await leading_manager(self._daemon).api.stacks.remove(request.match_info["name"])
        return json_response({"Parts": removed})
