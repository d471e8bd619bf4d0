"""Sends HTTP requests and opens WebSocket streams between daemons, over mutual TLS.

The caller gives the role or the id of the node that should answer. If the other end's certificate
has another one, no request is sent (`common.crypto.tls`). Errors are sent as `{"message": …}`, as
in Docker's API. `Client` raises the error that belongs to the answer's status.
"""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import AsyncIterator, Mapping
from typing import Any, TypeVar

import aiohttp
import msgspec
from aiohttp import web
from yarl import URL

from common import errors
from common.crypto.tls import MANAGER, Identity, peer_identity
from common.errors import Forbidden, NotFound, ShoalError, Unavailable, describe_error
from common.reason_codes import Reason
from common.wire.frames import FrameSender
from common.wire.message_stream import StreamClosed

T = TypeVar("T")

CALL_S = 10.0  # time limit of a call in seconds, including the connection
CONNECT_S = 3.0
REUSE_S = 1.0  # how long the connection of a download stays open for the next one
CLOSE_S = 1.0  # seconds to wait until the other end closes the stream
MESSAGE_LIMIT = 32 * 1024 * 1024  # maximum size of one message in bytes; senders divide larger data
REPLY_LIMIT = 4 * 1024 * 1024  # maximum size of the answer to a call in bytes
# Milliseconds after which a connection counts as lost if sent data is not acknowledged
SILENCE_MS = 5_000


class WebSocketStream:
    """A Stream (`common.wire.message_stream`) over a WebSocket, for client and server."""

    def __init__(self, socket: "aiohttp.ClientWebSocketResponse | web.WebSocketResponse") -> None:
        self._socket = socket
        self._pauses_from: int | None = None

    @property
    def identity(self) -> Identity | None:
        """Return the node at the other end, or None without a node's certificate."""
        return peer_identity(self._socket.get_extra_info("ssl_object"))

    def allow_slow_reader(self, from_size: int = 0) -> None:
        """Let the reader pause for longer than SILENCE_MS, once a message has `from_size` bytes.

        The price: if its machine fails while data is under way, the kernel needs minutes to say so.
        """
        self._pauses_from = from_size

    async def send(self, data: bytes) -> None:
        if self._pauses_from is not None and len(data) >= self._pauses_from:
            self._pauses_from = None
            if (connection := self._socket.get_extra_info("socket")) is not None:
                with contextlib.suppress(OSError, ValueError):  # the socket is closed already
                    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0)
        try:
            await self._socket.send_bytes(data)
        except (aiohttp.ClientError, ConnectionError, RuntimeError) as error:
            # aiohttp raises RuntimeError if the connection is closed or was never open.
            raise StreamClosed(str(error) or "the connection is closed") from error

    async def receive(self) -> bytes:
        try:
            message = await self._socket.receive()
        except (aiohttp.ClientError, ConnectionError, RuntimeError) as error:
            raise StreamClosed(str(error) or "the connection is closed") from error
        if message.type is aiohttp.WSMsgType.BINARY:
            return bytes(message.data)
        await self.close()
        raise StreamClosed("the other end closed the connection")

    async def ask_to_close(self) -> None:
        """Let the other end close the stream when it has received all earlier messages."""
        with contextlib.suppress(aiohttp.ClientError, ConnectionError, RuntimeError):
            await self._socket.send_str("")  # `receive` closes at a message that is not binary

    async def close(self) -> None:
        with contextlib.suppress(aiohttp.ClientError, ConnectionError, RuntimeError, TimeoutError):
            async with asyncio.timeout(2 * CLOSE_S):
                await self._socket.close()


async def accept_stream(request: web.Request, limit: int = MESSAGE_LIMIT) -> WebSocketStream:
    """Turn `request` into a stream. The handler must return `web.Response()` at the end."""
    answer = web.WebSocketResponse(timeout=CLOSE_S, max_msg_size=limit, compress=False)
    if not answer.can_prepare(request):
        raise errors.Invalid("this address speaks WebSocket only")
    await answer.prepare(request)
    enable_keepalive(request.get_extra_info("socket"))
    return WebSocketStream(answer)


def enable_keepalive(connection: Any) -> None:
    """Let the kernel end `connection` soon after the other machine has failed.

    This also makes the kernel send small messages at once (TCP_NODELAY).
    """
    if connection is None:
        return
    with contextlib.suppress(OSError):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, SILENCE_MS)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 2)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3)


class RequestAttempt:
    """Records whether one request was sent."""

    def __init__(self) -> None:
        self.sent = False  # True: the other end may have started to process the request


async def _note_sent(session: aiohttp.ClientSession, context: Any, parameters: Any) -> None:
    if isinstance(context.trace_request_ctx, RequestAttempt):
        context.trace_request_ctx.sent = True


