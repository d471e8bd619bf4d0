"""Routes of /volumes: the volumes of this node and, on managers, those of the cluster."""

from typing import Any

from aiohttp import web
from msgspec.structs import replace

from common.audit_context import current_audit_context
from common.errors import Hidden, NoLeader, NotFound
from common.model.access_control import Caller
from common.model.base import Model, to_builtins
from common.model.caller_context import acting_as, non_admin_caller
from common.model.extension_labels import STACK
from common.model.volume import ClusterVolume, ClusterVolumeSpec
from node.api.cluster.leader_routing import (
    mark_response_stale,
    require_manager,
    route_to_leader,
    sync_with_leader,
)
from node.api.cluster.services import leading_manager
from node.api.server import api_versions, params
from node.api.server.daemon_interface import Backend
from node.api.server.route import Route, json_response
from node.listeners.leader_proxy import FORWARDED_HEADER
from worker.volumes.api_json import VolumeJson


class VolumeCreate(Model, frozen=True, kw_only=True):
    """The body of `POST /volumes/create`."""

    name: str = ""
    driver: str = ""
    driver_opts: dict[str, str] = {}
    labels: dict[str, str] = {}
    cluster_volume_spec: ClusterVolumeSpec | None = None


class VolumeUpdate(Model, frozen=True, kw_only=True):
    """The body of `PUT /volumes/{name}`."""

    spec: ClusterVolumeSpec
    # Since 29.0, the docker command repeats the parameter `version` here. The parameter counts.
    version: dict[str, int] | None = None


class VolumeRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon
        self._create_in_cluster = route_to_leader(daemon, self._create)
        self._remove_from_cluster = route_to_leader(daemon, self._remove)

    def routes(self) -> list[Route]:
        return [
            Route("GET", "/volumes", self.list_volumes),
            Route("POST", "/volumes/create", self.create),
            Route("GET", "/volumes/{name}", self.inspect),
            Route("PUT", "/volumes/{name}", self.update, on_leader=True),
            Route("DELETE", "/volumes/{name}", self.remove),
            Route("GET", "/shoal/volume-homes", self.list_home_nodes, on_leader=True, stale=True),
            Route("DELETE", "/shoal/volumes/{name:.+}/home", self.forget_home_node, on_leader=True),
        ]

    async def list_volumes(self, request: web.Request) -> web.StreamResponse:
        wanted, here = params.filters(request), self._daemon.manager
        # Scripts remove what the filter `dangling` lists.
        needed = self._daemon.task_references().volumes if "dangling" in wanted else frozenset()
        volumes, troubles = await self._daemon.engine.volumes.list_with_drivers(wanted, needed)
        volumes = [volume for volume in volumes if _is_visible(volume)]
        if here is None or not api_versions.supports_cluster_volumes(request):
            return json_response({"Volumes": volumes, "Warnings": troubles or None})
        fresh = await sync_with_leader(here)
        volumes += [_cluster_volume_json(volume) for volume in here.api.volumes.list(wanted)]
        answer = json_response({"Volumes": volumes, "Warnings": troubles or None})
        return answer if fresh else mark_response_stale(answer, here)

    async def create(self, request: web.Request) -> web.StreamResponse:
        spec = await params.read_body(request, VolumeCreate)
        if spec.cluster_volume_spec is not None:
            return await self._create_in_cluster(request)
        volume = await self._daemon.engine.volumes.create(
            spec.name,
            driver=spec.driver,
            opts=spec.driver_opts,
            labels=spec.labels,
            renew=True,
        )
        return json_response(volume, status=201)

    async def _create(self, request: web.Request) -> web.StreamResponse:
        asked = await params.read_body(request, VolumeCreate)
        volume = ClusterVolume(
            id="",
            name=asked.name,
            labels=asked.labels,
            driver=asked.driver,
            options=asked.driver_opts,
            spec=asked.cluster_volume_spec or ClusterVolumeSpec(),
        )
        made = await leading_manager(self._daemon).api.volumes.create(volume)
        return json_response(_cluster_volume_json(made), status=201)

    async def inspect(self, request: web.Request) -> web.StreamResponse:
        """Return the volume with this name.

        A volume of this node takes precedence over one of the cluster.
        """
        name, here = request.match_info["name"], self._daemon.manager
        if here is None or not api_versions.supports_cluster_volumes(request):
            return json_response(await self._of_node(name))
        try:
            return json_response(await self._of_node(name))
        except NotFound as error:
            missing = error
        # Answer 404 even if this manager has no data of the cluster yet. Otherwise, docker compose
        # could not create the volumes of this node during an outage of the cluster.
        fresh = await sync_with_leader(here)
        try:
            answer = json_response(_cluster_volume_json(here.api.volumes.get(name)))
        except NotFound:
            raise missing from None  # scripts look for Docker's error text
        return answer if fresh else mark_response_stale(answer, here)

    async def _of_node(self, name: str) -> VolumeJson:
        volume = await self._daemon.engine.volumes.inspect(name)
        if not _is_visible(volume):
            raise Hidden(f"get {name}: no such volume")
        return volume

    async def update(self, request: web.Request) -> web.StreamResponse:
        asked = await params.read_body(request, VolumeUpdate)
        name, version = request.match_info["name"], params.object_version(request)
        await leading_manager(self._daemon).api.volumes.update(name, version, asked.spec)
        return web.Response(status=200)

    async def remove(self, request: web.Request) -> web.StreamResponse:
        if caller := non_admin_caller():
            await self._remove_own(request, caller)
            return web.Response(status=204)
        if FORWARDED_HEADER not in request.headers:
            name, force = request.match_info["name"], params.flag(request, "force")
            in_cluster = self._daemon.manager is not None and api_versions.supports_cluster_volumes(
                request
            )
            volumes = self._daemon.engine.volumes
            forced = force and (volumes.has(name) or not in_cluster)
            try:
                await volumes.remove(name, force=forced)
                return web.Response(status=204)
            except NotFound:
                if not in_cluster:
                    raise
        return await self._remove_from_cluster(request)

    async def _remove_own(self, request: web.Request, caller: Caller) -> None:
        """Remove a volume of this node that only the stacks of `caller` have."""
        # Imported on first use, because only managers need it.
        from manager.volume_operations.removal import select_copies_to_remove

        name, manager = request.match_info["name"], require_manager(self._daemon)
        if not await sync_with_leader(manager):
            raise NoLeader
        try:
            await self._of_node(name)
        except NotFound as error:
            if not params.flag(request, "force"):
                raise
            current_audit_context().refusal = error if isinstance(error, Hidden) else None
            return
        with acting_as(None):  # services of other stacks count, too
            view, node = manager.store.view(), self._daemon.swarm.node_id
            select_copies_to_remove(view, name, node=node, stack="", caller=caller)
            await self._daemon.engine.volumes.remove(name, force=False)

    async def list_home_nodes(self, request: web.Request) -> web.StreamResponse:
        """List the nodes that have the local volumes of services."""
        return json_response(leading_manager(self._daemon).api.homes.list())

    async def forget_home_node(self, request: web.Request) -> web.StreamResponse:
        """Let services start with a new, empty volume. `from` chooses among several homes."""
        name, source = request.match_info["name"], request.query.get("from", "")
        await leading_manager(self._daemon).api.homes.forget(name, source)
        return web.Response(status=204)

    async def _remove(self, request: web.Request) -> web.StreamResponse:
        name, force = request.match_info["name"], params.flag(request, "force")
        try:
            await leading_manager(self._daemon).api.volumes.remove(name, force=force)
        except NotFound:
            if not force:
                raise NotFound(f"get {name}: no such volume") from None
        return web.Response(status=204)


def _is_visible(volume: VolumeJson) -> bool:
    caller = non_admin_caller()
    return caller is None or caller.can_access_stack((volume.get("Labels") or {}).get(STACK, ""))


def _cluster_volume_json(volume: ClusterVolume) -> dict[str, Any]:
    """Return a cluster volume in the form of Docker's API, with its last error as `Error`."""
    statuses = [replace(each, plugin_node_id="") for each in volume.publish_status]
    cluster = {
        "ID": volume.id,
        "Version": volume.version,
        "CreatedAt": volume.created_at,
        "UpdatedAt": volume.updated_at,
        "Spec": volume.spec,
        "PublishStatus": statuses or None,
        "Info": volume.info,
        "Error": volume.error or None,
    }
    return {
        "ClusterVolume": {name: to_builtins(v) for name, v in cluster.items() if v is not None},
        "CreatedAt": to_builtins(volume.created_at),
        "Driver": volume.driver,
        "Labels": volume.labels or None,
        "Mountpoint": "",
        "Name": volume.name,
        "Options": volume.options or None,
        "Scope": "global",
    }
