"""Offers the daemon of another machine at a private Unix socket. Each connection runs `ssh`."""

import asyncio
import contextlib
import json
import os
import signal
import tempfile
from collections.abc import AsyncIterator
from subprocess import PIPE

from cli.daemon.ssh import Destination, explain

LOGINS_MAX = 8  # by default, sshd begins to drop connections when 10 have not logged in yet
_PIECE = 65536
_ERROR_SIZE = 4096  # number of bytes to keep of the last error messages of ssh
_END_S = 2.0  # how long to wait for the reason why ssh has closed the connection


@contextlib.asynccontextmanager
async def bridged(destination: Destination) -> AsyncIterator[str]:
    """Yield the address of the socket. Only this user can enter its directory."""
    logins = asyncio.Semaphore(LOGINS_MAX)
    carrying: set[asyncio.Task[object]] = set()

    async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None, "the server runs this in a task"
        carrying.add(task)
        task.add_done_callback(carrying.discard)
        # Some releases of Python log an error if this task ends as cancelled.
        with contextlib.closing(writer), contextlib.suppress(asyncio.CancelledError):
            await _carry(destination, logins, reader, writer)

    with tempfile.TemporaryDirectory(prefix="shoal-") as directory:
        server = await asyncio.start_unix_server(accept, f"{directory}/ssh.sock")
        try:
            yield f"unix://{directory}/ssh.sock"
        finally:
            server.close()
            for task in carrying:
                task.cancel()
            await asyncio.gather(*carrying, return_exceptions=True)


async def _carry(
    destination: Destination,
    logins: asyncio.Semaphore,
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
) -> None:
    """Connect one client with the daemon, until one of the two closes the connection."""
    async with contextlib.AsyncExitStack() as login:
        await login.enter_async_context(logins)
        try:
            ssh = await asyncio.create_subprocess_exec(
                *destination.command(),
                stdin=PIPE,
                stdout=PIPE,
                stderr=PIPE,
                start_new_session=True,  # without a terminal, ssh asks no questions
            )
        except OSError as error:
            writer.write(_refusal(f"cannot run ssh: {error.strerror}"))
            return
        assert ssh.stdout is not None, "it was asked for"
        errors = bytearray()
        try:
            async with asyncio.TaskGroup() as group:
                sending = group.create_task(_send(reader, ssh), name="to ssh")
                listening = group.create_task(_keep_errors(ssh, errors), name="errors of ssh")
                piece = await ssh.stdout.read(_PIECE)
                await login.aclose()  # the first byte of an answer shows that ssh has logged in
                if not piece:
                    await asyncio.wait([listening], timeout=_END_S)
                    said = errors.decode(errors="replace").strip()
                    piece = _refusal(explain(ssh.returncode or 0, said, destination.host))
                with contextlib.suppress(ConnectionError):
                    while piece:
                        writer.write(piece)
                        await writer.drain()
                        piece = await ssh.stdout.read(_PIECE)
                sending.cancel()
                listening.cancel()
        finally:
            _stop(ssh)
            with contextlib.suppress(TimeoutError):  # pipes close when they are read to their end
                await asyncio.wait_for(ssh.communicate(), _END_S)


async def _send(reader: asyncio.StreamReader, ssh: asyncio.subprocess.Process) -> None:
    assert ssh.stdin is not None, "it was asked for"
    try:
        while piece := await reader.read(_PIECE):
            ssh.stdin.write(piece)
            await ssh.stdin.drain()
    except ConnectionError:
        if ssh.stdin.is_closing():
            return  # ssh is ending by itself, and its exit code says why
    _stop(ssh)  # the console never closes only one direction, so nobody waits for an answer


async def _keep_errors(ssh: asyncio.subprocess.Process, kept: bytearray) -> None:
    """Keep the last error messages of `ssh`, until it has ended."""
    assert ssh.stderr is not None, "it was asked for"
    while piece := await ssh.stderr.read(_ERROR_SIZE):
        kept[:] = (kept + piece)[-_ERROR_SIZE:]
    await ssh.wait()


def _stop(ssh: asyncio.subprocess.Process) -> None:
    assert ssh.stdin is not None, "it was asked for"
    ssh.stdin.close()
    if ssh.returncode is None:
        # `terminate` would collect an ended process behind the back of asyncio, which logs that.
        with contextlib.suppress(ProcessLookupError):
            os.kill(ssh.pid, signal.SIGTERM)


def _refusal(message: str) -> bytes:
    """Return an HTTP response, so that the page shows why ssh has failed."""
    body = json.dumps({"message": message}).encode()
    head = f"HTTP/1.1 502 Bad Gateway\r\nConnection: close\r\nContent-Length: {len(body)}\r\n\r\n"
    return head.encode() + body
