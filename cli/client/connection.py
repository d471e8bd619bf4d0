"""Speaks HTTP/1.1 with a daemon: one request on each connection.

Python's http.client imports `email` and `ssl`, which takes longer than most requests. It also ends
some responses silently when their connection breaks.
"""

import contextlib
import errno
import io
import re
import socket
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import IO, Any, Protocol, TypeVar

from cli.client.errors import CliError, ConnectionLost, MalformedResponse
from cli.client.retry import this_thread

T = TypeVar("T")
Body = bytes | IO[bytes] | Iterable[bytes]

PIECE = 65536  # maximum number of bytes to read at once, and the maximum length of a line
CONNECT_S = 30.0  # also for requests whose answer has no time limit
NO_ROUTE = (errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN)
# A write of this size shows that the daemon lives: if it did not read, the buffers would soon be
# full. Smaller writes, such as keystrokes, succeed for a long time even if it is frozen.
_BULK_SIZE = 1024
_HEADERS_MAX = 100
_SWITCHING = 101  # after this status, the connection carries another protocol
_WITHOUT_BODY = (204, 304)
# A wait without a time limit ends 45 s after the connection has died, as in a NAT that forgets it.
# TCP_KEEPALIVE is the name that macOS has for TCP_KEEPIDLE.
_KEEP_ALIVE = {"TCP_KEEPIDLE": 15, "TCP_KEEPALIVE": 15, "TCP_KEEPINTVL": 10, "TCP_KEEPCNT": 3}


class _Watcher(Protocol):
    """What a connection needs of a `Watchdog`."""

    def watch(self, connection: "Connection") -> None: ...

    def record_data(self) -> None: ...


class Connection:
    """A connection for one request. Each subclass opens its socket in another way."""

    host = "localhost"  # for the header Host
    # This is True if the connection detects a dead peer by itself, without the watchdog.
    notices_lost_machine = True

    def __init__(self, timeout: float | None) -> None:
        self.timeout = timeout
        self.has_sent = False  # whether the daemon may have got the request
        # This is True once the other kernel has accepted a TCP connection, which needs no daemon.
        self.was_accepted = False
        self.watchdog: _Watcher | None = None
        # This is copied from the thread that has last used the connection.
        self.can_fail_over = this_thread.can_fail_over
        self.is_hijacked = False
        # This is True if closing the connection may cancel work, such as a build or an exec.
        self.is_change = False
        self._lost = ""  # why the connection has died
        # A weak reference, so that a response that is dropped still closes its socket.
        self._socket: Callable[[], socket.socket | None] = lambda: None

    @property
    def is_open(self) -> bool:
        sock = self._socket()
        return sock is not None and sock.fileno() >= 0 and not self._lost

    def abort(self, why: str) -> None:
        """End the waits of other threads for this connection. Reading raises ConnectionLost."""
        self._lost = why
        shut_down(self._socket())

    def why_lost(self) -> str:
        """Return why the connection has died, or "" if its end is the daemon's own."""
        return self._lost

    def _watched(self, sock: socket.socket) -> socket.socket:
        """Return a replacement for `sock` that the watchdog can abort."""
        sock = _WatchedSocket(sock, self)
        sock.settimeout(self.timeout)
        self._socket = weakref.ref(sock)
        if self.watchdog is not None:
            self.watchdog.watch(self)
        return sock

    def connect(self) -> socket.socket:
        """Return a connected socket with the time limit `timeout`. Raises OSError."""
        raise NotImplementedError

    def close_reason(self) -> str:
        """Return why the other side has closed the connection, or "" if that is not known."""
        return self._lost

    def request(
        self, method: str, url: str, headers: Mapping[str, str], body: Body | None = None
    ) -> "Response":
        """Send a request, and return the response with its body unread.

        Raises OSError and MalformedResponse, and CliError if a header is not valid.
        """
        fields = {"Host": self.host, "Connection": "close", **headers}
        if isinstance(body, bytes) or (body is None and method in ("POST", "PUT", "PATCH")):
            fields["Content-Length"] = str(len(body or b""))
        elif body is not None:
            fields["Transfer-Encoding"] = "chunked"
        for name, value in fields.items():
            if not value.isprintable():
                raise CliError(f"the header {name} must not contain control characters")
        lines = [f"{method} {url} HTTP/1.1", *map(": ".join, fields.items()), "\r\n"]
        sock = self.connect()
        self.has_sent = True
        try:
            sock.sendall("\r\n".join(lines).encode())
            for piece in _framed(body):
                try:
                    sock.sendall(piece)
                except ConnectionError:
                    # The daemon may have said why it takes no more, such as a full disk.
                    with contextlib.suppress(OSError, MalformedResponse):
                        return read_response(sock, method)
                    raise
            return read_response(sock, method)
        except BaseException:
            sock.close()
            raise


