"""Routes of /services: the services of the cluster."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from aiohttp import web
from msgspec.structs import replace

from common.cpu_offload import run_cpu_bound
from common.errors import Unavailable
from common.model.base import to_builtins
from common.model.service import Service, ServiceSpec
from common.model.task import Task
from node.api.cluster import spec_validation
from node.api.cluster.list_filters import filter_objects
from node.api.containers.logs import service_or_task_logs
from node.api.server import params
from node.api.server.daemon_interface import Backend
from node.api.server.route import Route, json_list_response, json_response

if TYPE_CHECKING:
    from manager.manager import Manager


class ServiceRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        return [
            Route("GET", "/services", self.list_services, on_leader=True, stale=True),
            Route("POST", "/services/create", self.create, on_leader=True),
            Route("GET", "/services/{id}", self.inspect, on_leader=True, stale=True),
            Route("DELETE", "/services/{id}", self.remove, on_leader=True),
            Route("POST", "/services/{id}/update", self.update, on_leader=True),
            Route("GET", "/services/{id}/history", self.list_revisions, on_leader=True, stale=True),
            Route("POST", "/services/{id}/rebalance", self.rebalance, on_leader=True),
            Route("GET", "/services/{id}/logs", self.logs, on_leader=True, endless=True),
        ]

    async def list_services(self, request: web.Request) -> web.StreamResponse:
        here = leading_manager(self._daemon)
        api, statuses = here.api.services, None
        services = await filter_objects(here.store, Service, params.filters(request), api.list)
        if params.strict_flag(request, "status"):
            statuses = await run_cpu_bound(
                here.store.view().count(Task), lambda: api.task_counts(services)
            )

        def rows(some: Sequence[Service]) -> list[dict[str, Any]]:
            found = [_service_json(api.describe(service)) for service in some]
            if statuses is not None:
                for row in found:
                    row["ServiceStatus"] = to_builtins(statuses[row["ID"]])
            return found

        return await json_list_response(services, rows)

    async def create(self, request: web.Request) -> web.StreamResponse:
        auth = params.registry_auth(request)
        spec = await params.read_body(request, ServiceSpec)
        api = leading_manager(self._daemon).api
        await spec_validation.check_service_specs([spec], self._daemon.config, api.services.get)
        if params.strict_flag(request, "dryRun"):
            _, write = await api.services.prepare_create(spec, auth)
            return json_response(await api.planner.plan(write))
        before = leading_manager(self._daemon).store.view()
        created = await api.services.create(spec, auth)
        warnings = await api.services.compute_warnings(created, before) or None
        return json_response({"ID": created.id, "Warnings": warnings}, status=201)

    async def inspect(self, request: web.Request) -> web.StreamResponse:
        api = leading_manager(self._daemon).api.services
        service = api.get(request.match_info["id"])
        if params.strict_flag(request, "insertDefaults"):
            service = api.with_defaults(service)
        return json_response(_service_json(api.describe(service)))

    async def list_revisions(self, request: web.Request) -> web.StreamResponse:
        """List the service's revisions, newest first.

        The first revision is the current one. Not in Docker's API.
        """
        found = leading_manager(self._daemon).api.services.history(request.match_info["id"])
        return json_response(
            [
                {
                    "Revision": revision.number,
                    "CreatedAt": revision.at,
                    "Cause": revision.cause,
                    "By": revision.by,
                    "Proven": revision.proven_at is not None,
                    "Spec": to_builtins(spec),
                }
                for revision, spec in found
            ]
        )

    async def remove(self, request: web.Request) -> web.StreamResponse:
        await leading_manager(self._daemon).api.services.remove(request.match_info["id"])
        return web.Response(status=200)

    async def update(self, request: web.Request) -> web.StreamResponse:
        auth, auth_from = params.registry_auth(request), request.query.get("registryAuthFrom", "")
        rollback = request.query.get("rollback", "")
        if rollback == "none":  # the docker command sends this with each update, since 29.0
            rollback = ""
        spec = await params.read_body(request, ServiceSpec)
        api = leading_manager(self._daemon).api
        asked = request.match_info["id"], params.object_version(request), spec, rollback
        back_to = params.number(request, "rollbackTo")
        if not rollback and back_to is None:  # a rollback does not use the spec in the request
            await spec_validation.check_service_specs([spec], self._daemon.config, api.services.get)
            # Imported here, as only managers need it.
            from node.api.cluster.version_checks import check_service_version

            await check_service_version(self._daemon, leading_manager(self._daemon), spec, auth)
        if params.strict_flag(request, "dryRun"):
            write = await api.services.prepare_update(*asked, back_to, auth, auth_from)
            return json_response(await api.planner.plan(write))
        before = leading_manager(self._daemon).store.view()
        changed = await api.services.update(*asked, back_to, auth, auth_from)
        warnings = await api.services.compute_warnings(changed, before) or None
        # Not in Docker's API. With it, our command can ask for the verdict on its own change.
        revision = changed.revision.number if changed.revision is not None else 1
        return json_response({"Warnings": warnings, "Revision": revision})

    async def rebalance(self, request: web.Request) -> web.StreamResponse:
        """Begin to move tasks of the service to nodes with fewer tasks, and return the moves.

        With `dryRun`, only return the moves. Not in Docker's API.
        """
        moved = await leading_manager(self._daemon).api.rebalancing.rebalance_service(
            request.match_info["id"],
            force=params.flag(request, "force"),
            dry=params.strict_flag(request, "dryRun"),
        )
        return json_response(moved)

    async def logs(self, request: web.Request) -> web.StreamResponse:
        service: Service = leading_manager(self._daemon).api.services.get(request.match_info["id"])
        container = service.spec.task_template.container_spec
        tty = container is not None and container.tty
        return await service_or_task_logs(request, self._daemon, tty=tty, service_id=service.id)


def _service_json(service: Service) -> dict[str, Any]:
    """Return a service in the form of Docker's API, without its revisions and credentials."""
    shown = replace(service, revision=None, revisions=(), credentials=())
    plain: dict[str, Any] = to_builtins(shown)
    if service.revision is not None and service.revision.has_default_order:
        plain["HasDefaultOrder"] = True  # so that our command does not send it back as a named one
    return plain


def leading_manager(daemon: Backend) -> "Manager":
    """Return this node's manager, for handlers that normally run on the leader.

    Raises Unavailable if this node is not a manager any more.
    """
    if daemon.manager is None:
        raise Unavailable("this node stopped being a manager while the request was under way")
    return daemon.manager
