"""Routes of /secrets and /configs: files that the cluster keeps for services."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from aiohttp import web
from msgspec.structs import replace

from common.model.base import to_builtins
from common.model.secret import Config, ConfigSpec, Secret, SecretSpec
from node.api.cluster.list_filters import filter_objects
from node.api.cluster.services import leading_manager
from node.api.server import params
from node.api.server.daemon_interface import Backend
from node.api.server.route import Route, json_list_response, json_response

if TYPE_CHECKING:
    from manager.api.api import Api
    from manager.api.secrets import SecretsAndConfigs

K = TypeVar("K", Secret, Config)
S = TypeVar("S", SecretSpec, ConfigSpec)


class SecretOrConfigRoutes(Generic[K, S]):
    """The routes of either secrets or configs."""

    def __init__(
        self,
        *,
        daemon: Backend,
        path: str,
        spec: type[S],
        files: Callable[["Api"], "SecretsAndConfigs[K, S]"],
        shown: Callable[[K], dict[str, Any]],
    ) -> None:
        self._daemon = daemon
        self._path = path
        self._spec: type[S] = spec
        self._pick: Callable[[Api], SecretsAndConfigs[K, S]] = files
        self._shown: Callable[[K], dict[str, Any]] = shown

    def routes(self) -> list[Route]:
        one = f"{self._path}/{{id}}"
        return [
            Route("GET", self._path, self.list_all, on_leader=True, stale=True),
            Route("POST", f"{self._path}/create", self.create, on_leader=True),
            Route("GET", one, self.inspect, on_leader=True, stale=True),
            Route("DELETE", one, self.remove, on_leader=True),
            Route("POST", f"{one}/update", self.update, on_leader=True),
            Route("GET", f"{one}/versions", self.list_versions, on_leader=True, stale=True),
            Route("POST", f"{one}/versions", self.rotate, on_leader=True),
        ]

    @property
    def _files(self) -> "SecretsAndConfigs[K, S]":
        return self._pick(leading_manager(self._daemon).api)

    async def list_all(self, request: web.Request) -> web.StreamResponse:
        files, store = self._files, leading_manager(self._daemon).store
        found = await filter_objects(store, files.kind, params.filters(request), files.list)
        return await json_list_response(found, lambda some: [self._shown(item) for item in some])

    async def create(self, request: web.Request) -> web.StreamResponse:
        made = await self._files.create(await params.read_body(request, self._spec))
        return json_response({"ID": made.id}, status=201)

    async def inspect(self, request: web.Request) -> web.StreamResponse:
        return json_response(self._shown(self._files.get(request.match_info["id"])))

    async def remove(self, request: web.Request) -> web.StreamResponse:
        await self._files.remove(request.match_info["id"])
        return web.Response(status=204)

    async def update(self, request: web.Request) -> web.StreamResponse:
        spec = await params.read_body(request, self._spec)
        await self._files.update(request.match_info["id"], params.object_version(request), spec)
        return web.Response(status=200)

    async def list_versions(self, request: web.Request) -> web.StreamResponse:
        """List the versions of a secret or config, newest first, with the services that use them.

        Not in Docker's API.
        """
        return json_response(self._files.versions(request.match_info["id"]))

    async def rotate(self, request: web.Request) -> web.StreamResponse:
        """Store a new version of a secret or config, and update the services that use the old one.

        If the data is the same, there is no new version. Not in Docker's API.
        """
        spec = await params.read_body(request, self._spec)
        return json_response(await self._files.rotate(request.match_info["id"], spec), status=201)


def secret_routes(daemon: Backend) -> SecretOrConfigRoutes[Secret, SecretSpec]:
    return SecretOrConfigRoutes(
        daemon=daemon,
        path="/secrets",
        spec=SecretSpec,
        files=lambda api: api.secrets,
        shown=_without_data,
    )


def config_routes(daemon: Backend) -> SecretOrConfigRoutes[Config, ConfigSpec]:
    return SecretOrConfigRoutes(
        daemon=daemon,
        path="/configs",
        spec=ConfigSpec,
        files=lambda api: api.configs,
        shown=_file_json,
    )


def _without_data(secret: Secret) -> dict[str, Any]:
    """Return a secret without its data, which the API never shows."""
    data = _file_json(secret)
    data["Spec"].pop("Data", None)
    return data


def _file_json(file: Secret | Config) -> dict[str, Any]:
    """Return a secret or config in the form of Docker's API, without internal fields."""
    data: dict[str, Any] = to_builtins(replace(file, needed_by=()))
    return data
