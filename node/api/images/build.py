"""Route of /build: builds images from Dockerfiles, as Docker's classic builder does."""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

import msgspec
from aiohttp import web
from msgspec.structs import replace

from common.asyncio_tasks import race
from common.audit_context import current_audit_context
from common.docker.image_reference import Reference, parse
from common.errors import Forbidden, Hidden, Invalid, ShoalError, wrap_system_errors
from common.model.access_control import AccessRole
from common.model.caller_context import non_admin_caller
from common.model.container import HostConfig
from common.model.image import RegistryAuth
from common.model.task import Ulimit
from node.api.images.build_restrictions import restrict_build
from node.api.images.buildkit import BuildKitRoutes, Report, remote_context_url
from node.api.server import params
from node.api.server.caller_permissions import HOW_TO_BUILD
from node.api.server.daemon_interface import Backend
from node.api.server.route import Route, json_response
from node.api.server.streaming import start_response
from node.listeners.http_connection import is_disconnected
from worker.builder.build_request import HOST_NETWORK, BuildRequest, StaticAuthSession

CHUNK = 1024 * 1024  # size of the pieces of the build context, in bytes
HANG_UP_CHECK_S = 0.5  # how often to check that the client is still connected
BACKGROUND_SHARES = 128  # an eighth of the CPU weight of a container


class BuildRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon
        self._kit = BuildKitRoutes(daemon)

    def routes(self) -> list[Route]:
        return [
            Route("POST", "/build", self.build),
            Route("GET", "/shoal/build-context", self.cached_context),
            *self._kit.routes(),
        ]

    async def cached_context(self, request: web.Request) -> web.StreamResponse:
        """Say which files this node has kept from the caller's last build with `keptAs`."""
        caller = non_admin_caller()
        key = caller.tenant_key if caller else "", request.query.get("keptAs", "")
        version, fingerprints = await self._daemon.builds.contexts.list_fingerprints(key)
        return json_response({"Version": version, "Fingerprints": fingerprints})

    async def build(self, request: web.Request) -> web.StreamResponse:
        """Build an image. The build is cancelled if its client disconnects."""
        wanted = parse_build_request(request)
        caller = non_admin_caller()
        if request.query.get("version") == "2":
            if caller is not None:
                raise Forbidden(f"{caller.missing_role_error(AccessRole.ADMIN)}: {HOW_TO_BUILD}")
            return await _streamed(request, partial(self._kit.build, request, wanted))
        params.reject_unsupported(request, "outputs")
        wanted = replace(wanted, remote=remote_context_url(request))
        if caller is not None:
            wanted = restrict_build(self._daemon, wanted, caller)
        if session := request.query.get("session"):
            given = StaticAuthSession(
                _credentials(request), await self._kit.client_session(session)
            )
            wanted = replace(wanted, client=given)
        chunks = request.content.iter_chunked(CHUNK)
        quiet = params.flag(request, "q")

        async def work(report: Report) -> None:
            image = await self._daemon.builds.build(wanted, chunks, _silent if quiet else report)
            if quiet:
                await report({"stream": f"{image}\n"})

        return await _streamed(request, work)


def parse_build_request(request: web.Request) -> BuildRequest:
    """Return the build that the parameters ask for. Raises Invalid, NotSupported.

    The containers of build steps are always removed. `rm` and `forcerm` are ignored, because
    Docker's SDKs send 0 for them by default.
    """
    query = request.query
    params.reject_unsupported(request, "squash")
    if request.query.get("isolation", "") not in ("", "default"):
        params.reject_unsupported(request, "isolation")
    return BuildRequest(
        dockerfile=query.get("dockerfile") or "Dockerfile",
        names=tuple(_name(text) for text in dict.fromkeys(query.getall("t", [])) if text),
        arguments=params.json_param(request, "buildargs", dict[str, str | None]) or {},
        labels=params.json_param(request, "labels", dict[str, str]) or {},
        service=query.get("builtFor", ""),
        keep_deployed=params.flag(request, "keepDeployed"),
        kept_as=query.get("keptAs", ""),
        kept_version=query.get("keptVersion", ""),
        target=query.get("target", ""),
        fresh=params.flag(request, "nocache"),
        pull=params.flag(request, "pull"),
        cache_from=tuple(params.json_param(request, "cachefrom", list[str]) or ()),
        platform=query.get("platform", ""),
        host=_host(request),
        allowed=_allowed(query.getall("allow", [])),
        client=StaticAuthSession(_credentials(request)),
    )


