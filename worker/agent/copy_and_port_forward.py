"""Copies the files of a task, and connects to its ports, for a client of a manager.

The daemon does this itself, so the image needs neither a shell nor tar.
"""

import asyncio
import contextlib
import os
import posixpath
import socket
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from common.asyncio_tasks import race
from common.errors import Conflict, Invalid, NotFound, ShoalError, describe_error
from common.protocol.exec import PIECE, Download, Transfer, Tunnel, Upload
from worker.agent.exec_runner import Process
from worker.engine.filesystem import rootfs
from worker.engine.filesystem.tar_pipe import run_in_thread
from worker.engine.filesystem.tar_writer import PathStat, normalize_path
from worker.network import proc_net_sockets
from worker.network.netns_syscalls import setns_net
from worker.network.sandbox.nft_rules import RESOLVER

if TYPE_CHECKING:
    from worker.engine.filesystem.container_files import ContainerFiles
    from worker.engine.model.container import Container, MountPoint

IDLE_S = 300.0  # a node copies only a few archives at once, so a silent client loses its turn
_CONNECT_S = 10.0

Chunks = AsyncGenerator[bytes, None]
Output = AsyncGenerator[bytes | str, None]  # bytes for stdout, and text for stderr


class CopyOrForwardProcess:
    """Presents `work`, which turns input into output, as a `Process`.

    Its exit code is 0 if `work` raises no error. It fails if the client pauses for `idle_s`.
    """

    def __init__(
        self, work: Callable[[AsyncIterator[bytes]], Output], idle_s: float | None = IDLE_S
    ) -> None:
        self._idle_s = idle_s
        self._input: asyncio.Queue[bytes] = asyncio.Queue(2)  # b"": the end
        self._output: asyncio.Queue[tuple[int, bytes]] = asyncio.Queue(2)
        loop = asyncio.get_running_loop()
        self._task = loop.create_task(self._run(work(self._received())), name="transfer")

    async def _run(self, output: Output) -> None:
        async with contextlib.aclosing(output):
            async for chunk in output:
                async with asyncio.timeout(self._idle_s):
                    await self._output.put(_frame(chunk))

    async def _received(self) -> AsyncIterator[bytes]:
        while True:
            async with asyncio.timeout(self._idle_s):
                chunk = await self._input.get()
            if not chunk:
                return
            yield chunk

    async def read(self) -> tuple[int, bytes] | None:
        if self._output.empty():
            async with race(self._output.get(), self._task) as (getting, _):
                if getting.done():
                    return getting.result()
        return None if self._output.empty() else self._output.get_nowait()

    async def write(self, data: bytes) -> None:
        await self._input.put(data)

    async def close_stdin(self) -> None:
        await self._input.put(b"")

    async def close(self) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    async def resize(self, rows: int, columns: int) -> None:
        """Do nothing, because there is no terminal."""

    async def exit_code(self) -> int:
        try:
            await self._task
        except TimeoutError:
            raise Conflict("the transfer has timed out") from None
        except ShoalError:
            raise
        except Exception as error:  # must not end the node's session
            raise Conflict(describe_error(error)) from error
        return 0


def _frame(chunk: bytes | str) -> tuple[int, bytes]:
    if isinstance(chunk, str):
        return 2, chunk.encode(errors="replace")
    return 1, chunk


def start_copy_or_forward(
    files: "ContainerFiles", container: "Container", transfer: Transfer
) -> Process:
    """Raises Conflict if the container does not run."""
    _check_running(container)
    match transfer:
        case Download():
            return CopyOrForwardProcess(lambda _: _download(files, container, transfer.path))
        case Upload():
            return CopyOrForwardProcess(partial(_upload, files, container, transfer))
        case Tunnel():
            return CopyOrForwardProcess(partial(_tunnel, container, transfer.port), idle_s=None)


def _check_running(container: "Container") -> None:
    if not container.has_process:
        raise Conflict(f"task {container.name} has stopped; try again when the service runs")