class UnixConnection(Connection):
    def __init__(self, path: str, timeout: float | None) -> None:
        super().__init__(timeout)
        self._path = path

    def connect(self) -> socket.socket:
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        sock.settimeout(self.timeout)
        try:
            sock.connect(self._path)
        except OSError:
            sock.close()
            raise
        return self._watched(sock)


class TcpConnection(Connection):
    # TCP sends no keep-alive probes while data is unacknowledged.
    notices_lost_machine = False

    def __init__(self, name: str, port: int, timeout: float | None) -> None:
        super().__init__(timeout)
        if not name.isprintable() or " " in name:
            raise CliError(f"host {name!r} is not valid: write tcp://HOST:PORT")
        self.name, self._port = name, port
        self._connect_s = min(timeout or CONNECT_S, CONNECT_S)
        self.host = f"[{name.partition('%')[0]}]:{port}" if ":" in name else f"{name}:{port}"
        self._is_connecting = False
        self._connect_ended = threading.Event()

    @property
    def is_open(self) -> bool:
        return self._is_connecting or super().is_open

    def abort(self, why: str) -> None:
        super().abort(why)
        self._connect_ended.set()

    def connect(self) -> socket.socket:
        self._is_connecting = True
        try:
            if self.watchdog is not None:
                self.watchdog.watch(self)
            sock = self._watched(self._open_socket())
        finally:
            self._is_connecting = False
        # If `abort` was called while connecting, it could not shut this socket down.
        if self._lost:
            shut_down(sock)
        return sock

    def _open_socket(self) -> socket.socket:
        """Connect in a thread, because `abort` could not interrupt that call."""
        opened: list[socket.socket] = []
        errors: list[Exception] = []

        def dial() -> None:
            try:
                opened.append(socket.create_connection((self.name, self._port), self._connect_s))
            except Exception as error:  # noqa: BLE001  raised below
                errors.append(error)
            if self._lost:
                close_opened()
            self._connect_ended.set()

        def close_opened() -> None:
            for sock in opened:
                sock.close()

        threading.Thread(target=dial, daemon=True).start()
        self._connect_ended.wait()
        if self._lost:
            close_opened()
            raise ConnectionLost(self._lost)
        if errors:
            raise errors.pop()  # a reference cycle would keep the callers' responses open
        [sock] = opened
        self.was_accepted = True
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _KEEP_ALIVE.items():
            if hasattr(socket, name):
                sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        return sock


def shut_down(sock: socket.socket | None) -> None:
    """Wake the threads that wait for `sock`, unless it is closed."""
    if sock is not None:
        with contextlib.suppress(OSError):
            sock.shutdown(socket.SHUT_RDWR)


class _WatchedSocket(socket.socket):
    """A socket that tells the watchdog of its data.

    The watchdog and the relays for ssh and TLS can only close it. So at the end of the data,
    reading raises ConnectionLost if the connection has died.
    """

    def __init__(self, sock: socket.socket, connection: Connection) -> None:
        super().__init__(fileno=sock.detach())
        self._connection = connection

    def send(self, data: Any, flags: int = 0, /) -> int:
        sent = super().send(data, flags)
        if sent >= _BULK_SIZE and self._connection.watchdog is not None:
            self._connection.watchdog.record_data()  # on a slow link, an upload crowds out pings
        return sent

    def sendall(self, data: Any, flags: int = 0, /) -> None:
        rest = memoryview(data)
        while rest:
            rest = rest[self.send(rest[:PIECE], flags) :]

    def recv(self, size: int, flags: int = 0, /) -> bytes:
        return self._receive(super().recv, size, flags)

    def recv_into(self, buffer: Any, nbytes: int = 0, flags: int = 0) -> int:
        return self._receive(super().recv_into, buffer, nbytes, flags)

    def _receive(self, read: Callable[..., T], *arguments: object) -> T:
        self._connection.can_fail_over = this_thread.can_fail_over
        try:
            received = read(*arguments)
        except ConnectionResetError:
            self._check()
            raise
        if not received:
            self._check()
        elif self._connection.watchdog is not None:
            self._connection.watchdog.record_data()
        return received

    def _check(self) -> None:
        if why := self._connection.why_lost():
            raise ConnectionLost(why)


