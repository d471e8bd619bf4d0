"""Calls the services that clients offer during a build: their files, credentials and secrets."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from typing import Any, NoReturn, Protocol

from aiohttp import web
from grpclib.client import Channel, Stream, StreamStreamMethod, UnaryUnaryMethod
from grpclib.const import Status
from grpclib.exceptions import GRPCError, ProtocolError, StreamTerminatedError
from multidict import MultiMapping

from common.docker.image_reference import DEFAULT_HOST, Reference
from common.errors import Conflict, Invalid, Unavailable
from common.model.image import RegistryAuth
from common.wire import transport_compat
from common.wire.build_session import (
    AGENT,
    AGENT_ID,
    CHECK_AGENT,
    ID_HEADER,
    MESSAGE_MAX,
    METHOD_HEADER,
    SECRET,
    GrpcMethod,
)
from common.wire.protobuf import BadMessage, Codec
from node.buildkit import h2c
from node.buildkit.messages import CREDENTIALS

_ANSWER_S = 30.0  # how many seconds the client may take to answer `BuildKitSession.call`
_PIECE = 32 * 1024  # largest piece of an SSH agent's data, in bytes
# How many seconds to wait for a session. The client opens it at the same time as the build.
_COMES_S = 15.0
_HUB = "registry-1.docker.io"  # the clients' name for the registry DEFAULT_HOST

Metadata = Sequence[tuple[str, str]]
Headers = MultiMapping[str]


class MessageStream(Protocol):
    """A stream of messages in both directions, such as a gRPC call."""

    async def recv_message(self) -> dict[str, Any] | None: ...

    async def send_message(self, message: dict[str, Any]) -> None: ...


class _Channel(Channel):
    async def _create_connection(self) -> NoReturn:
        # After the end of the client's connection, grpclib would ask whoever has 127.0.0.1:50051.
        raise ConnectionResetError


class BuildKitSession:
    """The session of one client. `methods` are the paths of the calls that the client answers."""

    def __init__(self, methods: Iterable[str]) -> None:
        self._methods = frozenset(map(str.lower, methods))
        self._channel = _Channel(codec=Codec(MESSAGE_MAX))  # type: ignore[arg-type]
        self.http2 = self._channel._protocol_factory()

    def mark_connected(self) -> None:
        """Allow calls to the client. Called when `http2` has a connection."""
        # grpclib has no public way to use an existing connection.
        self._channel._protocol = self.http2

    def close(self) -> None:
        self._channel.close()

    def supports_method(self, method: GrpcMethod) -> bool:
        return method.path.lower() in self._methods

    async def call(self, method: GrpcMethod, **request: Any) -> dict[str, Any]:
        """Call the client and return its answer.

        Raises Unavailable, Invalid, and GRPCError if the client refuses.
        """
        call = UnaryUnaryMethod(self._channel, method.path, method.request, method.answer)  # type: ignore[arg-type, var-annotated]
        with _translate_errors():
            async with asyncio.timeout(_ANSWER_S):
                answer: dict[str, Any] = await call(request)
        return answer

    @contextlib.asynccontextmanager
    async def open_stream(
        self, method: GrpcMethod, metadata: Metadata, *, only_listen: bool = False
    ) -> AsyncIterator[Stream[dict[str, Any], dict[str, Any]]]:
        """Open a stream of messages in both directions.

        Raises Unavailable, Invalid.
        """
        call = StreamStreamMethod(self._channel, method.path, method.request, method.answer)  # type: ignore[arg-type, var-annotated]
        with _translate_errors():
            try:
                async with call.open(metadata=metadata) as stream:
                    await stream.send_request(end=only_listen)
                    yield stream
            except GRPCError as error:
                raise Invalid(f"the client refuses: {error.message}") from error

    async def credentials(self, reference: Reference) -> RegistryAuth | None:
        """Return the client's credentials for the registry of an image, or None.

        Raises Unavailable, Invalid.
        """
        if not self.supports_method(CREDENTIALS):
            return None
        host = _HUB if reference.host == DEFAULT_HOST else reference.host
        try:
            found = await self.call(CREDENTIALS, host=host)
        except GRPCError as error:
            if error.status is Status.NOT_FOUND:
                return None
            raise Unavailable(f"no credentials for {reference.host}: {error.message}") from error
        if not found["username"]:
            return RegistryAuth(identitytoken=found["secret"]) if found["secret"] else None
        return RegistryAuth(username=found["username"], password=found["secret"])

    async def secret(self, id: str) -> bytes | None:
        """Return the value of the `--secret` with this id, or None if there is none.

        Raises Unavailable, Invalid.
        """
        if not self.supports_method(SECRET):
            return None
        try:
            found = await self.call(SECRET, id=id)
        except GRPCError as error:
            if error.status is Status.NOT_FOUND:
                return None
            raise Unavailable(f"no secret {id}: {error.message}") from error
        data: bytes = found["data"]
        return data

    async def has_ssh_agent(self, id: str) -> bool:
        """Whether the client forwards an SSH agent with this id. Raises Unavailable, Invalid."""
        if not self.supports_method(CHECK_AGENT):
            return False
        try:
            await self.call(CHECK_AGENT, id=id)
        except GRPCError:
            return False
        return True

    async def forward_ssh_agent(
        self, id: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Connect `reader` and `writer` to the client's SSH agent, until the client ends the call.

        Raises Unavailable, Invalid.
        """
        async with self.open_stream(AGENT, [(AGENT_ID, id)]) as stream:

            async def send() -> None:
                while data := await reader.read(_PIECE):
                    await stream.send_message({"data": data})
                await stream.end()

            sending = asyncio.get_running_loop().create_task(send(), name="to an SSH agent")
            try:
                while (message := await stream.recv_message()) is not None:
                    transport_compat.write(writer, message["data"])
                    await writer.drain()
            finally:
                sending.cancel()
                await asyncio.gather(sending, return_exceptions=True)


