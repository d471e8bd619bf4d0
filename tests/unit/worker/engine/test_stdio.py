"""Tests that clients get all output of a process."""

import asyncio
import os
import pty
import signal
import socket
import subprocess
import tty
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.api import wait_until
from worker.engine import stdio
from worker.engine.stdio import AttachedStdio, ExecStdio

# Ends with code 7 after more output than a pipe can hold, if somebody reads it.
LONG_JOB = "set -e; echo begun; sleep 0.2; head -c 300000 /dev/zero; exit 7"


async def test_clients_get_the_last_output_of_a_process_with_unread_input() -> None:
    """The shim process closes the connection, although it contains unread input."""
    ours, shim = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)

    async def ended() -> None:
        return None

    attachment = AttachedStdio(ours, (), ended)
    await attachment.write(b"input")
    shim.send(b"\x01seen\n")
    shim.send(b"\x02error\n")
    shim.close()
    assert [await attachment.read() for _ in range(3)] == [(1, b"seen\n"), (2, b"error\n"), None]
    await attachment.close()


@pytest.fixture
def job(request: pytest.FixtureRequest) -> Iterator[tuple[subprocess.Popen[bytes], int]]:
    """Start a process, and yield it with the descriptor of its output. The test closes that."""
    command, has_terminal = request.param
    ours, theirs = pty.openpty() if has_terminal else os.pipe()
    stdin = theirs if has_terminal else subprocess.DEVNULL
    with subprocess.Popen(["sh", "-c", command], stdin=stdin, stdout=theirs) as process:
        os.close(theirs)
        yield process, ours
        process.kill()


def is_open(fd: int) -> bool:
    return os.path.exists(f"/proc/self/fd/{fd}")


@pytest.mark.real_time
@pytest.mark.parametrize("job", [(LONG_JOB, False), (LONG_JOB, True)], indirect=True)
async def test_a_process_continues_after_its_client_has_disconnected(
    job: tuple[subprocess.Popen[bytes], int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stdio, "_LAST_S", 0.05)
    process, output = job
    pipes = ExecStdio({output: 1}, -1)
    assert (await pipes.read() or (0, b""))[1].strip() == b"begun"
    await pipes.close()
    assert await asyncio.to_thread(process.wait) == 7  # noqa: TID251
    pipes.on_exit()
    await asyncio.sleep(0.1)
    assert not is_open(output)


@pytest.mark.real_time
@pytest.mark.parametrize("job", [("sleep 60", False)], indirect=True)
async def test_the_output_of_a_process_that_still_runs_can_be_closed(
    job: tuple[subprocess.Popen[bytes], int],
) -> None:
    """Otherwise, the background process of a killed health check could keep the pipe open."""
    pipes = ExecStdio({job[1]: 1}, -1)
    await pipes.close()
    assert is_open(job[1])
    pipes.force_close()
    assert not is_open(job[1])


@pytest.mark.real_time
@pytest.mark.parametrize(
    "job", [("exec setsid --ctty env --default-signal=HUP sleep 60", True)], indirect=True
)
async def test_a_program_ends_when_its_terminal_is_closed(
    job: tuple[subprocess.Popen[bytes], int],
) -> None:
    process, terminal = job
    name = Path(f"/proc/{process.pid}/comm")
    await asyncio.to_thread(  # noqa: TID251
        wait_until, lambda: name.read_text() == "sleep\n", "the program has started", 10
    )
    await ExecStdio({terminal: 1}, terminal).hang_up()
    assert await asyncio.to_thread(process.wait) == -signal.SIGHUP  # noqa: TID251


async def test_a_slow_reader_gets_all_output_of_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stdio, "_LAST_S", -1)
    master, slave = pty.openpty()
    os.set_blocking(slave, False)
    missing = os.write(slave, b"x" * 10_000)
    os.close(slave)
    pipes = ExecStdio({master: 1}, master)
    pipes.on_exit()
    while output := await pipes.read():
        missing -= len(output[1])
    assert missing == 0


async def test_a_process_that_closes_its_stdio_gets_no_hangup() -> None:
    master, slave = pty.openpty()
    terminal = os.open(os.ttyname(slave), os.O_PATH)  # a hangup removes this file
    os.close(slave)
    pipes = ExecStdio({master: 1}, master)
    assert await pipes.read() is None
    await pipes.close()
    assert os.fstat(terminal).st_nlink
    pipes.on_exit()
    assert not os.fstat(terminal).st_nlink
    os.close(terminal)


@pytest.mark.real_time(loop=asyncio.new_event_loop)  # uvloop does not tell what it watches
@pytest.mark.parametrize("has_terminal", [True, False])
async def test_no_descriptor_is_closed_while_the_loop_watches_it(has_terminal: bool) -> None:
    """Otherwise, libuv aborts the daemon, or the next descriptor of that number gets no events."""
    if has_terminal:
        output, slave = pty.openpty()
        tty.setraw(slave)
        stdin, theirs = output, [slave]
    else:
        output, *theirs, stdin = *os.pipe(), *os.pipe()
    pipes, loop = ExecStdio({output: 1}, stdin), asyncio.get_running_loop()
    waiting = asyncio.gather(pipes.read(), pipes.write(bytes(1 << 20)))
    await asyncio.sleep(0)
    pipes.force_close()
    assert (loop.remove_reader(output), loop.remove_writer(stdin)) == (False, False)
    assert await waiting == [None, None]
    for fd in theirs:
        os.close(fd)


@pytest.mark.real_time(loop=asyncio.new_event_loop)  # uvloop does not tell what it watches
async def test_closing_an_attachment_ends_its_read() -> None:
    ours, shim = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    fd, attachment = ours.fileno(), AttachedStdio(ours, (), lambda: asyncio.sleep(0))
    with shim:
        reading = asyncio.gather(attachment.read())
        await asyncio.sleep(0)
        await attachment.close()
        assert not asyncio.get_running_loop().remove_reader(fd)
        assert await reading == [None]