def _framed(body: Body | None) -> Iterator[bytes]:
    """Yield the bytes to send for `body`. If its size is unknown, they are in chunks."""
    if isinstance(body, bytes):
        if body:  # without a body, the daemon may have answered and closed the connection already
            yield body
    elif body is not None:
        read = getattr(body, "read", None)
        for piece in iter(lambda: read(PIECE), b"") if read is not None else body:
            if piece:  # an empty chunk ends the body
                yield b"%x\r\n%b\r\n" % (len(piece), piece)
        yield b"0\r\n\r\n"


class Response(io.BufferedReader):
    """A response, as a file with its body. The names in `headers` are in lower case.

    Reading raises OSError, or MalformedResponse if the connection ends before the body is complete.
    """

    def __init__(
        self, body: "_Body", sock: socket.socket, status: int, reason: str, headers: dict[str, str]
    ) -> None:
        super().__init__(body, PIECE)
        self.sock, self.status, self.reason, self.headers = sock, status, reason, headers

    def disable_timeout(self) -> None:
        """Wait for the rest without a time limit. For example, a log may be silent for hours."""
        if self.sock.fileno() >= 0:
            self.sock.settimeout(None)


def read_response(sock: socket.socket, method: str) -> Response:
    """Read the head of the response to a request with `method`.

    Raises OSError and MalformedResponse.

    The response closes `sock`. Only after the status 101, the caller may use it, and closes it.
    """
    stream = sock.makefile("rb")
    try:
        status, reason, headers = _head(stream)
        while status < 200 and status != _SWITCHING:  # such as 100 Continue
            status, reason, headers = _head(stream)
        if method == "HEAD" or status in _WITHOUT_BODY:
            body = _Body(stream, 0)
        elif status == _SWITCHING:
            body = _Body(stream, None)
        elif headers.get("transfer-encoding", "").lower() == "chunked":
            body = _Body(stream, 0, has_chunks=True)
        elif (length := headers.get("content-length")) is not None:
            body = _Body(stream, _number(length, 10))
        else:
            body = _Body(stream, None)
    except BaseException:
        stream.close()
        raise
    if status != _SWITCHING:
        sock.close()  # takes effect when `stream` is closed
    return Response(body, sock, status, reason, headers)


class _Body(io.RawIOBase):
    """The body of a response, without the framing of chunks."""

    def __init__(self, stream: io.BufferedReader, size: int | None, has_chunks: bool = False):
        self._stream = stream
        self._left = size  # bytes of the body or of its chunk; None: all until the connection ends
        self._has_chunks = has_chunks  # whether another chunk follows

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        """Wait only for the first byte, so that the lines of a stream are shown as they arrive."""
        try:
            return self._read_into(buffer)
        except ConnectionLost as error:
            # Commands that save a response would take an OSError for a fault of their file.
            raise MalformedResponse(str(error)) from error

    def _read_into(self, buffer: Any) -> int:
        if self._left == 0 and self._has_chunks:
            # A line break follows each chunk, so an empty line comes before all but the first size.
            size = _line(self._stream) or _line(self._stream)
            self._left = _number(size.partition(";")[0].strip(), 16)
            self._has_chunks = self._left > 0
        if self._left == 0:
            self._stream.close()
            return 0
        data = self._stream.read1(min(len(buffer), self._left or PIECE))
        if self._left is not None:
            if not data:
                raise MalformedResponse(f"at least {self._left} bytes are missing")
            self._left -= len(data)
        buffer[: len(data)] = data
        return len(data)

    def close(self) -> None:
        self._stream.close()
        super().close()


def _head(stream: io.BufferedReader) -> tuple[int, str, dict[str, str]]:
    """Read the status, its reason, and the headers."""
    first = _line(stream)
    if not (found := re.fullmatch(r"HTTP/1\.\d (\d{3}) ?(.*)", first)):
        raise MalformedResponse(f"the answer is not HTTP: {first[:60]!r}")
    headers: dict[str, str] = {}
    for _ in range(_HEADERS_MAX):
        if not (line := _line(stream)):
            return int(found[1]), found[2], headers
        name, _colon, value = line.partition(":")
        headers[name.lower()] = value.strip()
    raise MalformedResponse("the answer has too many headers")


def _line(stream: io.BufferedReader) -> str:
    line = stream.readline(PIECE)
    if not line.endswith(b"\n"):
        raise MalformedResponse("connection closed" if len(line) < PIECE else "a line is too long")
    return line.rstrip(b"\r\n").decode("latin-1")


def _number(text: str, base: int) -> int:
    if not 0 < len(text) <= 20 or text.lower().strip("0123456789abcdef"[:base]):
        raise MalformedResponse(f"the answer has the size {text[:60]!r}, which is not a number")
    return int(text, base)
