"""Routes of /nodes: the nodes of the cluster."""

from typing import Any

import msgspec
from aiohttp import web

from common.errors import Invalid
from common.model.base import Annotations, to_builtins
from common.model.host_paths import PathQuery
from common.model.node import Availability, Node, NodeSpec, NodeState, Role
from common.releases import engine_version
from node.api.cluster.listing import filtered
from node.api.cluster.services import leading_manager
from node.api.server import params
from node.api.server.backend import Backend
from node.api.server.route import Route, json_list, json_response

_PROBED_MAX = 50


class NodeUpdate(Annotations, frozen=True, kw_only=True):
    """The body of a node's update, which replaces the whole spec.

    The role and the availability must be given. Defaults for them would be dangerous: they could
    demote a manager, or place tasks on a drained node.
    """

    role: Role | None = None
    availability: Availability | None = None

    def spec(self) -> NodeSpec:
        """Return the spec. Raises Invalid if the role or the availability is missing."""
        if self.role is None:
            raise Invalid("Role is missing: give manager or worker; an update takes the whole spec")
        if self.availability is None:
            raise Invalid(
                "Availability is missing: give active, pause or drain; an update takes the whole "
                "spec"
            )
        return NodeSpec(
            name=self.name, labels=self.labels, role=self.role, availability=self.availability
        )


class Probe(msgspec.Struct, frozen=True, rename="pascal"):
    nodes: tuple[str, ...] = ()


class NodeRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        return [
            Route("GET", "/nodes", self.index, on_leader=True, stale=True),
            Route("GET", "/nodes/{id}", self.inspect, on_leader=True, stale=True),
            Route("DELETE", "/nodes/{id}", self.remove, on_leader=True),
            Route("POST", "/nodes/{id}/update", self.update, on_leader=True),
            Route("POST", "/nodes/{id}/rebalance", self.rebalance, on_leader=True),
            Route("GET", "/shoal/nodes/{id}/volumes", self.volumes, on_leader=True),
            Route("POST", "/shoal/nodes/paths", self.paths, on_leader=True),
            Route("POST", "/shoal/network/probe", self.probe, on_leader=True),
        ]

    async def index(self, request: web.Request) -> web.StreamResponse:
        here = leading_manager(self._daemon)
        nodes = await filtered(here.store, Node, params.filters(request), here.api.nodes.select)
        return await json_list(nodes, lambda some: [_json(n) for n in here.api.nodes.shown(some)])

    async def inspect(self, request: web.Request) -> web.StreamResponse:
        node = leading_manager(self._daemon).api.nodes.get(request.match_info["id"])
        return json_response(_json(node))

    async def remove(self, request: web.Request) -> web.StreamResponse:
        nodes, ref = leading_manager(self._daemon).api.nodes, request.match_info["id"]
        force, warnings = params.flag(request, "force"), nodes.removal_warnings(ref)
        await nodes.remove(ref, force=force)
        return json_response({"Warnings": warnings}) if warnings else web.Response(status=200)

    async def rebalance(self, request: web.Request) -> web.StreamResponse:
        """Begin to move tasks to a node from nodes that have more tasks, and return the moves.

        With `dryRun`, only return the moves. Not in Docker's API.
        """
        moved = await leading_manager(self._daemon).api.rebalancing.node(
            request.match_info["id"], dry=params.strict_flag(request, "dryRun")
        )
        return json_response(moved)

    async def volumes(self, request: web.Request) -> web.StreamResponse:
        """List the local volumes of a node, with their sizes and the services that use them."""
        # Imported on first use, because only managers need it.
        from manager.local_volumes.node_volumes import volumes_on

        manager = leading_manager(self._daemon)
        node = manager.api.nodes.get(request.match_info["id"])
        found = await volumes_on(manager.store.view(), manager.dispatcher.local_volumes, node)
        return json_response(found)

    async def paths(self, request: web.Request) -> web.StreamResponse:
        """List for each node which of `Paths` it has."""
        from manager.local_volumes.host_paths import ask_nodes

        asked, manager = await params.read(request, PathQuery), leading_manager(self._daemon)
        nodes = manager.store.view().find(Node)
        return json_response(await ask_nodes(manager.dispatcher.local_volumes, nodes, asked.paths))

    async def probe(self, request: web.Request) -> web.StreamResponse:
        """Send full-size packets over the overlay, between each of `Nodes` and all ready nodes.

        The paths work if the response has no `Problems`, and no nodes that were `Silent`.
        """
        from manager.diagnosis.path_problems import in_reports

        refs, manager = (await params.read(request, Probe)).nodes, leading_manager(self._daemon)
        if not 0 < len(refs) <= _PROBED_MAX:
            raise Invalid(f"Nodes has {len(refs)} names or ids: give 1 to {_PROBED_MAX}")
        chosen = {manager.api.nodes.get(ref).id for ref in refs}
        view = manager.store.view()
        nodes = [n for n in view.find(Node) if n.id in chosen or n.status.state is NodeState.READY]
        new = [node for node in nodes if node.id in chosen]
        reports = await manager.dispatcher.paths.try_now(
            {
                node.id: [
                    peer.index for peer in (nodes if node.id in chosen else new) if peer is not node
                ]
                for node in nodes
            }
        )
        return json_response(
            {
                "Tried": list(reports),
                "Silent": [node.id for node in nodes if node.id not in reports],
                "Problems": [
                    {"Text": one.text, "Reasons": one.reasons, "Remedy": str(one.remedy)}
                    for one in in_reports(manager.store.view(), nodes, reports)
                ],
            }
        )

    async def update(self, request: web.Request) -> web.StreamResponse:
        spec = (await params.read(request, NodeUpdate)).spec()
        manager = leading_manager(self._daemon)
        api = manager.api
        asked = request.match_info["id"], params.version(request), spec
        if params.strict_flag(request, "dryRun"):
            return json_response(await api.planner.plan(api.nodes.change(*asked)))
        node = api.nodes.get(asked[0])
        if node.spec.role is Role.MANAGER and spec.role is Role.WORKER:
            member = self._daemon.swarm.member
            if member is not None:
                await member.images.hand_over(manager, node.id)
        await api.nodes.update(*asked)
        return web.Response(status=200)


def _json(node: Node) -> Any:
    """Return `node` with the engine version that its own `/version` gives."""
    found = to_builtins(node)
    if release := node.description.engine.engine_version:
        found["Description"]["Engine"]["EngineVersion"] = engine_version(release)
    return found
