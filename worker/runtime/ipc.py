"""Exchanges messages between the daemon and the shim: JSON and descriptors over a Unix socket.

The shim is the process that starts containers and outlives the daemon.
"""

import array
import contextlib
import errno
import json
import os
import socket
import struct
from typing import Any

SOCKET = "keeper.sock"  # name of the socket in the run directory
LARGEST = 1 << 20
_MOST_FDS = 4
_CONNECT_S = 30
# The members by which messages are dispatched, and their types.
_MEMBERS = (("n", int), ("op", str), ("ok", dict), ("error", str), ("event", str))
_encode = json.JSONEncoder(separators=(",", ":")).encode


def listen(directory: str, name: str) -> socket.socket:
    """Return a listening socket that only root can use.

    A socket that a dead shim process has left is replaced.
    """
    server = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    with _ShortPath(directory) as base:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(f"{base}/{name}")
        umask = os.umask(0o177)
        try:
            server.bind(f"{base}/{name}")
        finally:
            os.umask(umask)
    server.listen(4)
    return server


def connect(directory: str, name: str) -> socket.socket:
    """Connect to the shim process.

    Raises FileNotFoundError or ConnectionRefusedError if no shim process listens, and
    TimeoutError if the shim process hangs.
    """
    client = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    client.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, struct.pack("ll", _CONNECT_S, 0))
    try:
        with _ShortPath(directory) as base:
            client.connect(f"{base}/{name}")
    except BlockingIOError:
        client.close()
        raise TimeoutError(f"it accepted no connection in {_CONNECT_S} s") from None
    except OSError:
        client.close()
        raise
    return configure_socket(client)


def configure_socket(connection: socket.socket) -> socket.socket:
    """Make the socket non-blocking, and its send buffer large enough for the longest message.

    Messages are never split.
    """
    connection.setblocking(False)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * LARGEST)
    with contextlib.suppress(OSError):  # SO_SNDBUFFORCE can exceed the machine's usual maximum
        connection.setsockopt(socket.SOL_SOCKET, 32, 2 * LARGEST)
    return connection


def send(connection: socket.socket, message: dict[str, Any], fds: tuple[int, ...] = ()) -> None:
    """Send a message.

    Raises ValueError if the message is too long, BlockingIOError if the buffer is full, and another
    OSError if the connection is closed.
    """
    data = _encode(message).encode()
    if len(data) > LARGEST:
        raise ValueError(f"a message of {len(data)} bytes is longer than {LARGEST}")
    control = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", fds))] if fds else []
    connection.sendmsg([data], control)


def receive(connection: socket.socket) -> tuple[dict[str, Any], list[int]]:
    """Return the next message and its descriptors.

    Raises BlockingIOError if there is no message yet, EOFError if the connection is closed, and
    another OSError if it is broken or the message cannot be read.
    """
    # Ask for the message's size first. A buffer for the longest message would be so large that
    # memory is mapped and unmapped for each call.
    size = connection.recv_into(bytearray(1), 1, socket.MSG_PEEK | socket.MSG_TRUNC)
    space = socket.CMSG_SPACE(_MOST_FDS * 4)
    data, control, _, _ = connection.recvmsg(size or 1, space, socket.MSG_CMSG_CLOEXEC)
    fds = array.array("i")
    for level, kind, payload in control:
        if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
            fds.frombytes(payload[: len(payload) - len(payload) % fds.itemsize])
    try:
        return _decode(data), list(fds)
    except (EOFError, OSError):
        for fd in fds:
            os.close(fd)
        raise


def _decode(data: bytes) -> dict[str, Any]:
    if not data:
        raise EOFError
    with contextlib.suppress(ValueError, RecursionError):
        message = json.loads(data)
        if isinstance(message, dict) and all(
            isinstance(message[name], kind) for name, kind in _MEMBERS if name in message
        ):
            return message
    raise OSError(errno.EBADMSG, f"not a message of the daemon or the shim: {data[:80]!r}")


class _ShortPath:
    """Gives a directory a short path within this context.

    This is needed because the path of a socket has at most 107 bytes.
    """

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._fd = -1

    def __enter__(self) -> str:
        self._fd = os.open(self._directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        return f"/proc/self/fd/{self._fd}"

    def __exit__(self, *_: object) -> None:
        os.close(self._fd)
