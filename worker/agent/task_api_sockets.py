"""Gives each task of a service with the label shoal.api a socket, which leads to a manager.

The node reads none of the requests, and decides nothing: it tells the manager only on which task's
socket a connection has come in.
"""

import asyncio
import contextlib
import json
import os
import shutil
import socket
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path

from msgspec.structs import replace

from common.asyncio_tasks import cancel_and_wait
from common.errors import ShoalError, Unavailable, describe_error
from common.fd_ready import wait_fd_ready
from common.log import rate_limited_logger
from common.model.container import ContainerCreate, HostConfig
from common.model.mounts import Mount
from common.protocol.api_socket import DIRECTORY, NODE_SOCKET
from common.wire.socket_relay import PIECE, RelayStream, relay
from worker.agent.polling import BRIEF_S, POLL_MAX_S

log = rate_limited_logger(__name__)

CONNECTIONS_MAX = 32  # of one task
_NAME = "docker.sock"
TARGET = f"{DIRECTORY}/{_NAME}"  # the socket's path in the container


class TaskApiSockets:
    """The sockets of this node's tasks, each in a subdirectory of `directory`."""

    def __init__(
        self,
        directory: Path,
        connect: Callable[[str], Awaitable[RelayStream]],
        hosts: Iterable[str] = (),
    ) -> None:
        """`connect` opens a stream to a manager for a task's id, or raises ShoalError.

        `hosts` are the addresses of the daemon's own API.
        """
        paths = [host.removeprefix("unix://") for host in hosts if host.startswith("unix://")]
        self.node_socket = paths[0] if paths and NODE_SOCKET not in paths else NODE_SOCKET
        self._directory = directory
        self._connect = connect
        self._serving: dict[str, asyncio.Task[None]] = {}  # by task id

    async def run(self, tasks: Callable[[], Iterable[str]]) -> None:
        """Open the previous daemon's sockets for `tasks` again. Close all when cancelled."""
        try:
            known = set(tasks())
            for directory in list(self._directory.glob("*")):
                if directory.name in known:
                    try:
                        self.open(directory.name)
                    except OSError as error:
                        log.warning("cannot open %s again: %s", directory, describe_error(error))
                elif directory.name not in self._serving:
                    shutil.rmtree(directory, ignore_errors=True)
            await asyncio.Event().wait()
        finally:
            await cancel_and_wait(*self._serving.values())

    def open(self, task_id: str) -> None:
        """Listen on the task's socket. Safe to repeat. Raises OSError."""
        if task_id not in self._serving:
            listening = _listen(self._directory / task_id)
            serving = asyncio.get_running_loop().create_task(
                self._accept(task_id, listening), name="API socket"
            )
            serving.add_done_callback(lambda _: listening.close())
            self._serving[task_id] = serving

    def with_socket_mount(self, task_id: str, body: ContainerCreate) -> ContainerCreate:
        """Return `body` with a mount of the directory that has the task's socket."""
        source = os.path.realpath(self._directory / task_id)
        mount = Mount(type="bind", source=source, target=DIRECTORY, read_only=True)
        host = body.host_config or HostConfig()
        return replace(body, host_config=replace(host, mounts=(*(host.mounts or ()), mount)))

    async def remove(self, task_id: str) -> None:
        """Close the task's socket and connections, if it has any."""
        if (serving := self._serving.pop(task_id, None)) is not None:
            shutil.rmtree(self._directory / task_id, ignore_errors=True)
            await cancel_and_wait(serving)

    async def _accept(self, task_id: str, listening: socket.socket) -> None:
        connections: set[asyncio.Task[None]] = set()
        async with asyncio.TaskGroup() as group:
            while True:
                await wait_fd_ready(listening.fileno())
                try:
                    connection, _ = listening.accept()
                except OSError as error:
                    log.warning(
                        "task %s cannot connect to the API: %s", task_id, describe_error(error)
                    )
                    await asyncio.sleep(POLL_MAX_S)  # no event says that descriptors are free again
                    continue
                connection.setblocking(False)
                if len(connections) >= CONNECTIONS_MAX:
                    with connection:
                        full = f"this task has {CONNECTIONS_MAX} connections to the API; close some"
                        await _refuse(connection, Unavailable(full))
                    continue
                serving = group.create_task(self._serve(task_id, connection), name="API client")
                connections.add(serving)
                serving.add_done_callback(connections.discard)
                serving.add_done_callback(lambda _, own=connection: own.close())  # type: ignore[misc]

    async def _serve(self, task_id: str, connection: socket.socket) -> None:
        try:
            stream = await self._connect(task_id)
        except ShoalError as error:
            await _refuse(connection, error)
            return
        try:
            await relay(connection, stream)
        finally:
            await stream.close()


def _listen(directory: Path) -> socket.socket:
    """Return a new socket in `directory` for all users of the container, and none of the node."""
    directory.parent.mkdir(mode=0o700, exist_ok=True)
    directory.mkdir(exist_ok=True)
    directory.chmod(0o755)
    (directory / _NAME).unlink(missing_ok=True)
    with contextlib.ExitStack() as undo:
        listening = undo.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
        fd = os.open(directory, os.O_PATH | os.O_CLOEXEC)
        try:
            listening.bind(f"/proc/self/fd/{fd}/{_NAME}")  # the full path may be too long for this
        finally:
            os.close(fd)
        (directory / _NAME).chmod(0o666)
        listening.listen()
        listening.setblocking(False)
        undo.pop_all()
    return listening


async def _refuse(connection: socket.socket, error: ShoalError) -> None:
    """Answer the client's request with `error`, as the API would."""
    body = json.dumps({"message": str(error)})
    answer = (
        f"HTTP/1.1 {error.http_status} Refused\r\nContent-Type: application/json\r\n"
        f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n{body}"
    )
    loop = asyncio.get_running_loop()
    with contextlib.suppress(OSError):  # also a timeout
        async with asyncio.timeout(BRIEF_S):
            # Go's client drops an answer that comes before its request.
            await loop.sock_recv(connection, PIECE)
            await loop.sock_sendall(connection, answer.encode())