@contextlib.contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except (StreamTerminatedError, ProtocolError, ConnectionError) as error:
        raise Unavailable("the build's client has disconnected") from error
    except TimeoutError as error:
        raise Unavailable("the build's client does not answer") from error
    except BadMessage as error:
        raise Invalid(f"cannot read a message of the build's client: {error}") from error


class _Tunnel(asyncio.Transport):
    """The transport of a session within a gRPC call. Sends all bytes to the client as messages."""

    def __init__(self) -> None:
        super().__init__()
        # HTTP/2 limits how much data is on its way to the client, so this buffer needs no limit.
        self._queue: asyncio.Queue[bytes] = asyncio.Queue()
        self._is_closed = False

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self._queue.put_nowait(bytes(data))

    def close(self) -> None:
        self._is_closed = True

    def is_closing(self) -> bool:
        return self._is_closed

    async def send(self, stream: MessageStream) -> None:
        while True:
            await stream.send_message({"data": await self._queue.get()})


class BuildKitSessions:
    """The open sessions, by the ids that the clients chose."""

    def __init__(self) -> None:
        self._known: dict[str, asyncio.Future[BuildKitSession]] = {}

    async def serve(self, request: web.Request) -> web.StreamResponse:
        """Answer `/session`, until the client has disconnected. Raises Invalid, Conflict."""
        h2c.check_upgrade(request)
        with self._opening(request.headers) as (session, begun):
            return await h2c.serve_http2(request, session.http2, begun)

    async def serve_over_grpc(self, stream: MessageStream, headers: Headers) -> None:
        """Run a session within a call of BuildKit's gRPC method `Control.Session`.

        Clients use such a call to share one session between the builds of several images.
        """
        with self._opening(headers) as (session, begun):
            tunnel = _Tunnel()
            session.http2.connection_made(tunnel)
            begun()
            sending = asyncio.get_running_loop().create_task(tunnel.send(stream), name="session")
            try:
                while (message := await stream.recv_message()) is not None:
                    session.http2.data_received(message["data"])
            finally:
                session.http2.connection_lost(None)
                sending.cancel()
                await asyncio.gather(sending, return_exceptions=True)

    @contextlib.contextmanager
    def _opening(self, headers: Headers) -> Iterator[tuple[BuildKitSession, Callable[[], None]]]:
        """Yield a new session, and a function to call when the client is connected.

        The session is closed at the end of this context. Raises Invalid, Conflict.
        """
        id = headers.get(ID_HEADER, "")
        if not id:
            raise Invalid(f"{ID_HEADER} is missing: the session has no id")
        if id in self._known and self._known[id].done():
            raise Conflict(f"session {id[:80]} already exists")
        methods = ",".join(headers.getall(METHOD_HEADER, [])).split(",")
        session = BuildKitSession(map(str.strip, methods))

        def begun() -> None:
            opened = self._opened(id)
            if opened.done():
                raise Conflict(f"session {id[:80]} already exists")
            session.mark_connected()
            opened.set_result(session)

        try:
            yield session, begun
        finally:
            opened = self._known.get(id)
            if opened is not None and opened.done() and opened.result() is session:
                del self._known[id]
            session.close()

    def _opened(self, id: str) -> asyncio.Future[BuildKitSession]:
        return self._known.setdefault(id, asyncio.get_running_loop().create_future())

    async def get(self, id: str) -> BuildKitSession:
        """Wait until the client opens the session with this id, and return the session.

        Raises Unavailable if the client does not open the session in time.
        """
        opened = self._opened(id)
        try:
            async with asyncio.timeout(_COMES_S):
                return await asyncio.shield(opened)
        except TimeoutError:
            if self._known.get(id) is opened and not opened.done():
                del self._known[id]
            raise Unavailable(f"the client has not opened its session {id[:80]!r}") from None
