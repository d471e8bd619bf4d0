"""Tests how data gets from a container to its log, and from attached clients to the container."""

import errno
import itertools
import os
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from worker.runtime.logfile import LogWriter, iter_frames
from worker.runtime.reactor import Reactor
from worker.runtime.shim.stdio import StdioRelay
from worker.runtime.shim.unwritten_output import UnwrittenOutput

PACKET = b"\0" + b"x" * 30000


def fill(client: socket.socket, reactor: Reactor) -> int:
    """Send packets until the client would have to wait. Return their number, at most 100."""
    for sent in range(100):
        try:
            client.send(PACKET)
        except BlockingIOError:
            return sent
        turn(reactor)
    return 100


def turn(reactor: Reactor) -> None:
    for fd, events in reactor._epoll.poll(0):
        reactor._handlers[fd](events)


def test_a_client_can_send_on_after_the_container_has_closed_its_stdin() -> None:
    reactor = Reactor()
    relay = StdioRelay("c", reactor, UnwrittenOutput("/missing/output"), lambda: None)
    stdin, ours = os.pipe()
    relay.connect_input(ours, close_at_end=False)
    client, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    for connection in (client, theirs):
        connection.setblocking(False)
    relay.attach(theirs, frozenset({1}), stdin=True)
    assert fill(client, reactor) < 100  # nobody reads the container's stdin
    os.close(stdin)
    turn(reactor)
    turn(reactor)
    assert fill(client, reactor) == 100
    relay.drain_output()
    client.close()
    reactor._epoll.close()


class Files(Reactor):
    """Watches nothing, because the kernel cannot watch files."""

    def watch(self, fd: int, events: int, handler: Callable[[int], None]) -> None:
        return None


def test_all_output_that_a_pipe_can_hold_is_logged_after_the_containers_end(tmp_path: Path) -> None:
    size, reactor = 16 << 20, Files()  # a normal process cannot create such a large pipe
    (tmp_path / "output").write_bytes(bytes(size))
    relay = StdioRelay("c", reactor, UnwrittenOutput("/missing/output"), lambda: None)
    relay.set_log_writer(LogWriter(str(tmp_path / "log"), 0, 1))
    relay.connect_outputs({1: os.open(tmp_path / "output", os.O_RDONLY)})
    relay.drain_output()
    assert (tmp_path / "log").stat().st_size > size
    reactor._epoll.close()


@pytest.mark.parametrize("failing", range(3))
def test_output_is_logged_once_if_the_disk_refuses_a_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failing: int
) -> None:
    """The output needs three files, and so three writes."""
    output, reactor = b"".join(b"%d\n" % n for n in range(2400)), Files()
    calls, writev = itertools.count(), os.writev

    def write(fd: int, data: list[bytes]) -> int:
        if next(calls) == failing:
            raise OSError(errno.ENOSPC, "No space left on device")
        return writev(fd, data)

    monkeypatch.setattr(os, "writev", write)
    (tmp_path / "output").write_bytes(output)
    relay = StdioRelay("c", reactor, UnwrittenOutput("/missing/output"), lambda: None)
    relay.set_log_writer(LogWriter(str(tmp_path / "log"), 4096, 9))
    relay.connect_outputs({1: os.open(tmp_path / "output", os.O_RDONLY)})
    relay.drain_output()
    reactor._epoll.close()
    logged = b""
    for path in sorted(tmp_path.glob("log*"), reverse=True):
        with path.open("rb") as file:
            logged += b"".join(frame.data for frame in iter_frames(file.fileno()))
    assert next(calls) == 4
    assert logged == output


class Attached(NamedTuple):
    reactor: Reactor
    client: socket.socket
    stdin: int
    stdout: int

    def print(self, packets: int) -> None:
        for _ in range(packets):
            os.write(self.stdout, PACKET)
            turn(self.reactor)


@pytest.fixture
def attached() -> Iterator[Attached]:
    """The client of `run -i`, and the container's ends of its pipes."""
    reactor = Reactor()
    relay = StdioRelay("c", reactor, UnwrittenOutput("/missing/output"), lambda: None)
    (stdin, writer), (reader, stdout) = os.pipe2(os.O_NONBLOCK), os.pipe()
    relay.connect_outputs({1: reader})
    relay.connect_input(writer, close_at_end=True)
    client, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    relay.attach(theirs, frozenset({1}), stdin=True)
    with client, theirs, reactor._epoll:
        yield Attached(reactor, client, stdin, stdout)
        relay.drain_output()
    os.close(stdin)
    os.close(stdout)


def test_the_input_of_a_client_that_reads_slowly_is_limited(attached: Attached) -> None:
    attached.print(30)
    sent = fill(attached.client, attached.reactor)
    assert sent < 100
    received = 0
    while received < sent * len(PACKET[1:]):
        received += len(os.read(attached.stdin, 4096))
        turn(attached.reactor)


@pytest.mark.parametrize("unread", [0, 1, 30])
def test_the_input_of_a_client_that_has_left_arrives_and_ends(
    attached: Attached, unread: int
) -> None:
    attached.print(unread)
    attached.client.send(b"\0last")
    attached.client.close()
    for _ in range(3):
        turn(attached.reactor)
    assert os.read(attached.stdin, 100) == b"last"
    assert os.read(attached.stdin, 100) == b""


def test_a_container_can_close_its_terminal_and_open_it_again(tmp_path: Path) -> None:
    before, reactor = set(os.listdir("/proc/self/fd")), Reactor()
    relay = StdioRelay("c", reactor, UnwrittenOutput("/missing/output"), lambda: None)
    relay.set_log_writer(LogWriter(str(tmp_path / "log"), 0, 1))
    master, slave = os.openpty()
    console = os.ttyname(slave)
    relay.connect_terminal(master)
    os.close(slave)
    turn(reactor)
    assert relay.export_state().terminal == master
    assert not reactor._epoll.poll(0)
    slave = os.open(console, os.O_WRONLY | os.O_NOCTTY)
    os.write(slave, b"later")
    os.close(slave)
    relay.drain_output()
    reactor._epoll.close()
    assert (tmp_path / "log").read_bytes().endswith(b"later")
    assert set(os.listdir("/proc/self/fd")) <= before