class Client:
    """Sends requests to other daemons. Create a client on the event loop that uses it."""

    def __init__(self, context: ssl.SSLContext) -> None:
        self._context = context
        tracing = aiohttp.TraceConfig()
        tracing.on_request_headers_sent.append(_note_sent)
        # Each call opens a new connection, so that it uses the node's current certificate.
        self._calls = _session(force_close=True)
        self._requests = _session(tracing)
        self._downloads = _session(keepalive_timeout=REUSE_S)

    def set_ssl_context(self, context: ssl.SSLContext) -> None:
        """Use the credentials of `context` for new connections."""
        self._context = context

    async def call(
        self,
        address: str,
        method: str,
        path: str,
        body: object = None,
        *,
        host: str | None = MANAGER,
        proxy: str | None = None,
        headers: Mapping[str, str] | None = None,
        timeout_s: float = CALL_S,
        limit: int = REPLY_LIMIT,
    ) -> bytes:
        """Send a request, and return the body of the answer.

        `host` is the role or the id of the node that must answer, or None for any node. `limit` is
        the maximum size of the answer in bytes.

        If the other end answers with an error, raise this error. Raises Forbidden if its
        certificate is not accepted, and Unavailable if there is no valid answer.
        """
        data = None if body is None else msgspec.json.encode(body)
        try:
            async with (
                asyncio.timeout(timeout_s),
                self._calls.request(
                    method,
                    f"https://{address}{path}",
                    data=data,
                    headers=headers,
                    ssl=self._context,
                    server_hostname=host,
                    proxy=proxy,
                    allow_redirects=False,
                ) as answer,
            ):
                content = await _bounded(answer.content, limit)
                if answer.status >= 400:
                    raise error_from_response(answer.status, content)
                if answer.status >= 300:
                    raise Unavailable(f"{address} answered with a redirect, which is not followed")
                return content
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise unreachable_error(address, error) from error

    async def post(self, kind: type[T], address: str, path: str, body: object = None) -> T:
        """Send `body` with POST, and return the answer, decoded as `kind`."""
        content = await self.call(address, "POST", path, body)
        try:
            return msgspec.json.decode(content, type=kind)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise Unavailable(f"{address} gave an invalid answer to {path}: {error}") from error

    async def open_stream(
        self,
        address: str,
        path: str,
        *,
        host: str = MANAGER,
        limit: int = MESSAGE_LIMIT,
        headers: Mapping[str, str] | None = None,
    ) -> WebSocketStream:
        """Open a stream to `path` at `address`. Raises the errors of `call`."""
        try:
            async with asyncio.timeout(CALL_S):
                connection = await self._calls.ws_connect(
                    f"https://{address}{path}",
                    ssl=self._context,
                    server_hostname=host,
                    headers=headers,
                    max_msg_size=limit,
                    timeout=aiohttp.ClientWSTimeout(ws_close=CLOSE_S),
                )
        except aiohttp.WSServerHandshakeError as error:
            raise error_from_response(
                error.status, b"", f"{address} refused the connection"
            ) from error
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise unreachable_error(address, error) from error
        return WebSocketStream(connection)

    async def open_frame_sender(self, address: str, path: str, *, host: str) -> FrameSender:
        """Open a one-way connection for messages to `path` at `address`.

        `host` is the role or the id of the node that must answer. The caller must set a time limit.
        Raises OSError, also if another node answers.
        """
        name, _, port = address.rpartition(":")
        _, sender = await asyncio.get_running_loop().create_connection(
            lambda: FrameSender(path),
            name.strip("[]"),
            int(port),
            ssl=self._context,
            server_hostname=host,
        )
        try:
            enable_keepalive(sender.get_extra_info("socket"))
            await sender.opened
        except BaseException:
            sender.close()
            raise
        return sender

    async def request(
        self,
        address: str,
        method: str,
        path: str,
        body: bytes,
        *,
        host: str,
        headers: Mapping[str, str],
        attempt: RequestAttempt,
    ) -> aiohttp.ClientResponse:
        """Send a request, and return the answer when its header has arrived.

        Use this method to forward requests. If the other end answers with an error, the error is
        returned like any other answer. Raises Forbidden and Unavailable, as `call` does. The caller
        must close the answer.
        """
        try:
            return await self._requests.request(
                method,
                URL(f"https://{address}{path}", encoded=True),
                data=body or None,
                headers=headers,
                ssl=self._context,
                server_hostname=host,
                allow_redirects=False,
                trace_request_ctx=attempt,
            )
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise unreachable_error(address, error) from error

    @contextlib.asynccontextmanager
    async def download(
        self, address: str, path: str, *, host: str, idle_s: float, reuse: bool = False
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Yield the answer to a GET request. The caller can read its body piece by piece.

        The download fails if no data arrives for `idle_s` seconds. Raises the errors of `call`. If
        the connection fails while the body is read, aiohttp.ClientError or TimeoutError is raised.

        With `reuse`, consecutive downloads share a connection, because a TLS handshake takes longer
        than a small file. The server's certificate may have been revoked since the handshake, so
        the caller has to check the data by its digest.
        """
        session = self._downloads if reuse else self._calls
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_S, sock_read=idle_s)
        try:
            answer = await session.get(
                URL(f"https://{address}{path}", encoded=True),
                ssl=self._context,
                server_hostname=host,
                allow_redirects=False,
                timeout=timeout,
                # Ask the server not to close the connection, as this can cut off the answer's end.
                headers={"Connection": "keep-alive"},
            )
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise unreachable_error(address, error) from error
        async with answer:
            if answer.status >= 400:
                try:
                    reason = await _bounded(answer.content, REPLY_LIMIT)
                except (aiohttp.ClientError, OSError, ValueError) as error:
                    raise unreachable_error(address, error) from error
                raise error_from_response(answer.status, reason)
            yield answer

    async def close(self) -> None:
        async with contextlib.AsyncExitStack() as stack:  # a cancellation must skip none of them
            for session in (self._downloads, self._requests, self._calls):
                stack.push_async_callback(session.close)


def _session(tracing: aiohttp.TraceConfig | None = None, **pooling: Any) -> aiohttp.ClientSession:
    connector = aiohttp.TCPConnector(limit=0, socket_factory=_socket, **pooling)
    return aiohttp.ClientSession(
        connector=connector,
        trace_configs=[tracing] if tracing else None,
        timeout=aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_S),
        cookie_jar=aiohttp.DummyCookieJar(),
        auto_decompress=False,
        trust_env=False,
    )


async def _bounded(content: aiohttp.StreamReader, limit: int) -> bytes:
    parts = bytearray()
    async for part in content.iter_any():
        parts += part
        if len(parts) > limit:
            raise ValueError(f"an answer of more than {limit} bytes")
    return bytes(parts)


def _socket(address: Any) -> socket.socket:
    family, kind, protocol, *_ = address
    connection = socket.socket(family, kind, protocol)
    connection.setblocking(False)
    enable_keepalive(connection)
    return connection


def is_unanswered(error: ShoalError) -> bool:
    """Whether `error` is a connection error or timeout, rather than an error response."""
    is_transport = isinstance(error.__cause__, aiohttp.ClientError | OSError)
    return is_transport and isinstance(error, Unavailable)


def unreachable_error(address: str, error: Exception) -> ShoalError:
    """Return the error to show to users after a failed connection to `address`."""
    if isinstance(error, TimeoutError):
        return Unavailable(
            f"{address} does not answer in time; is it reachable from this machine?",
            reason=Reason.PEER_TIMEOUT,
        )
    trouble = error.__cause__ if isinstance(error.__cause__, ssl.SSLError) else error
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        trouble = error.certificate_error
    if isinstance(trouble, ssl.SSLCertVerificationError):
        return Forbidden(f"{address} {_mistrust(trouble)}")
    if isinstance(trouble, ssl.SSLError):
        reason = (trouble.reason or str(trouble)).replace("_", " ").lower()
        return Unavailable(f"{address} ended the TLS handshake: {reason}")
    if isinstance(error, aiohttp.ClientConnectorError):
        return Unavailable(f"cannot reach {address}: {error.os_error.strerror or error.os_error}")
    return Unavailable(f"the connection to {address} broke: {describe_error(error)}")


def _mistrust(error: ssl.SSLCertVerificationError) -> str:
    match error.verify_code:
        case 62:
            return "is not the expected node, or not a manager; name a manager of this cluster"
        case 23:
            return f"has a revoked certificate: {error.verify_message}"
        case 10:
            return "has a certificate that has expired"
        case 9:
            return "has a certificate that is not valid yet: compare the machines' clocks"
        case _:
            return "belongs to another cluster: its certificate is not from this cluster's root"


def error_from_response(status: int, content: bytes, message: str = "") -> ShoalError:
    """Return the error for an answer with `status` and the body `content`."""
    with contextlib.suppress(ValueError, msgspec.DecodeError, KeyError, TypeError, RecursionError):
        message = str(msgspec.json.decode(content)["message"])
    kinds: dict[int, type[ShoalError]] = {
        400: errors.Invalid,
        401: Forbidden,
        403: Forbidden,
        404: NotFound,
        409: errors.Conflict,
        410: errors.NodeRemoved,
        501: errors.NotSupported,
        503: Unavailable,
    }
    kind = kinds.get(status, ShoalError)
    return kind(message or f"the other daemon answered with status {status}")
