"""Saves output that was read from a container's pipe, but is not in the container's log yet.

The shim (the process that starts containers and outlives the daemon) reads output into a
memory-mapped file in the run directory. If the shim is killed, the next shim finds the output in
this file, and writes it to the log. If the run directory is not in a tmpfs, there is no such file,
because a full disk could then kill the shim while it writes to the mapped memory.
"""

import contextlib
import fcntl
import mmap
import os
import struct
import termios
from typing import NamedTuple

from worker.runtime import syscalls as sc

LARGEST = 1 << 16
# Header of the buffer: time, stream, container, and the data's size, which is written last.
_HEAD = struct.Struct("<QB255pI")
_SIZE = struct.Struct("<I")
_START = 512  # offset of the data in the file
_SPACE = _START + LARGEST
_UNREAD = b"\xff" * 16  # marks a buffer without data; no output in UTF-8 begins like this


class PendingOutput(NamedTuple):
    container: str
    stream: int
    time_ns: int
    data: bytes


def _shared(path: str) -> mmap.mmap | None:
    """Map the file at `path` into memory, and return the map.

    Return None if its directory is not in a tmpfs, or if the file cannot be created.
    """
    with contextlib.suppress(OSError):
        if sc.is_on_tmpfs(os.path.dirname(path)):
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                os.posix_fallocate(fd, 0, _SPACE)
                return mmap.mmap(fd, _SPACE)
            finally:
                os.close(fd)
    return None


class UnwrittenOutput:
    """The buffer into which the shim process reads output. If possible, it is a file at `path`.

    `left` is the output in this file that a killed shim process has read, but not logged.
    """

    def __init__(self, path: str) -> None:
        self._memory = _shared(path) or mmap.mmap(-1, _SPACE)
        self._data = memoryview(self._memory)[_START:]
        self.left = self._find()

    def _find(self) -> PendingOutput | None:
        time_ns, stream, container, size = _HEAD.unpack_from(self._memory)
        data = bytes(self._data[:size])
        if not data or data.startswith(_UNREAD[:size]):
            return None
        return PendingOutput(container.decode(errors="replace"), stream, time_ns, data)

    def read_from_pipe(
        self, pipe: int, container: bytes, stream: int, time_ns: int
    ) -> memoryview | bytes:
        """Read output from `pipe`, and return it. Call `mark_logged` when the output is in the log.

        The returned data is valid until the next call. If the pipe is empty or closed, this behaves
        like os.read.
        """
        waiting = fcntl.ioctl(pipe, termios.FIONREAD, b"\0\0\0\0")
        size = min(_SIZE.unpack(waiting)[0], LARGEST)
        if not size:
            return os.read(pipe, LARGEST)
        self._data[: len(_UNREAD)] = _UNREAD
        _HEAD.pack_into(self._memory, 0, time_ns, stream, container, size)
        found = os.readv(pipe, [self._data[:size]])
        if found != size:  # another process has read from the pipe
            self._resize(found)
        return self._data[:found]

    def mark_logged(self) -> None:
        """Mark the buffer as empty.

        Call this when the data was written to the log, or cannot be written.
        """
        self._resize(0)

    def _resize(self, size: int) -> None:
        _SIZE.pack_into(self._memory, _HEAD.size - _SIZE.size, size)
