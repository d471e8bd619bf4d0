"""Reads the files of a log while the shim renames, compresses and removes them.

A frame is a piece of output with a header (`logfile.py`). A file is recognized by its inode or,
after its compression, by the header of its first frame. When a file is renamed, its number grows.
So a search in ascending order misses no file.
"""

import contextlib
import os
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from worker.runtime import logfile

_BATCH = 1 << 18  # bytes in a batch; the event loop would take too long to handle larger ones
_MOST_FILES = 1001
_ATTEMPTS = 100


class _File:
    """An open log file, compressed or not. Raises FileNotFoundError."""

    def __init__(self, path: Path) -> None:
        self.fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        with self.closed_on_error():
            self.is_packed = logfile.is_compressed(self.fd)
            self.read = _unpacked(self.fd) if self.is_packed else logfile.file_reader(self.fd)
            # Read the first bytes now, because going back in a compressed file is slow.
            self._start = self.read(logfile.HEADER_SIZE, 0) if self.is_packed else b""
        self.offset = 0

    @contextlib.contextmanager
    def closed_on_error(self) -> Iterator[None]:
        try:
            yield
        except OSError:
            self.close()
            raise

    @property
    def start(self) -> bytes:
        """The first bytes of the file, which identify it; empty while nothing is written."""
        if not self._start:
            start = self.read(logfile.HEADER_SIZE, 0)
            self._start = start if len(start) == logfile.HEADER_SIZE else b""
        return self._start

    def next_frame(self) -> logfile.Frame | None:
        frame = logfile.next_frame(self.read, self.offset) if self.start else None
        if frame is not None:
            self.offset = frame.end
        return frame

    def was_emptied(self) -> bool:
        """Whether an administrator has truncated the file since `start` was read."""
        if self.is_packed or not any(self._start):
            return False
        now = self.read(logfile.HEADER_SIZE, 0)
        return now != self._start and (len(now) < logfile.HEADER_SIZE or any(now))  # zeros: EIO

    def rewind(self) -> None:
        self._start, self.offset = b"", 0

    def is_at(self, path: Path) -> bool:
        with contextlib.suppress(FileNotFoundError):
            own = os.fstat(self.fd)
            if own.st_nlink:
                return os.path.samestat(path.stat(), own)
            other = _File(path)
            try:
                return self.start != b"" and other.start == self.start
            finally:
                other.close()
        return False

    def close(self) -> None:
        os.close(self.fd)


def _unpacked(fd: int) -> logfile.Read:
    """Return a function that reads a compressed file. Reading is slow if it is not in order.

    If a part of the file is corrupt, the file appears to end there.
    """
    import gzip  # imported on first use, for compressed logs only
    import zlib

    file = gzip.GzipFile(fileobj=open(fd, "rb", closefd=False))  # noqa: SIM115 (see _File.close)
    damaged = False

    def read(size: int, offset: int) -> bytes:
        nonlocal damaged
        if damaged:
            return b""
        try:
            file.seek(offset)
            return file.read(size)
        except (OSError, EOFError, zlib.error):
            damaged = True
            return b""

    return read


class LogPosition(NamedTuple):
    """The position of a frame in a log.

    `start`: the first bytes of its file, which identify the file. `offset`: the place in the file.
    """

    start: bytes
    offset: int


