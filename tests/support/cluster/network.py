"""Carries TCP connections between simulated machines, in memory.

The TLS handshake is real, so certificates and roles count. The data after it is not encrypted.
"""

import asyncio
import collections
import contextvars
import dataclasses
import errno
import functools
import ipaddress
import os
import socket
import ssl
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from common.wire.rpc import SILENCE_MS
from tests.support.cluster.daemon_process import CURRENT
from tests.support.cluster.tls_cache import open_session

OUTSIDE = "198.51.100.1"  # the address of tests and commands
INTERNET = "203.0.113.1"  # the address of each host name
_SYN_RETRIES = 6  # as in Linux, which doubles the pause each time
_EOF = b""

MakeProtocol = Callable[[ssl.SSLObject | None], Any]


def os_error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


def local_address() -> str:
    process = CURRENT.get(None)
    return OUTSIDE if process is None else process.machine.address


class Listener:
    """Takes the place of a listening socket, and of its `asyncio.Server`."""

    family = socket.AF_INET

    def __init__(self, host: str, port: int) -> None:
        self._name = host, port
        self.is_closed = False
        self.is_settled = asyncio.Event()  # set once it accepts, or is closed
        self.context = contextvars.copy_context()
        if process := CURRENT.get(None):
            self.context = process.new_context()
            process.open_files.callback(self.close)

    def serve(self, make_protocol: MakeProtocol, tls: ssl.SSLContext | None = None) -> None:
        self.make_protocol = make_protocol
        self.tls = tls
        self.is_settled.set()

    def __enter__(self) -> "Listener":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def getsockname(self) -> tuple[str, int]:
        return self._name

    def close(self) -> None:
        self.is_closed = True
        self.is_settled.set()


