"""The connection between the daemon and the shim, on the shim's side.

The shim is the process that starts containers. It outlives the daemon, which may disconnect and
connect again.
"""

import contextlib
import os
import select
import socket
import struct
from collections.abc import Callable
from typing import Any

from worker.runtime import ipc
from worker.runtime.reactor import READ, Reactor
from worker.runtime.shim.container import OperationError

_WAITING_MESSAGES = 4096
_AT_ONCE = 32  # handle at most this many requests before other events
_LONGEST_ERROR = 1 << 14  # an error may quote a value that is too long for a message
Handler = Callable[[dict[str, Any], list[int]], dict[str, Any] | None]


class DaemonConnection:
    """The connection to the daemon that has connected last; earlier connections are closed.

    `session` is the number of this connection. It shows whether the daemon that sent a request is
    still connected.
    """

    def __init__(
        self, reactor: Reactor, server: socket.socket, handle: Handler, on_gone: Callable[[], None]
    ) -> None:
        self._reactor = reactor
        self._server = server
        self._handle = handle
        self._on_gone = on_gone
        self._daemon: socket.socket | None = None
        self._outbox: list[dict[str, Any]] = []
        self.session = 0
        self.left = False  # whether the daemon has announced that it stops

    @property
    def connected(self) -> bool:
        return self._daemon is not None

    @property
    def has_backlog(self) -> bool:
        """Whether messages wait until the daemon has read earlier ones."""
        return bool(self._outbox)

    def open(self) -> None:
        self._reactor.watch(self._server.fileno(), READ, self._accept)

    def _accept(self, _: int) -> None:
        try:
            connection, _address = self._server.accept()
        except BlockingIOError:
            return
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
        if struct.unpack("3i", credentials)[1] != os.getuid():
            connection.close()
            return
        self._drop()
        self._daemon, self.left = ipc.configure_socket(connection), False
        self.session += 1
        self._reactor.watch(connection.fileno(), READ, self._on_daemon)

    def _drop(self) -> None:
        if self._daemon is None:
            return
        self._reactor.unwatch(self._daemon.fileno())
        self._daemon.close()
        self._daemon, self._outbox = None, []
        self._on_gone()

    def _on_daemon(self, events: int) -> None:
        assert self._daemon is not None
        if events & select.EPOLLOUT:
            self._flush()
            if self._daemon is None or not events & ~select.EPOLLOUT:
                return
        for _ in range(_AT_ONCE):
            try:
                request, fds = ipc.receive(self._daemon)
            except BlockingIOError:
                return
            except (EOFError, OSError):
                self._drop()
                return
            self._answer(request, fds)
            if self._daemon is None:
                return

    def _answer(self, request: dict[str, Any], fds: list[int]) -> None:
        number = request.get("n", 0)
        try:
            answer = self._handle(request, fds)
        except OperationError as error:
            self.send_error(number, str(error), error.code)
        except Exception as error:  # noqa: BLE001 - no request may end the parent of all containers
            text = error.strerror if isinstance(error, OSError) else None
            self.send_error(number, text or str(error) or type(error).__name__, 128)
        else:
            if answer is not None:
                self.send({"n": number, "ok": answer})
        finally:
            for fd in fds:
                with contextlib.suppress(OSError):
                    os.close(fd)

    def send_error(self, number: int, message: str, code: int) -> None:
        self.send({"n": number, "error": message[:_LONGEST_ERROR], "code": code})

    def send(self, message: dict[str, Any]) -> None:
        """Send a message to the daemon.

        If the daemon does not read its messages, it is disconnected. It will connect again, and ask
        for the present state.
        """
        if self._daemon is None:
            return
        self._outbox.append(message)
        if len(self._outbox) == 1:
            self._flush()
        elif len(self._outbox) > _WAITING_MESSAGES:
            self._drop()

    def _flush(self) -> None:
        assert self._daemon is not None
        sent = 0
        try:
            for message in self._outbox:
                ipc.send(self._daemon, message)
                sent += 1
        except BlockingIOError:
            del self._outbox[:sent]
            self._reactor.modify(self._daemon.fileno(), READ | select.EPOLLOUT)
        except OSError:
            self._drop()
        else:
            self._outbox.clear()
            self._reactor.modify(self._daemon.fileno(), READ)