class LogReader:
    """Reads all files of a log from the oldest to the newest.

    Its methods block: call them in a thread. `close` can be called while another thread reads.

    `size` is the approximate limit for a batch in bytes. `began` is the position of the last
    batch's first frame.

    `lost` is the number of gaps. There is a gap if a file was removed before the reader opened the
    next one, because more files may have been removed. There is one, too, if a file was emptied.
    """

    def __init__(self, path: Path, size: int = _BATCH) -> None:
        self._path = path
        self._size = size
        self.began: LogPosition | None = None
        self.lost = 0
        self._jumped = False  # whether there is a gap before the next frame
        self._file: _File | None = None
        self._read_ns = 0  # time of the last frame that was read
        self._lock = threading.Lock()
        self._closed = False

    def read_batch(self) -> list[logfile.Frame]:
        """Return the next frames. The list is empty at the end of the log, and after `close`."""
        with self._lock:
            return [] if self._closed else self._batch()

    @property
    def position(self) -> LogPosition | None:
        """The position after the last batch; None if no file is open, or the file is empty."""
        file = self._file
        return LogPosition(file.start, file.offset) if file is not None and file.start else None

    def seek(self, place: LogPosition) -> bool:
        """Go to `place`. Return False if its file does not exist any more.

        In this case, the reader goes to the beginning of the log.
        """
        with self._lock:
            for number in () if self._closed else self._numbers():
                if self._open(number):
                    assert self._file is not None
                    if self._file.start == place.start:
                        self._file.offset = place.offset
                        return True
            self._leave()
            return False

    def seek_from_end(self, size: int) -> bool:
        """Go to a frame about `size` bytes before the end of the log.

        Return False if the log is not longer. In this case, the reader goes to its beginning.
        """
        with self._lock:
            for number in () if self._closed else self._numbers():
                if not self._open(number):
                    continue
                assert self._file is not None
                length = os.fstat(self._file.fd).st_size
                if length > size and not self._file.is_packed:
                    self._file.offset = logfile.find_frame_boundary(self._file.read, length - size)
                size -= length
                if self._file.offset or (size <= 0 and self._at(number + 1).exists()):
                    return True
            self._leave()
            return False

    def close(self) -> None:
        self._closed = True
        with self._lock:
            self._leave()

    def _batch(self) -> list[logfile.Frame]:
        found: list[logfile.Frame] = []
        size = 0
        while size < self._size:
            if self._jumped and found:
                break
            self.lost += self._jumped
            self._jumped = False
            if self._file is None and not self._open_oldest():
                break
            assert self._file is not None
            file, before = self._file, self._file.offset
            more: list[logfile.Frame] = []
            while size < self._size and (frame := file.next_frame()):
                more.append(frame)
                size += logfile.HEADER_SIZE + len(frame.data)
            if file.was_emptied():  # then the frames may come from the middle of its new content
                file.rewind()
                self._jumped, size = True, self._size if found else 0
                continue
            if more:
                self.began = self.began if found else LogPosition(file.start, before)
                self._read_ns = more[-1].time_ns
                found += more
            if size < self._size and not self._open_next():
                break
        return found

    def _at(self, number: int) -> Path:
        return self._path.with_name(f"{self._path.name}.{number}") if number else self._path

    def _numbers(self) -> Iterator[int]:
        """Yield the numbers of the existing files, the newest first.

        One number may be missing while the files are being renamed.
        """
        missing = 0
        for number in range(_MOST_FILES):
            if self._at(number).exists():
                missing = 0
                yield number
            elif (missing := missing + 1) > 1:
                return

    def _open_oldest(self, after_ns: int = 0) -> bool:
        """Open the oldest file. Rotated files that began before `after_ns` are left out."""
        for _ in range(_ATTEMPTS):
            oldest = max((n for n in self._numbers() if self._is_after(n, after_ns)), default=-1)
            if oldest < 0:
                return False
            if (file := self._opened(oldest)) is None:
                continue
            # A rotation may have given the number to a newer file.
            with file.closed_on_error():
                has_moved = any(self._is_after(oldest + more, after_ns) for more in (1, 2))
            if not has_moved:
                self._change_to(file)
                return True
            file.close()
        return False

    def _is_after(self, number: int, time_ns: int) -> bool:
        """Whether the file exists, and is the newest or began after `time_ns`."""
        if not number or not time_ns:
            return self._at(number).exists()
        file = self._opened(number)
        if file is None:
            return False
        with contextlib.closing(file):
            first = file.next_frame()
            return first is not None and first.time_ns > time_ns

    def _opened(self, number: int) -> _File | None:
        try:
            return _File(self._at(number))
        except FileNotFoundError:
            return None

    def _open(self, number: int) -> bool:
        file = self._opened(number)
        if file is not None:
            self._change_to(file)
        return file is not None

    def _change_to(self, file: _File) -> None:
        self._leave()
        self._file = file

    def _open_next(self) -> bool:
        """Open the file that follows the current one, or the oldest if the current one was removed.

        Return False if nothing is left to read.
        """
        own = self._file
        assert own is not None
        for _ in range(_ATTEMPTS):
            number = self._number(own)
            if number == 0:
                return False
            removed = number < 0 and not os.fstat(own.fd).st_nlink
            # The shim may have written to the file before renaming or removing it.
            if own.was_emptied() or (own.start and logfile.next_frame(own.read, own.offset)):
                return True
            if removed:
                # If an administrator has deleted the file, older ones are still there.
                self._jumped = self._open_oldest(self._read_ns)
                return self._jumped
            if number > 0 and (following := self._following(own, number)):
                self._change_to(following)
                return True
        return False

    def _following(self, own: _File, number: int) -> _File | None:
        """Open the file after `own`. Return None if there is none, or `own` has lost `number`."""
        file = self._opened(number - 1)
        has_gap = file is None and number > 1  # a rotation is under way, or was interrupted
        if has_gap:
            file = self._opened(number - 2)
        if file is None:
            return None
        with file.closed_on_error():
            filled = has_gap and self._at(number - 1).exists()
            is_wrong = filled or not own.is_at(self._at(number))
        if is_wrong:
            file.close()
            return None
        return file

    def _number(self, own: _File) -> int:
        """Return the current number of a file, or -1 if it was removed."""
        for _ in range(2):  # the file may be compressed during the first search
            for number in self._numbers():
                if own.is_at(self._at(number)):
                    return number
        return -1

    def _leave(self) -> None:
        # Clear the reference first: a failed close may still free the file descriptor.
        file, self._file = self._file, None
        if file is not None:
            file.close()
