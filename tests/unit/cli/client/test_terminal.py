"""Connects a process to terminals, and to input and output that fail."""

import contextlib
import io
import os
import signal
import socket
import subprocess
import sys
import termios
import threading
from collections.abc import Iterator
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from cli.client import terminal
from cli.client.client import Client
from cli.client.errors import MalformedResponse
from cli.main import shoal
from tests.unit.cli.fake_daemon import OBJECT


@pytest.fixture
def pty() -> Iterator[int]:
    master, slave = os.openpty()
    yield slave
    os.close(master)
    os.close(slave)


@pytest.mark.parametrize("closed", [False, True])
def test_input_that_cannot_be_read_ends_only_the_input(
    monkeypatch: pytest.MonkeyPatch, capsysbinary: pytest.CaptureFixture[bytes], closed: bool
) -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs, open(os.devnull, "w") as as_nohup_does:
        monkeypatch.setattr(sys, "stdin", None if closed else as_nohup_does)
        theirs.sendall(b"dump")
        theirs.shutdown(socket.SHUT_WR)
        terminal.relay_terminal(ours, b"", stdin=True, is_tty=True)
        assert theirs.recv(1, socket.MSG_DONTWAIT) == b""
    assert capsysbinary.readouterr() == (b"dump", b"")


@pytest.mark.parametrize("buffered", [False, True])
def test_output_that_is_taken_in_parts_is_complete(
    monkeypatch: pytest.MonkeyPatch, pty: int, buffered: bool
) -> None:
    taken, turns = bytearray(), iter([False, True] * 1000)

    class Slow(io.RawIOBase):
        def writable(self) -> bool:
            return True

        def fileno(self) -> int:
            return pty

        def write(self, data: bytes) -> int | None:
            if not next(turns):
                return None
            taken.extend(data[:7])
            return len(data[:7])

    out = io.BufferedWriter(Slow(), 16) if buffered else Slow()
    with monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", SimpleNamespace(buffer=out))
        terminal.OutputPrinter(is_tty=True).feed(bytes(range(200)))
    assert taken == bytes(range(200))


def test_the_size_is_that_of_the_terminal(monkeypatch: pytest.MonkeyPatch, pty: int) -> None:
    sizes: list[tuple[int, int]] = []
    termios.tcsetwinsize(pty, (33, 111))
    monkeypatch.setenv("COLUMNS", "20")
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    with open(pty, "w", closefd=False) as file, contextlib.redirect_stdout(file):
        terminal.forward_resizes(
            SimpleNamespace(post=lambda _, h, w: sizes.append((h, w))), "/resize"
        )
    assert sizes == [(33, 111)]


def test_a_terminated_command_restores_the_terminal(pty: int) -> None:
    before = termios.tcgetattr(pty)
    script = (
        "import signal; from cli.client.terminal import raw_terminal\n"
        "with raw_terminal(True): signal.raise_signal(signal.SIGTERM)"
    )
    done = subprocess.run([sys.executable, "-c", script], stdin=pty, check=False)
    assert termios.tcgetattr(pty) == before
    assert done.returncode == 128 + signal.SIGTERM


def test_a_resize_during_a_request_is_sent_after_it(monkeypatch: pytest.MonkeyPatch) -> None:
    handlers, sent, sizes = {}, [], iter([(80, 24), (90, 24), (100, 24)])
    monkeypatch.setattr(signal, "signal", handlers.__setitem__)
    monkeypatch.setattr(terminal, "_size", lambda: next(sizes))

    def post(_: str, h: int, w: int) -> None:
        if w == 90:
            handlers[signal.SIGWINCH]()
        sent.append(w)

    terminal.forward_resizes(SimpleNamespace(post=post), "/resize")
    handlers[signal.SIGWINCH]()
    assert sent == [80, 90, 100]


def test_output_that_ends_within_a_frame_is_an_error() -> None:
    ours, theirs = socket.socketpair()
    theirs.close()
    with ours, pytest.raises(MalformedResponse):
        terminal.relay_terminal(ours, b"\1\0\0\0\0\0\0\4du", stdin=False, is_tty=False)


@pytest.mark.parametrize(
    ("told", "code"), [({"OutputBytes": 9}, 1), ({"OutputBytes": 4}, 0), ({}, 0)]
)
@pytest.mark.parametrize("kind", ["service", "container"])
def test_exec_fails_if_its_output_ends_early_between_frames(
    monkeypatch: pytest.MonkeyPatch, kind: str, told: dict[str, int], code: int
) -> None:
    ours, theirs = socket.socketpair()
    theirs.close()
    monkeypatch.setattr(
        Client, "call", lambda *_, **__: {"Id": "x", "ExitCode": 0, "Error": ""} | told
    )
    monkeypatch.setattr(Client, "hijack", lambda *_: (ours, b"\1\0\0\0\0\0\0\4dump"))
    said = CliRunner().invoke(shoal, ["-H", "unix:///none", kind, "exec", "db", "pg_dump"])
    assert (said.stdout, said.exit_code) == ("dump", code)


@pytest.mark.parametrize(
    ("before", "after", "fails"),
    [(bytes(8), b"", True), (bytes(8), bytes(8), False), (b"", b"", False)],
)
@pytest.mark.parametrize("line", ["run box", "attach db", "start -a db"])
def test_attached_output_that_ends_early_between_frames_is_a_failure(
    monkeypatch: pytest.MonkeyPatch, line: str, before: bytes, after: bytes, fails: bool
) -> None:
    ours, theirs = socket.socketpair()
    theirs.close()
    sent = before + b"\1\0\0\0\0\0\0\4dump" + after
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    monkeypatch.setattr(Client, "call", lambda *_, **__: OBJECT)
    monkeypatch.setattr(Client, "open", lambda *_, **__: None)
    monkeypatch.setattr(Client, "read_json", lambda *_: {"StatusCode": 0})
    monkeypatch.setattr(Client, "hijack", lambda *_, **__: (ours, sent))
    said = CliRunner().invoke(shoal, ["-H", "unix:///none", *line.split()], standalone_mode=False)
    assert (said.stdout, bool(said.exit_code or said.return_value)) == ("dump", fails)


@pytest.mark.timeout(30)
def test_a_signal_that_does_not_interrupt_the_wait_is_handled_without_output() -> None:
    """A signal in another thread acts like one that comes just before the wait."""
    ours, theirs = socket.socketpair()
    sender = threading.Timer(0.2, signal.raise_signal, [signal.SIGUSR1])
    before = signal.signal(signal.SIGUSR1, lambda *_: theirs.shutdown(socket.SHUT_WR))
    try:
        with ours, theirs:
            sender.start()
            assert terminal.relay_terminal(ours, b"", stdin=False, is_tty=False) is False
    finally:
        sender.join()
        signal.signal(signal.SIGUSR1, before)
