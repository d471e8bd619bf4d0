"""Connects a container's stdio with its log and with attached clients.

The output pipes are FIFOs, which the container's processes also have open for reading. So if the
shim (the process that starts containers and outlives the daemon) is killed, writing processes
wait, and are not killed by SIGPIPE. The next shim continues to read.

An attached client gets packets: one byte for the stream, then the data. If more than `_HIGH` bytes
wait for a slow client, the container has to wait, as with a slow reader of a pipe.
"""

import contextlib
import errno
import fcntl
import os
import socket
import struct
import termios
import time
from collections import deque
from collections.abc import Callable

from worker.runtime.logfile import STDERR, STDOUT, LogWriter
from worker.runtime.reactor import READ, WRITE, Reactor
from worker.runtime.shim.handover import AttachedClientState, StdioState
from worker.runtime.shim.nonblocking_log import WIDEST, NonBlockingLog
from worker.runtime.shim.unwritten_output import UnwrittenOutput

_READ_SIZE = 1 << 16
_HIGH = 1 << 20
_SPARE = 1 << 18  # bytes of a container's output that wait while the disk refuses them
# After the container's end, read at most this many bytes from each output. A pipe can hold as many,
# and another process may still write to it.
_LAST_DRAIN = WIDEST
_TIOCGPTPEER = 0x5441
FIFOS = {STDOUT: "stdout.fifo", STDERR: "stderr.fifo"}


def make_fifos(directory: str) -> dict[int, int]:
    """Create FIFOs in `directory` for a container's output, and return their descriptors by stream.

    The FIFOs are open for reading and writing.
    """
    for name in FIFOS.values():
        path = f"{directory}/{name}"
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)
        os.mkfifo(path, 0o600)
    return _open_all(directory, os.O_RDWR)


def open_fifos(directory: str) -> dict[int, int]:
    """Open the FIFOs for reading, and return the descriptors by stream.

    Missing FIFOs are left out.
    """
    return _open_all(directory, os.O_RDONLY | os.O_NONBLOCK)


def _open_all(directory: str, flags: int) -> dict[int, int]:
    ends: dict[int, int] = {}
    try:
        for stream, name in FIFOS.items():
            with contextlib.suppress(FileNotFoundError):
                ends[stream] = os.open(f"{directory}/{name}", flags | os.O_CLOEXEC)
    except OSError:
        for fd in ends.values():
            os.close(fd)
        raise
    return ends


class AttachedClient:
    """An attached client. `streams` are the output streams that it gets."""

    def __init__(self, connection: socket.socket, streams: frozenset[int], stdin: bool) -> None:
        self.connection = connection
        self.streams = streams
        self.stdin = stdin
        self.queue: deque[bytes] = deque()
        self.waiting = 0
        self.closing = False

    def export_state(self) -> AttachedClientState:
        fd, streams = self.connection.fileno(), tuple(self.streams)
        return AttachedClientState(fd, streams, self.stdin, self.closing, tuple(self.queue))


