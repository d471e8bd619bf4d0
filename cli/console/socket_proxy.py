"""Offers the daemon of another machine at a private Unix socket.

The console so uses the connections of the command line, with their one login through ssh, and with
their checks for a dead connection. These block, so each has threads of its own.
"""

import asyncio
import contextlib
import json
import socket
import tempfile
import threading
from collections.abc import AsyncIterator

from cli.client.client import Client
from cli.client.connection import PIECE
from cli.client.errors import CliError

# Connections that may wait for their first byte. With a node before release 0.4.0, each is a login,
# and sshd begins to drop connections when 10 have not logged in yet.
LOGINS_MAX = 8


@contextlib.asynccontextmanager
async def proxy_daemon_socket(client: Client) -> AsyncIterator[str]:
    """Yield the address of the socket. Only this user can enter its directory."""
    loop, logins = asyncio.get_running_loop(), threading.Semaphore(LOGINS_MAX)

    def accept() -> None:
        with contextlib.suppress(BlockingIOError, ConnectionError):
            near = listener.accept()[0]
            near.setblocking(True)
            threading.Thread(target=_carry, args=(client, logins, near), daemon=True).start()

    with (
        tempfile.TemporaryDirectory(prefix="shoal-") as directory,
        socket.create_server(f"{directory}/api.sock", family=socket.AF_UNIX) as listener,
    ):
        listener.setblocking(False)
        loop.add_reader(listener, accept)
        try:
            yield f"unix://{directory}/api.sock"
        finally:
            loop.remove_reader(listener)


def _carry(client: Client, logins: threading.Semaphore, near: socket.socket) -> None:
    """Connect `near` with the daemon, until one of the two closes the connection."""
    with near, contextlib.suppress(OSError), contextlib.ExitStack() as opened:
        try:
            with logins:
                connection = client.connection(None)
                far = opened.enter_context(connection.connect())
                sender = threading.Thread(target=_send, args=(near, far), daemon=True)
                sender.start()
                opened.callback(sender.join)
                opened.callback(_hang_up, near, far)
                piece = b""
                with contextlib.suppress(ConnectionResetError):
                    piece = far.recv(PIECE)
            if not piece:
                raise CliError(connection.close_reason() or "the connection was closed")
        except (CliError, OSError) as error:
            near.sendall(_refusal(f"no answer from {client.host}: {error}"))
            near.shutdown(socket.SHUT_WR)
            while near.recv(PIECE):  # if its request breaks off, the console misses the response
                pass
            return
        while piece:
            near.sendall(piece)
            piece = far.recv(PIECE)


def _send(near: socket.socket, far: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while piece := near.recv(PIECE):
            with contextlib.suppress(OSError):  # the daemon may have answered early
                far.sendall(piece)
    _hang_up(far)  # the console never closes only one direction, so nobody waits for an answer


def _hang_up(*sockets: socket.socket) -> None:
    for one in sockets:
        with contextlib.suppress(OSError):
            one.shutdown(socket.SHUT_RDWR)


def _refusal(message: str) -> bytes:
    """Return an HTTP response, so that the page shows why the daemon was not reached."""
    body = json.dumps({"message": message}).encode()
    head = f"HTTP/1.1 502 Bad Gateway\r\nConnection: close\r\nContent-Length: {len(body)}\r\n\r\n"
    return head.encode() + body