class Transport(asyncio.Transport):
    """One end of a connection. Its protocol is called as a part of the process that owns it."""

    peer: "Transport"

    def __init__(self, network: "Network", address: str, context: contextvars.Context) -> None:
        self.extra: dict[str, Any] = {}
        super().__init__(self.extra)
        self.address = address
        self.context = context
        self._network = network
        self._loop = asyncio.get_running_loop()
        self._protocol: Any = None
        self._incoming: collections.deque[bytes] = collections.deque()
        self._keepalive: asyncio.TimerHandle | None = None
        self._is_closing = False
        self._is_paused = False
        self._is_delivering = False
        network.transports[self] = None

    def attach(self, protocol: Any) -> None:
        if not self._is_closing:
            self._protocol = protocol
            protocol.connection_made(self)
            self._deliver_soon()

    def set_protocol(self, protocol: Any) -> None:
        self._protocol = protocol

    def get_protocol(self) -> Any:
        return self._protocol

    def write(self, data: Any) -> None:
        if data and not self._is_closing:
            self.peer._receive(bytes(data))

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self.peer._receive(_EOF)

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing: writers never have to wait."""

    def is_reading(self) -> bool:
        return not self._is_paused

    def pause_reading(self) -> None:
        self._is_paused = True

    def resume_reading(self) -> None:
        self._is_paused = False
        self._deliver_soon()

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self, error: OSError | None = None) -> None:
        if self._is_closing:
            return
        self._is_closing = True
        del self._network.transports[self]
        self.write_eof()
        self._loop.call_soon(self._report_loss, error, context=self.context)

    abort = close

    def on_link_change(self) -> None:
        """Deliver what has waited, or begin the time after which TCP gives up."""
        if self._network.reaches(self.address, self.peer.address):
            if self._keepalive is not None:
                self._keepalive.cancel()
                self._keepalive = None
            self._deliver_soon()
        elif self._keepalive is None:
            timeout = os_error(errno.ETIMEDOUT)
            self._keepalive = self._loop.call_later(SILENCE_MS / 1000, self.close, timeout)

    def _report_loss(self, error: OSError | None) -> None:
        protocol = self._protocol
        self._protocol = None
        # The garbage collector does not look into this object, which leads back to the daemon.
        self.extra.pop("ssl_object", None)
        if protocol is not None:
            protocol.connection_lost(error)

    def _receive(self, data: bytes) -> None:
        if not self._is_closing:
            self._incoming.append(data)
            self._deliver_soon()

    def _deliver_soon(self) -> None:
        if self._is_delivering or not self._incoming:
            return
        self._is_delivering = True
        if delay_s := self._network.delay_s():
            self._loop.call_later(delay_s, self._deliver, context=self.context)
        else:
            self._loop.call_soon(self._deliver, context=self.context)

    def _deliver(self) -> None:
        self._is_delivering = False
        if self._protocol is None or self._keepalive is not None:
            return
        while self._incoming and not self._is_paused and not self._is_closing:
            if data := self._incoming.popleft():
                self._protocol.data_received(data)
            elif not self._protocol.eof_received() or self.peer._is_closing:
                self.close()


@dataclasses.dataclass
class _Address:
    """Takes the place of the connected socket that aiohttp passes to `create_connection`."""

    host: str
    port: int


class Network:
    def __init__(self) -> None:
        self.transports: dict[Transport, None] = {}
        self.delay_s: Callable[[], float] = float  # how long the next packet takes
        # Returns the listener for an address and a port that no daemon has bound, or None.
        self.find_forwarded: Callable[[str, int], Listener | None] = lambda *_: None
        self._listeners: dict[tuple[str, int], Listener] = {}
        self._broken: set[frozenset[str]] = set()  # addresses, and pairs of addresses
        self._handshakes = functools.cache(open_session)

    def reaches(self, source: str, target: str) -> bool:
        return source == target or not any(link <= {source, target} for link in self._broken)

    def set_link(self, *addresses: str, is_up: bool) -> None:
        """Switch all links of one address, or the link between two."""
        if is_up:
            self._broken.discard(frozenset(addresses))
        else:
            self._broken.add(frozenset(addresses))
        for transport in list(self.transports):
            transport.on_link_change()

    def close_connections(self, address: str) -> None:
        for transport in list(self.transports):
            if transport.address == address:
                transport.close()

    def listen(self, address: str, port: int, host: str = "0.0.0.0") -> Listener:
        listener = self._listeners[address, port] = Listener(host, port)
        return listener

    async def create_connection(
        self,
        make_protocol: Callable[[], Any],
        host: str = "",
        port: int = 0,
        *,
        sock: _Address | None = None,
        ssl: ssl.SSLContext | None = None,
        server_hostname: str | None = None,
        **_: object,
    ) -> tuple[Transport, Any]:
        """Take the place of the event loop's method."""
        if sock is not None:
            host, port = sock.host, sock.port
        target = _resolve(host)
        listener = await self._reach(target, port)
        client_tls = server_tls = None
        if ssl is not None:
            await self._wait_for_server(listener, target)
            if listener.tls is not None:
                client_tls, server_tls = self._open_session(ssl, listener.tls, server_hostname)
        near = self.connect(local_address(), target, listener, ssl_object=server_tls)
        near.extra.update(ssl_object=client_tls, listener=listener)
        protocol = make_protocol()
        near.attach(protocol)
        return near, protocol

    def connect(self, source: str, target: str, listener: Listener, **extra: Any) -> Transport:
        """Return the client's end of a new connection. `extra` is for the server's end."""
        near = Transport(self, source, contextvars.copy_context())
        far = Transport(self, target, listener.context.copy())
        near.peer = far
        far.peer = near
        server_name = target, listener.getsockname()[1]
        client_name = source, 32768
        near.extra.update(peername=server_name, sockname=client_name)
        far.extra.update(extra, peername=client_name, sockname=server_name)

        def accept() -> None:
            tls = extra.get("ssl_object")
            if listener.is_closed or not listener.is_settled.is_set() or (listener.tls and not tls):
                far.close()
            else:
                far.attach(listener.make_protocol(tls))

        asyncio.get_running_loop().call_soon(accept, context=far.context)
        return near

    def close(self) -> None:
        self._handshakes.cache_clear()
        for transport in list(self.transports):
            transport.close()

    def _open_session(
        self, client_context: ssl.SSLContext, server_context: Any, hostname: str | None
    ) -> tuple[ssl.SSLObject, ssl.SSLObject]:
        """Reuse an earlier handshake with the same credentials, because one takes milliseconds."""
        current = SimpleNamespace(context=server_context)
        if server_context.sni_callback is not None:
            server_context.sni_callback(current, hostname, server_context)
        client, server = self._handshakes(client_context, current.context, hostname)
        client.do_handshake()  # checks again whether the server's certificate is revoked
        return client, server

    async def _reach(self, target: str, port: int) -> Listener:
        """Wait for the answer to a SYN, which the kernel also gives for a daemon that hangs."""
        await asyncio.sleep(self.delay_s())
        for attempt in range(_SYN_RETRIES + 1):
            if self.reaches(local_address(), target):
                listener = self._listeners.get((target, port)) or self.find_forwarded(target, port)
                if listener is None or listener.is_closed:
                    raise os_error(errno.ECONNREFUSED)
                return listener
            await asyncio.sleep(2**attempt)
        raise os_error(errno.ETIMEDOUT)

    async def _wait_for_server(self, listener: Listener, target: str) -> None:
        await listener.is_settled.wait()
        process = listener.context.get(CURRENT)
        while process and process.is_stopped and not listener.is_closed:  # noqa: ASYNC110
            await asyncio.sleep(0.25)
        if listener.is_closed or not self.reaches(local_address(), target):
            raise os_error(errno.ECONNRESET)


async def start_connection(addr_infos: list[Any], **_: object) -> _Address:
    """Take the place of the function with which aiohttp opens a socket."""
    return _Address(*addr_infos[0][4][:2])


def start_tls(transport: Transport, context: ssl.SSLContext, **options: Any) -> None:
    """Shake hands on an open connection, for a client that only reads the certificate."""
    server_context = transport.extra["listener"].tls
    tls = open_session(context, server_context, options.get("server_hostname"))[0]
    transport.extra.update(ssl_object=tls)


def getaddrinfo(host: str, port: int, *_: object, **__: object) -> list[Any]:
    return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (_resolve(host), port))]


def _resolve(host: str) -> str:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return INTERNET
    return local_address() if address.is_loopback else host
