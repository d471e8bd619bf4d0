"""Serves `docker build`, `docker buildx build` and `docker compose build` with BuildKit's protocol.

A client usually makes three calls at the same time for each build. `Control.Solve` says what to do
with the result, and waits for the result. `LLBBridge.Solve` requests the build of the Dockerfile.
`Control.Status` requests the progress. The classic builder (`worker/builder`) runs the steps. The
client's files come from its session.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any

from aiohttp import web
from grpclib.const import Cardinality, Handler, Status
from grpclib.exceptions import GRPCError
from grpclib.protocol import H2Protocol
from grpclib.server import Server, Stream
from h2.settings import SettingCodes
from msgspec.structs import replace
from multidict import CIMultiDict

from common.clock import Clock
from common.errors import Invalid, NotSupported, ShoalError
from common.version import VERSION
from common.wire.build_session import MESSAGE_MAX, GrpcMethod
from common.wire.protobuf import BadMessage, Codec
from node.buildkit import exporter, frontend_attrs, h2c, llb_definitions
from node.buildkit import messages as m
from node.buildkit.progress import BuildProgress
from node.buildkit.session import BuildKitSessions
from node.buildkit.solver import Solver
from worker.builder.build_service import BuildCacheEntry, BuildService
from worker.images.store import manifest

_FINISHED_BUILDS_MAX = 64  # number of finished builds whose progress clients can still request
_CALLS = 10_000  # highest number of simultaneous calls of one client
_COMES_S = 15.0  # how many seconds a build waits for the client's call of Control.Solve
# The frontends that clients can ask for. With gateway.v0, the attribute `source` is the name of the
# frontend's image.
_FRONTENDS = ("dockerfile.v0", "gateway.v0")
# Name of the gRPC metadata that says to which build a call of LLBBridge belongs.
_BUILD_ID = "buildkit-controlapi-buildid"
# The features of LLBBridge that Shoal has. Clients use only features in this list.
_ABLE = (
    "solve.base",
    "return",
    "proto.refarray",
    "gateway.evaluate",
    "gateway.solve.metadata",
    "reference.output",
)
_OPERATIONS = ("source.local", "exporter.multiple")  # the same for features of the builder
Message = dict[str, Any]


class _Build:
    """The state of one build.

    `asked` gets the request of Control.Solve. `returned` gets what the client sends with
    LLBBridge.Return: the id of the image ("": none), or an error.
    """

    def __init__(self, ref: str, clock: Clock) -> None:
        loop = asyncio.get_running_loop()
        self.asked: asyncio.Future[Message] = loop.create_future()
        self.returned: asyncio.Future[str | GRPCError] = loop.create_future()
        self.progress = BuildProgress(ref, clock)
        self.is_over = False


class BuildKitService:
    """BuildKit's services for the clients of one daemon."""

    def __init__(self, builds: BuildService, clock: Clock) -> None:
        self.sessions = BuildKitSessions()
        self.solver = Solver(builds, self.sessions, clock)
        self._builds = builds
        self._clock = clock
        self._known: dict[str, _Build] = {}
        self._server = Server([], codec=Codec(MESSAGE_MAX))  # type: ignore[arg-type]
        self._server._mapping = _GrpcHandlers(self._calls())

    async def serve(self, request: web.Request) -> web.StreamResponse:
        """Serve BuildKit's calls at `/grpc`, until the client disconnects. Raises Invalid."""
        h2c.check_upgrade(request)
        # grpclib has no public way to use an existing connection
        http2 = self._server._protocol_factory()
        return await h2c.serve_http2(request, http2, lambda: _allow_calls(http2))

    def _calls(self) -> dict[str, Handler]:
        tunnel = Handler(
            self._session, Cardinality.STREAM_STREAM, m.SESSION.request, m.SESSION.answer
        )
        return {m.SESSION.path: tunnel} | {
            method.path: _handler(method, serve)
            for method, serve in (
                (m.LIST_WORKERS, self._workers),
                (m.INFO, self._info),
                (m.SOLVE, self._solve),
                (m.FOLLOW, self._follow),
                (m.USAGE, self._usage),
                (m.PRUNE, self._prune),
                (m.PING, self._ping),
                (m.FRONTEND, self._solve_dockerfile),
                (m.EVALUATE, self._evaluate),
                (m.RETURN, self._return),
            )
        }

    def _build(self, ref: str) -> _Build:
        if ref not in self._known:
            self._known[ref] = _Build(ref, self._clock)
            for old in [ref for ref, build in self._known.items() if build.is_over][
                :-_FINISHED_BUILDS_MAX
            ]:
                del self._known[old]
        return self._known[ref]

    # --- calls of BuildKit's service `Control`

    async def _workers(self, request: Message, _: Mapping[str, Any]) -> AsyncIterator[Message]:
        own = manifest.parse_platform()
        platform = {"os": own.os, "architecture": own.architecture, "variant": own.variant}
        labels = {"org.mobyproject.buildkit.worker.moby.host-gateway-ip": frontend_attrs.GATEWAY}
        worker = {"id": "shoal", "labels": labels, "platforms": [platform], "version": _VERSION}
        yield {"record": [worker]}

    async def _info(self, request: Message, _: Mapping[str, Any]) -> AsyncIterator[Message]:
        yield {"version": _VERSION}

    async def _session(self, stream: Stream[Message, Message]) -> None:
        try:
            headers = ((name, str(value)) for name, value in (stream.metadata or {}).items())
            await self.sessions.serve_over_grpc(stream, CIMultiDict(headers))
        except ShoalError as error:
            raise _refusal(error) from error

    async def _solve(self, request: Message, _: Mapping[str, Any]) -> AsyncIterator[Message]:
        build = self._build(request["ref"])
        if build.asked.done():
            raise Invalid(f"build {request['ref'][:80]} has begun already")
        build.asked.set_result(request)
        try:
            outputs = exporter.parse_outputs(request["exporters"] or _only(request))
            if request["frontend"]:
                image = await self._make(build, request["frontend"], request["attrs"])
            elif isinstance(returned := await build.returned, GRPCError):
                raise returned
            else:
                image = returned
            yield {"answer": _about(image, outputs) if image else {}}
        finally:
            build.is_over = True
            await build.progress.end()

    async def _follow(self, request: Message, _: Mapping[str, Any]) -> AsyncIterator[Message]:
        build = self._build(request["ref"])
        try:
            async for status in build.progress.follow():
                yield status
        finally:
            if not build.asked.done():  # the client has disconnected before the build began
                build.is_over = True

    async def _usage(self, request: Message, _: Mapping[str, Any]) -> AsyncIterator[Message]:
        _check_filters(request)
        oldest = self._clock.now().timestamp() - request["age_limit"] / 10**9
        found = [_usage(one) for one in await self._builds.cache_entries() if one.used <= oldest]
        yield {"record": found}

    async def _prune(self, request: Message, _: Mapping[str, Any]) -> AsyncIterator[Message]:
        """Remove entries of the build cache, as `/build/prune` does for older clients."""
        _check_filters(request)
        if request["min_free_space"]:
            raise NotSupported("--min-free-space is not supported: use --max-used-space")
        before = self._clock.now().timestamp() - request["keep_duration"] / 10**9
        known = {one.key: one for one in await self._builds.cache_entries()}
        gone, _freed = await self._builds.prune_cache(
            lambda one: one.used <= before and bool(request["all"] or one.is_dangling),
            max(request["reserved_space"], request["max_used_space"]),
        )
        for key in gone:
            if key in known:
                yield _usage(known[key])

    # --- calls of BuildKit's service `LLBBridge`

    async def _ping(self, request: Message, _: Mapping[str, Any]) -> AsyncIterator[Message]:
        able = [{"id": name, "enabled": True} for name in _ABLE]
        operations = [{"id": name, "enabled": True} for name in _OPERATIONS]
        yield {"frontend": able, "operations": operations}

    async def _solve_dockerfile(
        self, request: Message, about: Mapping[str, Any]
    ) -> AsyncIterator[Message]:
        if request["definition"] is not None:
            raise NotSupported("builds of anything but a Dockerfile are not supported")
        build = self._build(about.get(_BUILD_ID, ""))
        attrs = llb_definitions.resolve_input_contexts(request["attrs"], request["inputs"])
        image = await self._make(build, request["frontend"], attrs)
        yield {
            "result": {"ref": {"id": image, "definition": llb_definitions.image_definition(image)}}
        }

    async def _evaluate(self, request: Message, _: Mapping[str, Any]) -> AsyncIterator[Message]:
        yield {}  # nothing to do: clients only know the ids of finished results

    async def _return(self, request: Message, about: Mapping[str, Any]) -> AsyncIterator[Message]:
        returned, error = self._build(about.get(_BUILD_ID, "")).returned, request["error"]
        ref = (request["result"] or {}).get("ref") or {}
        if not returned.done():
            failed = error is not None and GRPCError(Status.UNKNOWN, error["message"])
            returned.set_result(failed or ref.get("id", ""))
        yield {}

    async def _make(self, build: _Build, frontend: str, attrs: Mapping[str, str]) -> str:
        """Build the image, and return its id. Raises ShoalError."""
        if frontend not in _FRONTENDS:
            raise NotSupported(f"frontend {frontend} is not supported, only {_FRONTENDS[0]}")
        try:
            async with asyncio.timeout(_COMES_S):
                asked = await asyncio.shield(build.asked)
        except TimeoutError:
            raise Invalid(
                "the client did not call Control.Solve, which receives the result"
            ) from None
        outputs = exporter.parse_outputs(asked["exporters"] or _only(asked))
        wanted = replace(
            frontend_attrs.parse_build_request(attrs), allowed=frozenset(asked["entitlements"])
        )
        if outputs.image:
            wanted = replace(
                wanted, names=frontend_attrs.parse_image_names(outputs.image.get("name", ""))
            )
        place = frontend_attrs.context_location(attrs, asked["session"])
        return await self.solver.build(wanted, place, outputs, build.progress)


