"""Sends messages to a log server.

If the server does not answer, the messages are sent again after a pause.
"""

import asyncio
import contextlib
import errno
import logging
import os
import socket
import ssl
from collections.abc import Callable

from common.asyncio_tasks import read_in_thread
from common.backoff import Backoff
from common.crypto.tls import internet_client_context
from common.errors import describe_error
from common.wire import transport_compat
from worker.logdrivers.driver import TLS, Endpoint

_CONNECT_S = 10.0
_SEND_S = 60.0  # maximum time in seconds for sending, including the server's answer
_CLOSE_S = 1.0
_REFUSAL_S = 0.3  # how long a refusal may take to arrive
_KEEP_ALIVE_S = 15
_FIRST_WAIT_S, _LONGEST_WAIT_S = 0.5, 30.0
_log = logging.getLogger(__name__)


class LogServerConnection:
    """A connection to a log server, which is opened when it is needed.

    `name` is the name of the container whose log is sent. `report` gets the error of each attempt
    that is repeated, and None at the end of a delivery.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        answer: Callable[[bytes], bytes] | None,
        name: str,
        report: Callable[[OSError | None], None] = lambda _: None,
    ) -> None:
        self._report = report
        self._endpoint = endpoint
        self._answer = answer
        self._name = name
        self._backoff = Backoff(_FIRST_WAIT_S, _LONGEST_WAIT_S)
        self._is_away = False  # True from a failed delivery until the server is known to be back
        self._socket: socket.socket | None = None
        self._stream: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def deliver(self, packets: list[bytes]) -> None:
        """Send `packets`, and repeat this until it succeeds.

        If the server does not confirm packets, it is enough that the local kernel accepts them. If
        a datagram is too long for the kernel, log a warning, and drop this datagram and all
        `packets` after it.
        """
        while True:
            try:
                await self._send(packets)
            except OSError as error:
                await self.close()
                if error.errno == errno.EMSGSIZE:
                    _log.warning("log of %s: a line is too long for %s", self._name, self._endpoint)
                    break
                self._report(error)
                await self._wait_after(error)
            else:
                self._sent()
                break
        self._report(None)

    async def _wait_after(self, error: OSError) -> None:
        if not self._is_away:
            _log.warning(
                "log of %s: cannot send to %s: %s; the lines wait on this node until it works",
                self._name,
                self._endpoint,
                describe_error(error),
            )
        self._is_away = True
        await asyncio.sleep(self._backoff.next_delay_s())

    def _sent(self) -> None:
        if self._is_away:
            _log.info("log of %s: %s is back", self._name, self._endpoint)
            self._is_away = False
            self._backoff.reset()

    async def close(self) -> None:
        """Close the connection. Data that the server does not accept within a second is lost."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None
        if self._stream is not None:
            _, writer = self._stream
            self._stream = None
            writer.close()
            try:
                with contextlib.suppress(OSError):
                    async with asyncio.timeout(_CLOSE_S):
                        await writer.wait_closed()
            finally:
                transport_compat.abort(writer.transport)

    async def _send(self, packets: list[bytes]) -> None:
        if self._endpoint.is_datagram:
            if self._socket is None:
                async with asyncio.timeout(_CONNECT_S):
                    self._socket = await _datagrams(self._endpoint)
            for packet in packets:
                async with asyncio.timeout(_SEND_S):
                    await asyncio.get_running_loop().sock_sendall(self._socket, packet)
            if self._is_away and self._endpoint.host:
                await _check_not_refused(self._socket)
            return
        may_refuse = self._is_away or self._endpoint.tls is not None
        if self._stream is not None and self._stream[0].at_eof():
            await self.close()  # the server has closed the connection, so new data would be lost
            may_refuse = True
        if self._stream is None:
            async with asyncio.timeout(_CONNECT_S):
                self._stream = await _stream(self._endpoint)
            # TLS pauses when the buffer reaches the limit, which an empty one does if that is 0.
            self._stream[1].transport.set_write_buffer_limits(1 if self._endpoint.tls else 0)
            if may_refuse and self._answer is None:
                await _check_stays_open(self._stream[0])
        reader, writer = self._stream
        if reason := reader.exception():  # such as a refused certificate
            raise reason
        async with asyncio.timeout(_SEND_S):
            transport_compat.write(writer, b"".join(packets))
            await writer.drain()
            if self._answer is not None:
                await _hear(reader, b"".join(map(self._answer, packets)))


async def _check_not_refused(sender: socket.socket) -> None:
    """Raise OSError if the last datagram is refused. Sending the first one never fails."""
    await asyncio.sleep(_REFUSAL_S)
    if number := sender.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
        raise OSError(number, os.strerror(number))


async def _check_stays_open(reader: asyncio.StreamReader) -> None:
    """Raise OSError if the server closes a new connection at once.

    A proxy does that while its server is down. TLS 1.3 refuses a client's certificate in this way.
    """
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_REFUSAL_S):
            if not await reader.read(1):
                raise ConnectionResetError("the server closed the connection at once")


async def _hear(reader: asyncio.StreamReader, wanted: bytes) -> None:
    try:
        heard = await reader.readexactly(len(wanted))
    except asyncio.IncompleteReadError as error:
        raise ConnectionResetError("the server went away without an answer") from error
    if heard != wanted:
        raise ConnectionError("the server gave another answer than was asked for")


async def _datagrams(endpoint: Endpoint) -> socket.socket:
    family, address = socket.AddressFamily(socket.AF_UNIX), endpoint.path
    if endpoint.host:
        found = await asyncio.get_running_loop().getaddrinfo(
            endpoint.host, endpoint.port, type=socket.SOCK_DGRAM
        )
        family, address = found[0][0], found[0][4]  # type: ignore[assignment]
    made = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    try:
        made.connect(address)  # for datagrams, this only sets the address of the receiver
    except BaseException:
        made.close()
        raise
    return made


async def _stream(endpoint: Endpoint) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    if endpoint.path:
        return await asyncio.open_unix_connection(endpoint.path)
    context = None
    if endpoint.tls is not None:
        context = await read_in_thread(_context, endpoint.tls)
    reader, writer = await asyncio.open_connection(endpoint.host, endpoint.port, ssl=context)
    # Lines are lost if they go into a connection that a NAT router or the server has forgotten.
    if (own := writer.get_extra_info("socket")) is not None:
        with contextlib.suppress(OSError):  # the server has closed the connection already
            own.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            own.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEP_ALIVE_S)
            own.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _KEEP_ALIVE_S)
    return reader, writer


def _context(tls: TLS) -> ssl.SSLContext:
    context = internet_client_context(tls.ca)
    if not tls.verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    if tls.cert:
        context.load_cert_chain(tls.cert, tls.key)
    return context
