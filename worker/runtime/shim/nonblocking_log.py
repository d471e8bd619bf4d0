"""Keeps a container's output in memory while its log cannot be written.

One process, the shim, writes the logs of all containers. No container waits for a full disk. Those
with the log option `mode=non-blocking` rarely wait for a slow one.

For output, a disk is full when only its reserve is left. The reserve takes the lines that say so,
and what still waits when the container ends.
"""

import contextlib
import fcntl
import functools
import os
import time
from collections import deque
from collections.abc import Callable

from worker.runtime.logfile import STDERR, LogWriter
from worker.runtime.shim.handover import BufferedLog, OutputChunk

_SLOW_S = 0.05  # a write that takes longer than this is slow; usually, it takes about 10 µs
_MAX_STALL_S = 1.0  # slow writes may take this many seconds at once
_REST = 10  # in the long run, slow writes may take 1/10 of the time
_LONGEST_REST_S = 10.0
_FULL_REST_S = 1.0
_F_SETPIPE_SZ = 1031
_WAITS = "the disk is full: further output waits, or is dropped; see `shoal system df`"
WIDEST = 16 << 20  # maximum size of a pipe's buffer in bytes


@functools.cache
def _busy_clock() -> Callable[[], float]:
    """Return a clock, in seconds, that stops while this process waits for a CPU.

    Otherwise, busy CPUs would look like a slow disk.
    """
    try:
        fd = os.open("/proc/self/schedstat", os.O_RDONLY | os.O_CLOEXEC)
    except OSError:  # the kernel does not count the time of waiting for a CPU
        return time.monotonic
    return lambda: time.monotonic() - int(os.pread(fd, 100, 0).split()[1]) / 1_000_000_000


class NonBlockingLog:
    """Writes to `log`. While writing fails or is slow, up to `size` bytes wait in memory.

    Further output is dropped, and a line in the log says how much. `later(seconds, action)` sets a
    timer. `on_written` is called after each repeated attempt to write the waiting output.
    """

    def __init__(
        self,
        log: LogWriter,
        size: int,
        later: Callable[[float, Callable[[], None]], None],
        on_written: Callable[[], None],
        clock: Callable[[], float] | None = None,
    ) -> None:
        self._log = log
        self._size = size
        self._later = later
        self._on_written = on_written
        self._clock = clock = clock or _busy_clock()
        # Output that waits to be written: stream, data, time.
        self._queue: deque[tuple[int, bytes, int]] = deque()
        self._waiting = 0  # number of bytes in the queue
        self._dropped = 0  # number of bytes that were dropped after the queue was full
        self._dropped_ns = 0  # time of the first dropped byte
        self._held_s = 0.0  # seconds of slow writes; this decreases with time
        self._held_at = clock()
        self._resting = False
        self._closed = False
        self._told = False  # whether the log ends with `_WAITS`
        self._line_open = False  # whether the last line on stderr is incomplete

    def enlarge_pipe(self, pipe: int) -> None:
        """Enlarge the buffer of the container's `pipe`.

        So the container need not wait while the shim process writes the logs of other containers.
        """
        with contextlib.suppress(OSError):  # it is a terminal, or the machine refuses this size
            fcntl.fcntl(pipe, _F_SETPIPE_SZ, min(self._size, WIDEST))

    def write(self, stream: int, data: bytes | memoryview, time_ns: int) -> None:
        full = self._queue and self._waiting + len(data) > self._size
        if self._dropped or full:
            self._dropped_ns = self._dropped_ns if self._dropped else time_ns
            self._dropped += len(data)
            return
        self._queue.append((stream, bytes(data), time_ns))
        self._waiting += len(data)
        if not self._resting:
            self._flush()

    def _flush(self) -> None:
        while self._queue or self._dropped:
            begun = self._clock()
            try:
                if not self._closed and not self._log.has_disk_space():
                    self._wait_for_room()
                    return
                self._write_next()
                self._told = False
            except OSError:
                self._rest(_FULL_REST_S)
                return
            took = self._clock() - begun
            if took > _SLOW_S and self._is_too_much(took) and not self._closed:
                self._rest(min(took * _REST, _LONGEST_REST_S))
                return

    def _wait_for_room(self) -> None:
        if not self._told:
            # Readers expect that the times of frames differ, and rise. A piece that is split also
            # takes the nanoseconds just before its own time.
            waiting_ns = self._queue[0][2] if self._queue else self._dropped_ns
            self._note(_WAITS, waiting_ns - 100)
            self._told = True
        self._rest(_FULL_REST_S)

    def _is_too_much(self, took: float) -> bool:
        now = self._clock()
        self._held_s = max(self._held_s - (now - self._held_at) / _REST, 0.0) + took
        self._held_at = now
        return self._held_s > _MAX_STALL_S

    def _write_next(self) -> None:
        if self._queue:
            stream, data, time_ns = self._queue[0]
            self._log.write(stream, data, time_ns)
            self._queue.popleft()
            self._waiting -= len(data)
            if stream == STDERR:
                self._line_open = not data.endswith(b"\n")
            return
        note = f"{self._dropped} bytes of output were dropped here: the disk was slow or full"
        self._note(note, self._dropped_ns)
        self._dropped = 0

    def _note(self, text: str, time_ns: int) -> None:
        self._log.write(STDERR, b"\n" * self._line_open + f"shoal: {text}\n".encode(), time_ns)
        self._line_open = False

    def _rest(self, seconds: float) -> None:
        if not self._closed:
            self._resting = True
            self._later(seconds, self._resume)

    def _resume(self) -> None:
        if not self._closed:
            self._resting = False
            self._flush()
            self._on_written()

    def export_state(self) -> BufferedLog:
        """Return the output that is not written yet.

        `import_state` gets it after this process's code is replaced.
        """
        queue = tuple(OutputChunk(*entry) for entry in self._queue)
        return BufferedLog(queue, self._dropped, self._dropped_ns, self._line_open)

    def import_state(self, left: BufferedLog) -> None:
        """Continue with the output that was waiting when this process's code was replaced."""
        self._queue.extend(left.queue)
        self._waiting = sum(len(entry.data) for entry in left.queue)
        self._dropped, self._dropped_ns = left.dropped, left.dropped_ns
        self._line_open = left.line_open
        if self._queue or self._dropped:
            self._rest(0.0)

    def close(self) -> None:
        """Write the waiting output, and close the log. Output that cannot be written is dropped."""
        self._closed = True
        self._flush()
        self._log.close()
