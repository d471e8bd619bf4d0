"""Relays between standard input and output and a daemon, for `shoal system dial-stdio`."""

import contextlib
import os
import select
import socket
import threading
from collections.abc import Callable

from cli.client.multiplex import HELLO, WELCOME, Multiplexer, write_all

_CHUNK = 65536


def relay_stdio(dial: Callable[[], socket.socket]) -> None:
    """Relay until the connection ends. `dial` connects to the daemon, or raises CliError.

    Raises OSError, and CliError before it reads any input.
    """
    with dial() as daemon:
        begun = _beginning(daemon)
        if begun != HELLO:
            threading.Thread(target=_send_input, args=(daemon, begun), daemon=True).start()
            # When the daemon closes the connection, this command ends, even if its input is open.
            while data := _receive(daemon):
                write_all(1, data)
            return
    write_all(1, WELCOME)
    Multiplexer(0, 1).run_server(dial)


def _beginning(daemon: socket.socket) -> bytes:
    """Read input until it is known whether it begins with HELLO, or until the daemon acts."""
    data, both = b"", [0, daemon.fileno()]
    while data != HELLO and HELLO.startswith(data) and 0 in select.select(both, [], [])[0]:
        if not (piece := os.read(0, len(HELLO) - len(data))):
            break
        data += piece
    return data


def _send_input(daemon: socket.socket, begun: bytes) -> None:
    """Send `begun` and the rest of standard input to the daemon.

    When the input ends, only this direction is closed, because the daemon may still answer.
    """
    with contextlib.suppress(OSError):
        daemon.sendall(begun)
        while data := os.read(0, _CHUNK):
            daemon.sendall(data)
        daemon.shutdown(socket.SHUT_WR)


def _receive(daemon: socket.socket) -> bytes:
    try:
        return daemon.recv(_CHUNK)
    except ConnectionResetError:
        return b""