def _only(request: Message) -> list[Message]:
    """Return the output that an older client asks for, as a list.

    Such clients ask for at most one output.
    """
    kind, attrs = request["exporter"], request["exporter_attrs"]
    return [{"type": kind, "attrs": attrs}] if kind else []


_VERSION = {"package": "github.com/moby/buildkit", "version": f"v0.0.0+shoal{VERSION}"}


def _about(image: str, outputs: exporter.BuildOutputs) -> dict[str, str]:
    """Return what clients store about the new image, or {} if the image is not kept."""
    if outputs.image is None:
        return {}
    name = outputs.image.get("name", "")
    return {
        "containerimage.digest": image,
        "containerimage.config.digest": image,
        "image.name": name,
    }


def _check_filters(request: Message) -> None:
    if wanted := " ".join(request["filter"]):
        raise NotSupported(f"--filter {wanted[:80]} is not supported here, only until=…")


def _usage(one: BuildCacheEntry) -> Message:
    return {
        "id": one.key,
        "in_use": one.in_use,
        "size": one.size,
        "created": {"seconds": int(one.created)},
        "used": {"seconds": int(one.used)},
        "uses": one.uses,
        "told": one.told,
        "kind": one.kind,
        "shared": one.shared,
    }


def _allow_calls(http2: H2Protocol) -> None:
    """Allow the client more simultaneous calls than grpclib's default of 100.

    A client makes three simultaneous calls for each build. If one of these calls could not begin,
    the client would wait forever.
    """
    http2.connection._connection.update_settings({SettingCodes.MAX_CONCURRENT_STREAMS: _CALLS})
    http2.connection.flush()


