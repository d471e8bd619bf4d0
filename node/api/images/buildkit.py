"""Routes for BuildKit's protocol, which new versions of docker and compose use for builds.

Older versions start a build with a request to /build. They use BuildKit's protocol only for the
session, in which the builder reads the client's files.
"""

import asyncio
import base64
import contextlib
import importlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import TYPE_CHECKING, Any

import msgspec
from aiohttp import web
from msgspec.structs import replace

from common.asyncio_tasks import read_in_thread
from common.errors import Conflict, Invalid, Unavailable
from node.api.server import params
from node.api.server.daemon_interface import Backend
from node.api.server.route import Route
from worker.builder.build_request import BuildRequest

if TYPE_CHECKING:  # imported on first use: it takes memory, and most nodes never build
    from node.buildkit.controller import BuildKitService
    from node.buildkit.session import BuildKitSession

Report = Callable[[dict[str, Any]], Awaitable[None]]
# Value of the parameter `remote` if the client sends its files through the session.
_FILES = "client-session"
# Value of the parameter `remote` if the client sends a tar in another request.
_UPLOAD = "upload-request"


class _Output(msgspec.Struct, rename={"kind": "Type", "attrs": "Attrs"}):
    """One entry of the `outputs` parameter."""

    kind: str
    attrs: dict[str, str] | None = None


class _Upload:
    """A tar that one request uploads for a build that another request starts."""

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self.tar: asyncio.Future[AsyncIterator[bytes]] = loop.create_future()
        self.done = asyncio.Event()


def remote_context_url(request: web.Request) -> str:
    """Return the address of a build's files, or "" if the request contains them. Raises Invalid."""
    address = request.query.get("remote", "")
    if address in ("", "-"):
        return ""
    # Imported on first use, because the builder takes memory.
    from worker.builder.http_source import is_remote_context

    if not is_remote_context(address):
        raise Invalid(
            f"remote = {address[:200]!r} is not the address of a repository, archive or Dockerfile"
        )
    return address


class BuildKitRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon
        self._service: BuildKitService | None = None
        # Running builds, by the id that the client chose.
        self._making: dict[str, asyncio.Task[str]] = {}
        self._uploads: dict[str, _Upload] = {}  # uploads, by the id of their build

    def routes(self) -> list[Route]:
        return [
            Route("POST", "/grpc", self.serve_grpc),
            Route("POST", "/session", self.serve_session),
            Route("POST", "/build/cancel", self.cancel),
        ]

    async def serve_grpc(self, request: web.Request) -> web.StreamResponse:
        """Serve the client's calls to the builder."""
        return await (await self._load_service()).serve(request)

    async def serve_session(self, request: web.Request) -> web.StreamResponse:
        """Open a session, in which the builder calls the client."""
        return await (await self._load_service()).sessions.serve(request)

    async def client_session(self, session: str) -> "BuildKitSession":
        """Return the session through which this daemon can call the client.

        Raises Unavailable if the client does not open the session in time.
        """
        return await (await self._load_service()).sessions.get(session)

    async def _load_service(self) -> "BuildKitService":
        module = await read_in_thread(importlib.import_module, "node.buildkit.controller")
        if self._service is None:
            self._service = module.BuildKitService(self._daemon.builds, self._daemon.clock)
        return self._service

    async def build(self, request: web.Request, wanted: BuildRequest, report: Report) -> None:
        """Build an image, and send progress messages.

        If `buildid` begins with "upload-request:", this request starts no build. It only uploads
        the files for a build that another request starts.
        """
        source, id = request.query.get("remote", ""), request.query.get("buildid", "")
        if id.startswith(f"{_UPLOAD}:"):
            return await self._receive_upload(id.partition(":")[2], request, report)
        if source not in (_FILES, _UPLOAD):
            wanted = replace(wanted, remote=remote_context_url(request))

        async def tell(status: bytes) -> None:
            await report({"id": "moby.buildkit.trace", "aux": base64.b64encode(status).decode()})

        outputs = params.json_param(request, "outputs", list[_Output]) or [_Output(kind="moby")]
        given = [{"type": one.kind, "attrs": one.attrs or {}} for one in outputs]
        service, session = await self._load_service(), request.query.get("session", "")
        async with self._uploaded(id if source == _UPLOAD else "") as tar:
            work = service.solver.build_with_progress(wanted, session, given, tell, tar)
            making = self._making[id] = asyncio.get_running_loop().create_task(work, name="build")
            try:
                await asyncio.wait((making,))
            finally:
                making.cancel()
                await asyncio.gather(making, return_exceptions=True)
                self._making.pop(id, None)
        if making.cancelled():
            raise Unavailable("the build was cancelled")
        image = making.result()
        if params.flag(request, "q"):
            await report({"stream": f"{image}\n"})  # with `q`, the client shows nothing else
        await report({"id": "moby.image.id", "aux": {"ID": image}})

    @contextlib.asynccontextmanager
    async def _uploaded(self, id: str) -> AsyncIterator[AsyncIterator[bytes] | None]:
        """Yield the tar that another request uploads for build `id`, or None if `id` is empty.

        The other request gets its response when this context ends.
        """
        if not id:
            yield None
            return
        upload = self._uploads.setdefault(id, _Upload())
        try:
            yield await upload.tar
        finally:
            upload.done.set()
            self._uploads.pop(id, None)

    async def _receive_upload(self, id: str, request: web.Request, report: Report) -> None:
        upload = self._uploads.setdefault(id, _Upload())
        if upload.tar.done():
            raise Conflict(f"build {id[:80]} already has its files")
        upload.tar.set_result(request.content.iter_any())
        try:
            await upload.done.wait()
        finally:
            self._uploads.pop(id, None)
        await report({"stream": ""})

    async def cancel(self, request: web.Request) -> web.StreamResponse:
        """Cancel a build. Does nothing if there is no build with this id."""
        if not (id := request.query.get("id", "")):
            raise Invalid("id is missing: name the build")
        if (making := self._making.get(id)) is not None:
            making.cancel()
        return web.Response()
