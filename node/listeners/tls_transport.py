"""Serves the HTTP API over TCP with mutual TLS. Clients need a certificate of the API's CA.

This module decodes TLS itself, and gives the HTTP server a transport that behaves like plain TCP.
So a client can close its sending side and still read the answer. The cluster's listener uses it,
too (`cluster_server.py`).
"""

import asyncio
import ssl
from collections.abc import Callable
from typing import Any, cast

from common.config import DaemonConfig
from common.crypto.tls_stream import TlsStream
from common.errors import Invalid
from common.log import rate_limited_logger

log = rate_limited_logger(__name__)

HANDSHAKE_S = 10.0
_NO_TLS = (
    b"HTTP/1.0 400 Bad Request\r\nContent-Type: application/json\r\n\r\n"
    b'{"message": "this address takes TLS with a certificate: use --tlsverify"}'
)


def server_ssl_context(config: DaemonConfig) -> ssl.SSLContext | None:
    """Return the TLS settings of the API's TCP addresses, or None without `tlsverify`.

    Raises Invalid, which names the file, if a certificate or the key cannot be used.
    """
    if not config.tlsverify:
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    # All docker clients of recent years support TLS 1.2.
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_mode = ssl.CERT_REQUIRED
    try:
        context.load_verify_locations(cafile=config.tlscacert)
    except (OSError, ssl.SSLError) as error:
        raise Invalid(f"tlscacert = {config.tlscacert}: {_reason(error)}") from error
    try:
        context.load_cert_chain(config.tlscert, config.tlskey, password=_no_password)
    except (OSError, ssl.SSLError, ValueError) as error:
        raise Invalid(
            f"tlscert = {config.tlscert} and tlskey = {config.tlskey}: {_reason(error)}"
        ) from error
    return context


def _no_password() -> str:
    raise ValueError("the key has a passphrase, for which the daemon cannot ask: remove it")


def _reason(error: Exception) -> str:
    if isinstance(error, ssl.SSLError):
        return f"not valid PEM, or not belonging together ({error.reason or error})"
    return (error.strerror if isinstance(error, OSError) else None) or str(error)


class TlsServerProtocol(asyncio.Protocol):
    """Handles TLS for one client. After the handshake, a protocol from `make` serves the client."""

    NO_TLS = _NO_TLS  # the answer to a request without TLS

    def __init__(self, context: ssl.SSLContext, make: Callable[[], asyncio.BaseProtocol]) -> None:
        self._make = make
        self._stream = TlsStream(context, server=True)
        self._inner: TlsTransport | None = None
        self._has_ended = False
        self._deadline: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # Uvloop's transports do not inherit from asyncio.Transport.
        self._outer = cast(asyncio.Transport, transport)
        loop = asyncio.get_running_loop()
        self._deadline = loop.call_later(HANDSHAKE_S, self._outer.abort)

    def data_received(self, data: bytes) -> None:
        try:
            text = self._stream.receive(data)
        except ssl.SSLError as error:
            log.info("a client's TLS connection was refused", extra={"reason": error.reason})
            is_http = error.reason == "HTTP_REQUEST"
            self._outer.write(self.NO_TLS if is_http else self._stream.take_outgoing())
            self._outer.close()
            return
        if answer := self._stream.take_outgoing():
            self._outer.write(answer)
        if not self._stream.ready:
            return
        if self._inner is None:
            self._open()
        assert self._inner is not None
        if text:
            self._inner.protocol.data_received(text)
        if self._stream.ended:
            self._end()

    def _open(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
        protocol = self._make()
        assert isinstance(protocol, asyncio.Protocol)
        self._inner = TlsTransport(self._outer, self._stream, protocol)
        protocol.connection_made(self._inner)

    def _end(self) -> None:
        """Tell the HTTP server's protocol that the client has stopped sending.

        Close the connection if the client does not wait for an answer.
        """
        if self._inner is not None and not self._has_ended:
            self._has_ended = True
            if not self._inner.protocol.eof_received():
                self._inner.close()

    def eof_received(self) -> bool:
        """Return whether the connection stays open for the answer.

        It stays open if the client has ended TLS properly. Otherwise, the connection was cut.
        """
        return self._has_ended and self._inner is not None and not self._inner.is_closing()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
        if self._inner is not None:
            self._inner.protocol.connection_lost(exc)

    def pause_writing(self) -> None:
        if self._inner is not None:
            self._inner.protocol.pause_writing()

    def resume_writing(self) -> None:
        if self._inner is not None:
            self._inner.protocol.resume_writing()


class TlsTransport(asyncio.Transport):
    """The HTTP server's transport: encrypts the data, and sends it with the TCP transport."""

    def __init__(
        self, outer: asyncio.Transport, stream: TlsStream, protocol: asyncio.Protocol
    ) -> None:
        super().__init__()
        self._outer = outer
        self._stream = stream
        self._is_closing = False
        self.protocol = protocol

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not self.is_closing() and data:
            self._stream.write(data)
            self._outer.write(self._stream.take_outgoing())

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self._stream.close_write()
        self._outer.write(self._stream.take_outgoing())

    def close(self) -> None:
        if not self.is_closing():
            self._is_closing = True
            self.write_eof()
            self._outer.close()

    def abort(self) -> None:
        self._is_closing = True
        self._outer.abort()

    def is_closing(self) -> bool:
        return self._is_closing or self._outer.is_closing()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        assert isinstance(protocol, asyncio.Protocol)
        self.protocol = protocol

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self.protocol

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        own = {"ssl_object": self._stream.ssl_object, "sslcontext": self._stream.ssl_object.context}
        return own[name] if name in own else self._outer.get_extra_info(name, default)

    def is_reading(self) -> bool:
        return self._outer.is_reading()

    def pause_reading(self) -> None:
        self._outer.pause_reading()

    def resume_reading(self) -> None:
        self._outer.resume_reading()

    def get_write_buffer_size(self) -> int:
        return self._outer.get_write_buffer_size()

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return self._outer.get_write_buffer_limits()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._outer.set_write_buffer_limits(high, low)
