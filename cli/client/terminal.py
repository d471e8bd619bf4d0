"""Connects the user's terminal to a process in a container."""

import contextlib
import errno
import os
import select
import selectors
import shutil
import signal
import socket
import struct
import sys
import termios
import threading
import tty
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

import click

from cli.client.client import Client
from cli.client.errors import CliError, ExitCodeUnknown, MalformedResponse
from common.docker import detach_keys
from common.errors import Invalid

F = TypeVar("F", bound=Callable[..., Any])

CHUNK = 65536
# Header of a frame of output: the stream (3: an error that cut off the output), and the data's size
_FRAME = struct.Struct(">BxxxL")
_PASSED = (
    signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2,
)  # fmt: skip


@contextlib.contextmanager
def raw_terminal(wanted: bool) -> Iterator[None]:
    """If `wanted`, keep the terminal in raw mode within this context: even Ctrl-C is input."""
    if not wanted or sys.stdin is None or not sys.stdin.isatty():
        yield
        return
    before = termios.tcgetattr(sys.stdin)
    # By default, these signals would end the command at once, and leave the terminal raw.
    fatal = [number for number in _PASSED if signal.getsignal(number) == signal.SIG_DFL]
    try:
        for number in fatal:
            signal.signal(number, lambda received, _: sys.exit(128 + received))
        tty.setraw(sys.stdin, termios.TCSADRAIN)  # TCSADRAIN keeps keys that were typed earlier
        yield
    finally:
        with contextlib.suppress(termios.error):  # the terminal has hung up
            termios.tcsetattr(sys.stdin, termios.TCSADRAIN, before)
        for number in fatal:
            signal.signal(number, signal.SIG_DFL)


def _size() -> os.terminal_size:
    """Return the terminal's size. COLUMNS and LINES may be outdated, so they come last."""
    for stream in filter(None, (sys.stdout, sys.stdin)):
        with contextlib.suppress(OSError, ValueError):
            if all(size := os.get_terminal_size(stream.fileno())):
                return size
    return shutil.get_terminal_size()


def forward_resizes(client: Client, path: str) -> None:
    """Post the terminal's height and width to `path`, now and whenever they change."""
    is_sending = has_changed = False

    def tell(*_: object) -> None:
        # A signal also interrupts its own handler, which may hold a lock of the client.
        nonlocal is_sending, has_changed
        has_changed = True
        while has_changed and not is_sending:
            is_sending, has_changed = True, False
            width, height = _size()
            with contextlib.suppress(CliError):  # the process may have ended
                client.post(path, h=height, w=width)
            is_sending = False

    tell()
    signal.signal(signal.SIGWINCH, tell)


def forward_signals(send: Callable[[str], None]) -> None:
    """Forward the signals that this command receives to the process in the container.

    The process may ignore them, so the third Ctrl-C ends this command.
    """
    interrupts = iter((False, False))

    def tell(number: int, _: object) -> None:
        if number == signal.SIGINT and next(interrupts, True):
            raise KeyboardInterrupt
        send(signal.Signals(number).name)

    for number in _PASSED:
        signal.signal(number, tell)


def detach_keys_option(command: F) -> F:
    """Add the option --detach-keys, which replaces the keys Ctrl-P Ctrl-Q."""

    def check(_: click.Context, __: click.Parameter, text: str) -> str:
        try:
            detach_keys.parse_detach_keys(text)
        except Invalid as error:
            raise click.BadParameter(str(error)) from error
        return text

    return click.option(
        "--detach-keys",
        "keys",
        default="",
        callback=check,
        metavar="KEYS",
        help="Keys that leave the terminal while the container keeps running, such as ctrl-x "
        "(default: ctrl-p,ctrl-q).",
    )(command)


@contextlib.contextmanager
def _needs_reader() -> Iterator[None]:
    try:
        yield
    except BrokenPipeError as error:
        raise ExitCodeUnknown(*error.args) from error


@contextlib.contextmanager
def _signal_wakeups() -> Iterator[socket.socket]:
    """Yield a socket that each signal makes readable.

    A signal that arrives just before a wait, or in another thread, does not interrupt the wait. Its
    handler would run only with the next output.
    """
    reader, writer = socket.socketpair()
    writer.setblocking(False)
    with reader, writer, contextlib.ExitStack() as stack:
        if threading.current_thread() is threading.main_thread():  # the only one with handlers
            before = signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)
            stack.callback(signal.set_wakeup_fd, before)
        yield reader


@_needs_reader()
def relay_terminal(
    raw: socket.socket,
    started: bytes,
    *,
    stdin: bool,
    is_tty: bool,
    keys: str = "",
    output: "OutputPrinter | None" = None,
) -> bool:
    """Print the output that arrives on the connection until its end. With `stdin`, also send input.

    Returns True if the user detached by typing `keys` (default: Ctrl-P Ctrl-Q) on a terminal. In
    this case, the process continues to run. Raises MalformedResponse if the output is cut off, and
    ExitCodeUnknown if its reader has gone.
    """
    output, has_left = output or OutputPrinter(is_tty), False
    escape = detach_keys.DetachKeyScanner(detach_keys.parse_detach_keys(keys))
    output.feed(started)
    raw.setblocking(False)
    # This uses poll, because epoll refuses regular files as stdin.
    with selectors.PollSelector() as selector, _signal_wakeups() as wakeups:
        selector.register(raw, selectors.EVENT_READ)
        selector.register(wakeups, selectors.EVENT_READ)
        given = _Input(raw, selector) if stdin else None
        while True:
            for key, events in selector.select():
                if key.fileobj is wakeups:
                    wakeups.recv(CHUNK)
                    continue
                if given is not None and key.fileobj is not raw:
                    typed = given.read()
                    has_left = has_left or (is_tty and escape.feed(typed)[1])
                    continue
                if given is not None and events & selectors.EVENT_WRITE:
                    given.send()
                if events & selectors.EVENT_READ:
                    data = _received(raw)
                    if data == b"":
                        output.raise_if_truncated()
                        return has_left
                    output.feed(data or b"")