class StdioRelay:
    """Passes data between the stdio of container `identity`, its log and its clients."""

    def __init__(
        self,
        identity: str,
        reactor: Reactor,
        unlogged: UnwrittenOutput,
        on_output: Callable[[], None],
    ) -> None:
        self._identity = identity.encode()
        self._reactor = reactor
        self._unlogged = unlogged
        self._on_output = on_output
        # The container's output pipes or terminal: descriptor -> stream.
        self._outputs: dict[int, int] = {}
        self._viewers: dict[int, AttachedClient] = {}  # attached clients, by descriptor
        self._log: NonBlockingLog | None = None
        self._is_wide = False  # whether the output pipes get larger buffers
        self._input = -1
        self._input_queue = b""
        self._close_input_at_end = False
        self._terminal = -1
        self._slave = -1  # the container's end of the terminal; see `_keep_terminal`
        self._held = False
        self._early = False  # clients have attached before the start; their input is not read yet
        self._ending = False  # whether to close stdin after the waiting input is written

    def set_log_writer(self, log: LogWriter | None, buffer: int = 0) -> None:
        """Write output to `log`.

        While the disk is full, some output waits in memory, and more is dropped. If `buffer` is
        set, this many bytes can wait, also while the disk is slow.
        """
        self._log, self._is_wide = None, bool(buffer)
        if log is not None:
            clock = None if buffer else lambda: 0.0  # by this clock, no write is slow
            later = self._reactor.call_later
            self._log = NonBlockingLog(log, buffer or _SPARE, later, self._on_output, clock)

    def connect_outputs(self, outputs: dict[int, int]) -> None:
        """Start reading `outputs` (stream -> descriptor)."""
        for stream, fd in outputs.items():
            os.set_blocking(fd, False)
            if self._log is not None and self._is_wide:
                self._log.enlarge_pipe(fd)
            self._outputs[fd] = stream
            self._reactor.watch(fd, 0 if self._held else READ, self._reader(fd))

    def _reader(self, fd: int) -> Callable[[int], None]:
        def read(_: int) -> None:
            self._read(fd)

        return read

    def connect_input(self, fd: int, close_at_end: bool) -> None:
        """Write the clients' input to `fd`, the writing end of the container's stdin.

        With `close_at_end`, close `fd` when a client that can send input ends it or disconnects.
        """
        os.set_blocking(fd, False)
        self._input, self._close_input_at_end = fd, close_at_end
        self._reactor.watch(fd, 0, self._input_event)
        self._take_input()

    def connect_terminal(self, master: int) -> None:
        self._terminal = master
        self.connect_outputs({STDOUT: master})
        self._input = master
        self._take_input()

    def pause_input(self) -> None:
        """Do not read the clients' input until the container has a stdin."""
        self._early = True

    def _take_input(self) -> None:
        self._early = False
        self._viewers_interest()

    def resize(self, rows: int, columns: int) -> None:
        if self._terminal >= 0:
            size = struct.pack("HHHH", rows & 0xFFFF, columns & 0xFFFF, 0, 0)
            fcntl.ioctl(self._terminal, termios.TIOCSWINSZ, size)

    def attach(self, connection: socket.socket, streams: frozenset[int], stdin: bool) -> None:
        viewer = AttachedClient(connection, streams, stdin)
        fd = connection.fileno()
        self._viewers[fd] = viewer
        interest = self._viewer_interest(viewer)
        self._reactor.watch(fd, interest, lambda events: self._viewer_event(viewer, events))

    @property
    def client_count(self) -> int:
        return len(self._viewers)

    # --- output of the container

    def _read(self, fd: int) -> int:
        stream, now = self._outputs[fd], time.time_ns()
        data: bytes | memoryview
        try:
            if self._log is None or fd == self._terminal:
                data = os.read(fd, _READ_SIZE)
            else:
                data = self._unlogged.read_from_pipe(fd, self._identity, stream, now)
        except BlockingIOError:
            return 0
        except OSError as error:
            if error.errno != errno.EIO:  # EIO means that no process has the terminal open any more
                raise
            if self._slave < 0 and self._keep_terminal():
                return 0
            data = b""
        if not data:
            self._close_output(fd)
            return 0
        self._take(stream, data, now)
        return len(data)

    def _keep_terminal(self) -> bool:
        """Open the container's end of the terminal, and return whether that has worked.

        Then the master reports no hangup any more. Closing the master instead would send SIGHUP to
        the container, which could not open /dev/console again.
        """
        with contextlib.suppress(OSError):
            flags = os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC
            self._slave = fcntl.ioctl(self._terminal, _TIOCGPTPEER, flags)
        return self._slave >= 0

    def _take(self, stream: int, data: bytes | memoryview, time_ns: int) -> None:
        if self._log is not None:
            self._log.write(stream, data, time_ns)
            self._unlogged.mark_logged()
        self._on_output()
        for viewer in list(self._viewers.values()):
            if stream in viewer.streams and not viewer.closing:
                viewer.queue.append(bytes((stream,)) + data)
                viewer.waiting += len(data)
                self._flush(viewer)
        self._hold()

    def _hold(self) -> None:
        held = any(viewer.waiting > _HIGH for viewer in self._viewers.values())
        if held != self._held:
            self._held = held
            for fd in self._outputs:
                self._reactor.modify(fd, 0 if held else READ)

    def _close_output(self, fd: int) -> None:
        self._reactor.unwatch(fd)
        del self._outputs[fd]
        if fd == self._terminal:
            if self._slave >= 0:
                os.close(self._slave)
            self._terminal = self._input = self._slave = -1
        os.close(fd)

    # --- attached clients

    def _viewer_event(self, viewer: AttachedClient, events: int) -> None:
        if events & WRITE:
            self._flush(viewer)
            self._hold()
        if events & ~WRITE and viewer.connection.fileno() in self._viewers:
            self._receive(viewer)

    def _flush(self, viewer: AttachedClient) -> None:
        try:
            while viewer.queue:
                viewer.connection.send(viewer.queue[0])
                viewer.waiting -= len(viewer.queue.popleft()) - 1
        except BlockingIOError:
            pass
        except ConnectionError:  # `_receive` detaches the client after the rest of its input
            viewer.queue.clear()
            viewer.waiting = 0
        except OSError:
            self._detach(viewer)
            return
        if viewer.closing and not viewer.queue:
            self._detach(viewer)
        else:
            self._reactor.modify(viewer.connection.fileno(), self._viewer_interest(viewer))

    def _viewer_interest(self, viewer: AttachedClient) -> int:
        waits = viewer.stdin and not viewer.closing and (self._early or self._input_queue)
        return (0 if waits else READ) | (WRITE if viewer.queue else 0)

    def _receive(self, viewer: AttachedClient) -> None:
        try:
            data = viewer.connection.recv(_READ_SIZE)
        except (BlockingIOError, ConnectionResetError):
            # A reset means that the client has left unread output. The kernel reports that once,
            # and only then returns the last input.
            return
        except OSError:
            data = b""
        if data and data[:1] == b"\0":  # a packet with input
            if viewer.stdin and self._input >= 0:
                self._input_queue += data[1:]
                self._write_input()
        elif data == b"\x01":  # a packet that marks the end of the input
            if viewer.stdin and self._close_input_at_end:
                self._end_input()
        elif not data:
            self._detach(viewer)
            self._hold()
            if viewer.stdin and self._close_input_at_end:
                self._end_input()

    def _detach(self, viewer: AttachedClient) -> None:
        fd = viewer.connection.fileno()
        if self._viewers.pop(fd, None) is not None:
            self._reactor.unwatch(fd)
            viewer.connection.close()

    # --- input for the container

    def _input_event(self, events: int) -> None:
        if events & ~WRITE:  # no process reads stdin any more
            self._input_queue = b""
            self._close_input()
        self._write_input()

    def _write_input(self) -> None:
        if self._input < 0:
            self._input_queue = b""
            self._viewers_interest()
            return
        try:
            while self._input_queue:
                written = os.write(self._input, self._input_queue[:_READ_SIZE])
                self._input_queue = self._input_queue[written:]
        except BlockingIOError:
            self._input_interest(WRITE)
            self._viewers_interest()
            return
        except OSError:  # no process reads stdin any more
            self._input_queue = b""
            self._close_input()
        self._input_interest(0)
        if self._input_queue == b"" and self._ending:
            self._close_input()
        self._viewers_interest()

    def _end_input(self) -> None:
        self._ending = True
        if not self._input_queue:
            self._close_input()

    def _input_interest(self, events: int) -> None:
        if self._input >= 0 and self._input != self._terminal:
            self._reactor.modify(self._input, events)
        elif self._input >= 0 and events:
            self._reactor.call_later(0.01, self._write_input)

    def _viewers_interest(self) -> None:
        for fd, viewer in self._viewers.items():
            self._reactor.modify(fd, self._viewer_interest(viewer))

    def _close_input(self) -> None:
        if self._input >= 0 and self._input != self._terminal:
            self._reactor.unwatch(self._input)
            os.close(self._input)
        self._input = -1

    # --- renewal of the shim

    def export_state(self) -> StdioState:
        """Return the state, for `import_state` after this process's code is replaced."""
        return StdioState(
            outputs=tuple((stream, fd) for fd, stream in self._outputs.items()),
            terminal=self._terminal,
            input=self._input,
            input_queue=self._input_queue,
            close_input_at_end=self._close_input_at_end,
            input_ending=self._ending,
            viewers=tuple(viewer.export_state() for viewer in self._viewers.values()),
            waiting_log=self._log.export_state() if self._log is not None else None,
        )

    def import_state(self, state: StdioState) -> None:
        """Continue with the state from before this process's code was replaced.

        Call this after `set_log_writer`.
        """
        if self._log is not None and state.waiting_log is not None:
            self._log.import_state(state.waiting_log)
        self._terminal = state.terminal
        for stream, fd in state.outputs:
            self.connect_outputs({stream: fd})
        for left in state.viewers:
            self._take_viewer(left)
        self._hold()
        self._input_queue, self._ending = state.input_queue, state.input_ending
        if state.input >= 0 and state.input != state.terminal:
            self.connect_input(state.input, state.close_input_at_end)
        else:
            self._input = state.input
        if self._input_queue:
            self._write_input()

    def _take_viewer(self, state: AttachedClientState) -> None:
        connection = socket.socket(fileno=state.connection)
        connection.setblocking(False)
        self.attach(connection, frozenset(state.streams), state.stdin)
        viewer = self._viewers[state.connection]
        viewer.queue.extend(state.queue)
        viewer.waiting = sum(len(packet) - 1 for packet in state.queue)
        viewer.closing = state.closing
        if viewer.queue or viewer.closing:
            self._flush(viewer)

    # --- the end of the container

    def drain_output(self) -> None:
        """Read the rest of the output after the container's end.

        Then close the container's stdio, its log and the connections to its clients.
        """
        for fd in list(self._outputs):
            taken = 0
            while fd in self._outputs and taken < _LAST_DRAIN:
                count = self._read(fd)
                if not count:
                    break
                taken += count
            if fd in self._outputs:
                self._close_output(fd)
        self._close_input()
        if self._log is not None:
            self._log.close()
            self._log = None
        for viewer in list(self._viewers.values()):
            viewer.closing = True
            self._flush(viewer)