async def _while_running(container: "Container", chunks: AsyncIterator[bytes]) -> Chunks:
    """Yield `chunks`. After the task's end, its volumes may be moved, restored or deleted."""
    async for chunk in chunks:
        _check_running(container)
        yield chunk
    _check_running(container)


async def _follow_link(files: "ContainerFiles", id: str, path: str) -> tuple[str, PathStat | None]:
    """Return where `path` leads, and what is there."""
    try:
        found = await files.stat(id, path)
        if found.link_target:
            path = found.link_target
            found = await files.stat(id, path)
    except NotFound:
        return normalize_path(path), None
    return normalize_path(path), found


async def _download(files: "ContainerFiles", container: "Container", path: str) -> Chunks:
    path, _ = await _follow_link(files, container.id, path)
    async with contextlib.aclosing(files.get_archive(container.id, path)) as chunks:
        async for chunk in _while_running(container, chunks):
            yield chunk


async def _upload(
    files: "ContainerFiles", container: "Container", upload: Upload, chunks: AsyncIterator[bytes]
) -> Output:
    path, found = await _follow_link(files, container.id, upload.path)
    directory, name = posixpath.split(posixpath.normpath(path))
    if (found and found.is_directory) or (path.endswith(("/", "/.")) and not upload.is_directory):
        directory, name = path, ""
    elif found and upload.is_directory:
        raise Invalid(f"cannot copy a directory over the file {path}; name a directory")
    if (await _follow_link(files, container.id, f"{directory}/"))[1] is None:
        raise NotFound(f"there is no directory {directory} in {container.name}; create it first")
    yield os.fsencode(f"/{name}")
    async with contextlib.aclosing(_while_running(container, chunks)) as archive:
        changed = await files.put_archive(
            container.id, directory, archive, to_user=True, like_cp=True
        )
    _check_running(container)
    for point in changed:
        if _is_project_copy(container, point):
            yield (
                f"Warning: {point.destination} is this task's own copy from the project, so the "
                "change ends with the task. To keep it, change the project and deploy.\n"
            )


def _is_project_copy(container: "Container", point: "MountPoint") -> bool:
    """Whether `point` mounts a copy that `worker/projects` has made for this task alone."""
    return point.type == "bind" and Path(point.source).parent.name == container.task_id


async def _tunnel(container: "Container", port: int, chunks: AsyncIterator[bytes]) -> Chunks:
    loop = asyncio.get_running_loop()

    async def send() -> None:
        with contextlib.suppress(OSError):  # the server may still have an answer
            async for chunk in chunks:
                await loop.sock_sendall(connection, chunk)
            connection.shutdown(socket.SHUT_WR)

    with await run_in_thread(partial(_connect, container, port)) as connection:
        connection.setblocking(False)
        sending = loop.create_task(send(), name="tunnel input")
        try:
            while data := await loop.sock_recv(connection, 2 * PIECE):
                yield data
        finally:
            sending.cancel()
            await asyncio.wait([sending])


def _connect(container: "Container", port: int) -> socket.socket:
    """Connect to a server in the container. The calling thread stays in its network namespace."""
    pid = container.pid
    # `open_running_root` checks that the process is still that of the container.
    with (
        open(f"/proc/{pid}/ns/net", "rb") as namespace,
        rootfs.open_running_root(pid, container.id),
    ):
        setns_net(namespace.fileno())
    found = proc_net_sockets.listening_sockets(Path("/proc/thread-self/net"))
    servers = [one for one in found if str(one.address) != RESOLVER]
    if (server := next((one for one in servers if one.port == port), None)) is None:
        ports = ", ".join(map(str, sorted({one.port for one in servers})[:10])) or "none"
        raise Conflict(f"nothing listens on port {port} in {container.name}; open ports: {ports}")
    try:
        host = "127.0.0.1" if server.address.is_unspecified else str(server.address)
        connection = socket.create_connection((host, port), _CONNECT_S)
    except ConnectionRefusedError:
        if server.address.version == 4:
            raise
        connection = socket.create_connection(("::1", port), _CONNECT_S)  # for IPV6_V6ONLY
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection
