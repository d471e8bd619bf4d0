"""Routes of /nodes: the nodes of the cluster."""

from typing import Any

import msgspec
from aiohttp import web

from common.errors import Conflict, Invalid
from common.model.base import Annotations, to_builtins
from common.model.host_paths import HostPathQuery
from common.model.node import Availability, Node, NodeSpec, NodeState, Role
from common.release_versions import engine_version
from node.api.cluster.list_filters import filter_objects
from node.api.cluster.services import leading_manager
from node.api.server import params
from node.api.server.daemon_interface import Backend
from node.api.server.route import Route, json_list_response, json_response

_PROBED_MAX = 50


class NodeUpdate(Annotations, frozen=True, kw_only=True):
    """The body of a node's update, which replaces the whole spec.

    The role and the availability must be given. Defaults for them would be dangerous: they could
    demote a manager, or place tasks on a drained node.
    """

    role: Role | None = None
    availability: Availability | None = None

    def to_spec(self) -> NodeSpec:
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


class OverlayProbeRequest(msgspec.Struct, frozen=True, rename="pascal"):
    nodes: tuple[str, ...] = ()


class NodeRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        return [
            Route("GET", "/nodes", self.list_nodes, on_leader=True, stale=True),
            Route("GET", "/nodes/{id}", self.inspect, on_leader=True, stale=True),
            Route("DELETE", "/nodes/{id}", self.remove, on_leader=True),
            Route("POST", "/nodes/{id}/update", self.update, on_leader=True),
            Route("POST", "/nodes/{id}/rebalance", self.rebalance, on_leader=True),
            Route("GET", "/shoal/nodes/{id}/volumes", self.list_volumes, on_leader=True),
            Route("GET", "/shoal/nodes/{id}/drain", self.list_drain_waits, on_leader=True),
            Route("GET", "/shoal/nodes/{id}/moves", self.plan_moves, on_leader=True, endless=True),
            Route("POST", "/shoal/nodes/{id}/fence", self.fence, endless=True),
            Route("POST", "/shoal/nodes/paths", self.check_host_paths, on_leader=True),
            Route("POST", "/shoal/network/probe", self.probe_overlay, on_leader=True),
        ]

    async def list_nodes(self, request: web.Request) -> web.StreamResponse:
        here = leading_manager(self._daemon)
        nodes = await filter_objects(
            here.store, Node, params.filters(request), here.api.nodes.select
        )
        return await json_list_response(
            nodes, lambda some: [_json(n) for n in here.api.nodes.describe(some)]
        )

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
        moved = await leading_manager(self._daemon).api.rebalancing.rebalance_onto_node(
            request.match_info["id"], dry=params.strict_flag(request, "dryRun")
        )
        return json_response(moved)

    async def list_volumes(self, request: web.Request) -> web.StreamResponse:
        """List the local volumes of a node, with their sizes and the services that use them."""
        # Imported on first use, because only managers need it.
        from manager.volume_operations.node_volumes import list_node_volumes

        manager = leading_manager(self._daemon)
        node = manager.api.nodes.get(request.match_info["id"])
        found = await list_node_volumes(
            manager.store.view(), manager.dispatcher.local_volumes, node
        )
        return json_response(found)

    async def list_drain_waits(self, request: web.Request) -> web.StreamResponse:
        """List why members of groups stay on a drained node.

        With `silent`, also list the waits that are usually short, and the silent nodes.
        """
        from manager.queries.group_majority import drain_waits  # only managers need it
        from manager.queries.nodes import hostname_or_id
        from manager.verdicts import held_stops

        manager = leading_manager(self._daemon)
        node = manager.api.nodes.get(request.match_info["id"])
        view = manager.store.view()
        waits = drain_waits(view, node.id)
        if params.flag(request, "silent"):
            now = self._daemon.clock.now()
            held = held_stops.of_drain(view, node, now, manager.dispatcher.silent_nodes)
            waits += sorted(f"{service.spec.name} {wait}" for service, _, wait in held)
            waits += sorted(
                f"node {hostname_or_id(silent)} is silent; tasks that depend on it move when it "
                "answers or is marked down"
                for id in manager.dispatcher.silent_nodes()
                if (silent := view.get(Node, id)) is not None
            )
        return json_response(waits)

    async def plan_moves(self, request: web.Request) -> web.StreamResponse:
        """List the moves of volumes that keep the node's services running through a drain.

        With `check`, the nodes also examine the files and their free space.
        """
        from manager.volume_operations.drain_moves import DrainMovePlanner  # only managers need it

        manager = leading_manager(self._daemon)
        planner = DrainMovePlanner(
            manager.store.view(),
            manager.leader_components.volume_moves,
            manager.dispatcher.local_volumes,
            manager.api.nodes.get(request.match_info["id"]),
            manager.dispatcher.silent_nodes(),
        )
        return json_response(await planner.plan(asks_nodes=params.strict_flag(request, "check")))

    async def fence(self, request: web.Request) -> web.StreamResponse:
        """Stop the tasks that mount a `volume` for good. Only this node answers, without a leader.

        The response comes when no container runs with these volumes any more.
        """
        member, wanted = self._daemon.swarm.member, request.match_info["id"]
        if member is None or member.state.node_id != wanted:
            raise Conflict(f"this machine is not node {wanted[:80]}; send the request to that one")
        volumes = set(request.query.getall("volume", []))
        if not volumes:
            raise Invalid("parameter volume is missing: give the name of a volume")
        for container in self._daemon.engine.list():
            mounted = volumes.intersection(point.name for point in container.record.mounts)
            if mounted and not container.owner:
                name = container.record.name
                raise Conflict(
                    f"container {name} runs with volume {min(mounted)}, and belongs to "
                    f"no service; first run on that machine: shoal stop {name}"
                )
        return json_response({"Stopped": await member.fence_volumes(volumes)})

    async def check_host_paths(self, request: web.Request) -> web.StreamResponse:
        """List for each node which of `Paths` it has."""
        from manager.volume_operations.host_path_query import query_host_paths

        asked, manager = (
            await params.read_body(request, HostPathQuery),
            leading_manager(self._daemon),
        )
        nodes = manager.store.view().find(Node)
        return json_response(
            await query_host_paths(manager.dispatcher.local_volumes, nodes, asked.paths)
        )

    async def probe_overlay(self, request: web.Request) -> web.StreamResponse:
        """Send full-size packets over the overlay, between each of `Nodes` and all ready nodes.

        The paths work if the response has no `Problems`, and no nodes that were `Silent`.
        """
        from manager.diagnosis.connectivity_problems import problems_from_probes

        refs, manager = (
            (await params.read_body(request, OverlayProbeRequest)).nodes,
            leading_manager(self._daemon),
        )
        if not 0 < len(refs) <= _PROBED_MAX:
            raise Invalid(f"Nodes has {len(refs)} names or ids: give 1 to {_PROBED_MAX}")
        chosen = {manager.api.nodes.get(ref).id for ref in refs}
        view = manager.store.view()
        nodes = [n for n in view.find(Node) if n.id in chosen or n.status.state is NodeState.READY]
        new = [node for node in nodes if node.id in chosen]
        reports = await manager.dispatcher.paths.probe_now(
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
                    for one in problems_from_probes(manager.store.view(), nodes, reports)
                ],
            }
        )

    async def update(self, request: web.Request) -> web.StreamResponse:
        spec = (await params.read_body(request, NodeUpdate)).to_spec()
        manager = leading_manager(self._daemon)
        api = manager.api
        asked = request.match_info["id"], params.object_version(request), spec
        if params.strict_flag(request, "dryRun"):
            return json_response(await api.planner.plan(api.nodes.prepare_update(*asked)))
        node = api.nodes.get(asked[0])
        if node.spec.role is Role.MANAGER and spec.role is Role.WORKER:
            member = self._daemon.swarm.member
            if member is not None:
                await member.images.hand_over_images(manager, node.id)
        await api.nodes.update(*asked)
        return web.Response(status=200)


def _json(node: Node) -> Any:
    """Return `node` with the engine version that its own `/version` gives."""
    found = to_builtins(node)
    if release := node.description.engine.engine_version:
        found["Description"]["Engine"]["EngineVersion"] = engine_version(release)
    return found