def exec_exit_code(found: dict[str, Any], received: int = 0, *, has_left: bool) -> int:
    """Return the exit code in the details of an exec whose output has ended. Raises CliError.

    `received`: the bytes of output that have arrived.
    `has_left`: the user has detached, so the command is meant to go on.
    """
    if found["ExitCode"] is None and not has_left:
        raise CliError(
            "the connection ended before the command did: its exit code is not known, and it may "
            "still run"
        )
    code, size = int(found["ExitCode"] or 0), found.get("OutputBytes", 0)
    if received < size and not has_left:
        raise CliError(
            f"the output is incomplete: the connection ended after {received:,} of {size:,} bytes; "
            f"the command itself has exited with {code}"
        )
    return code


def _received(raw: socket.socket) -> bytes | None:
    """Return the bytes that have arrived, None if there are none yet, or b"" at the end."""
    try:
        return raw.recv(CHUNK)
    except BlockingIOError:
        return None
    except ConnectionResetError:  # the process ended before it had read its input
        return b""


class _Input:
    """Sends standard input to the process.

    It reads more input only after the connection has taken the previous input. Otherwise, both
    sides could block, because some processes stop reading input until their output is read.
    """

    def __init__(self, raw: socket.socket, selector: selectors.BaseSelector) -> None:
        self._raw = raw
        self._selector = selector
        self._waiting = b""
        if sys.stdin is None:  # the command was started with a closed input
            self._end()
        else:
            self._source = sys.stdin.fileno()
            selector.register(self._source, selectors.EVENT_READ)

    def read(self) -> bytes:
        """Read input, and prepare to send it. When the input ends, close the process's input."""
        try:
            self._waiting = os.read(self._source, CHUNK)
        except BlockingIOError:
            return b""
        except OSError as error:
            if error.errno != errno.EBADF:  # by which nohup says that there is no input
                click.echo(f"WARNING: cannot read the input: {error.strerror}", err=True)
        self._selector.unregister(self._source)
        if self._waiting:
            self._selector.modify(self._raw, selectors.EVENT_READ | selectors.EVENT_WRITE)
        else:
            self._end()
        return self._waiting

    def _end(self) -> None:
        with contextlib.suppress(OSError):  # the process has ended
            self._raw.shutdown(socket.SHUT_WR)

    def send(self) -> None:
        try:
            self._waiting = self._waiting[self._raw.send(self._waiting) :]
        except BlockingIOError:
            return
        except OSError:  # the process reads no more input, but there may still be output
            self._selector.modify(self._raw, selectors.EVENT_READ)
            return
        if not self._waiting:
            self._selector.modify(self._raw, selectors.EVENT_READ)
            self._selector.register(self._source, selectors.EVENT_READ)


class OutputPrinter:
    """Prints the output of a container. Without a terminal, it first removes Docker's framing."""

    def __init__(self, is_tty: bool) -> None:
        self._is_tty = is_tty
        self._rest = b""  # the beginning of an incomplete frame
        self._marks = 0  # empty frames of stream 0; a daemon may put the output between two
        self.size = 0  # bytes of output so far, without the framing

    def feed(self, data: bytes) -> None:
        """Print the output in `data`.

        Raises CliError if the daemon sent an error instead of the remaining output.
        """
        if self._is_tty:
            self.size += len(data)
            _write(1, [data])
            return
        data = self._rest + data
        begin, pieces, last = 0, list[bytes](), 0
        while len(data) - begin >= _FRAME.size:
            stream, size = _FRAME.unpack_from(data, begin)
            end = begin + _FRAME.size + size
            if end > len(data):
                break
            self._marks += (stream, size) == (0, 0)
            if stream != last:
                _write(last, pieces)
                pieces, last = [], stream
            pieces.append(data[begin + _FRAME.size : end])
            self.size += size
            begin = end
        _write(last, pieces)
        self._rest = data[begin:]

    def raise_if_truncated(self) -> None:
        """Raise MalformedResponse if the output ended within a frame, or before its last mark."""
        if self._rest or self._marks == 1:
            raise MalformedResponse("the output was cut off")


def _write(stream: int, pieces: list[bytes]) -> None:
    if not pieces:
        return
    data = b"".join(pieces)
    if stream == 3:
        raise CliError(data.decode(errors="replace"))
    out = sys.stderr.buffer if stream == 2 else sys.stdout.buffer
    # Unbuffered output may take only a part, and another program may have made it non-blocking.
    rest = memoryview(data)
    while True:
        try:
            rest = rest[out.write(rest) or 0 :]
            if not rest:
                out.flush()
                return
        except BlockingIOError as error:
            rest = rest[error.characters_written :]
        select.select([], [out], [])