def _host(request: web.Request) -> HostConfig:
    """Return the limits and settings for the containers of RUN instructions."""

    def number(name: str) -> int:
        return params.number(request, name) or 0

    query = request.query
    hosts = (host for text in query.getall("extrahosts", []) for host in text.split(","))
    host = HostConfig(
        memory=number("memory"),
        memory_swap=number("memswap"),
        cpu_shares=number("cpushares"),
        cpu_period=number("cpuperiod"),
        cpu_quota=number("cpuquota"),
        cpuset_cpus=query.get("cpusetcpus", ""),
        cpuset_mems=query.get("cpusetmems", ""),
        shm_size=number("shmsize"),
        network_mode=query.get("networkmode") or "default",
        extra_hosts=tuple(filter(None, hosts)) or None,
        cgroup_parent=query.get("cgroupparent", ""),
        ulimits=tuple(params.json_param(request, "ulimits", list[Ulimit]) or ()) or None,
        security_opt=tuple(_options(query.getall("securityopt", []))) or None,
    )
    if params.flag(request, "background"):
        return replace(host, cpu_shares=BACKGROUND_SHARES)
    return host


def _allowed(given: list[str]) -> frozenset[str]:
    """Return the entitlements in the parameter `allow`, which Docker's API does not have."""
    for name in given:
        if name != HOST_NETWORK:
            raise Invalid(f"allow = {name[:80]!r} is not known; the only value is {HOST_NETWORK}")
    return frozenset(given)


def _options(given: list[str]) -> list[str]:
    return [text for text in given if text and text != "null"]


def _name(text: str) -> Reference:
    name = parse(text)
    if name.digest:
        raise Invalid(f"invalid reference format: {text!r}: a digest cannot be given to an image")
    return name


def _credentials(request: web.Request) -> dict[str, RegistryAuth]:
    """Return the logins in the `X-Registry-Config` header, by registry. Raises Invalid."""
    return params.json_header(request, "X-Registry-Config", dict[str, RegistryAuth]) or {}


async def _silent(item: dict[str, Any]) -> None:
    """Drop a progress report, because the client asked for no reports."""


async def _streamed(
    request: web.Request, work: Callable[[Report], Coroutine[Any, Any, None]]
) -> web.StreamResponse:
    """Run `work`, and send all its progress reports to the client.

    An error before the first report becomes an ordinary error response. A later error is sent as
    the last object of the stream.
    """
    response: web.StreamResponse | None = None

    async def report(item: dict[str, Any]) -> None:
        nonlocal response
        if response is None:
            response = await start_response(request, "application/json")
        await response.write(msgspec.json.encode(item) + b"\r\n")

    async with race(work(report), _gone(request), cancel_once=True, name="build") as tasks:
        try:
            for task in tasks:
                if task.done():
                    with wrap_system_errors():
                        task.result()
        except ShoalError as error:
            if response is None:
                raise
            if isinstance(error, Forbidden | Hidden) and non_admin_caller() is not None:
                current_audit_context().refusal = error
            await report(build_error_json(error))
    assert response is not None
    await response.write_eof()
    return response


async def _gone(request: web.Request) -> None:
    """Raise ConnectionResetError when the client disconnects, even if the build reports nothing."""
    while not is_disconnected(request):  # noqa: ASYNC110
        await asyncio.sleep(HANG_UP_CHECK_S)
    raise ConnectionResetError("the client has disconnected")


def build_error_json(error: ShoalError) -> dict[str, Any]:
    """Return the JSON object that ends the stream of a failed build.

    If the command of a RUN instruction failed, `code` is its exit code.
    """
    detail: dict[str, Any] = {"message": str(error)}
    if code := getattr(error, "code", 0):
        detail["code"] = code
    return {"errorDetail": detail, "error": str(error)}