class _GrpcHandlers(dict[str, Handler]):
    """The functions that grpclib calls, by path.

    For unknown paths, grpclib would send an error without a content type, which Go's clients do not
    understand. So this mapping returns a handler that sends a proper error.
    """

    def get(self, path: str, default: Any = None) -> Handler:
        async def refuse(_: Stream[Message, Message]) -> None:
            name = path.rpartition("/")[2][:80]
            raise GRPCError(Status.UNIMPLEMENTED, f"{name} is not supported here, only builds are")

        return super().get(path) or Handler(refuse, Cardinality.STREAM_STREAM, {}, {})


def _refusal(error: Exception) -> GRPCError:
    """Return `error` as the gRPC error that the client gets.

    Its status code is UNKNOWN, because clients show the names of all other codes.
    """
    return GRPCError(Status.UNKNOWN, str(error))


def _is_cancelled() -> bool:
    """Whether the client has disconnected, so that no answer is needed."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


Serve = Callable[[Message, Mapping[str, Any]], AsyncIterator[Message]]


def _handler(method: GrpcMethod, serve: Serve) -> Handler:
    """Return a handler for grpclib that calls `serve` and sends its answers."""

    async def handle(stream: Stream[Message, Message]) -> None:
        try:
            if (request := await stream.recv_message()) is None:
                return
            async for answer in serve(request, stream.metadata or {}):
                await stream.send_message(answer)
        except (ShoalError, BadMessage) as error:
            if _is_cancelled():  # otherwise, grpclib would log the error as a fault of the daemon
                raise asyncio.CancelledError from error
            raise _refusal(error) from error

    kind = Cardinality.UNARY_STREAM if method.many else Cardinality.UNARY_UNARY
    return Handler(handle, kind, method.request, method.answer)
