"""Writes and reads the log files of containers.

A log is a series of frames: time, stream, length, and the output. The shim (the process that
starts containers and outlives the daemon) writes a frame for each piece of output that it reads,
not for each line; readers of the log find the lines. A piece is split into several frames only if
it is larger than the maximum size of a log file, or to finish a line before a rotation.

The files are called NAME, NAME.1 (older), NAME.2 and so on. A frame is never split between files.
The numbered files may be compressed with gzip, under the same name.
"""

import collections
import contextlib
import errno
import os
import re
import struct
from collections.abc import Callable, Collection, Iterator
from typing import NamedTuple

from common.disk.reserve import reserve_of

STDOUT, STDERR = 1, 2
NAME = "container.log"
_HEADER = struct.Struct("<QIHBx")  # header of a frame: time, length, mark, stream
_MARK = 0x534C
HEADER_SIZE = _HEADER.size
_LARGEST = 1 << 20
_SIGNS = re.compile(rb"LS[\x01\x02]\0")  # the end of a frame's header: mark and stream
_PAGE = 1 << 12  # if the disk cannot read a file at an offset, go on at the next multiple of this
_CHUNK = 1 << 16  # after a damaged place, search for the next frame in steps of this many bytes
# The shim process reads at most 64 KiB at once. So frames that follow each other without a gap
# for more than this many bytes are no output that only looks like frames.
_SPAN = (1 << 16) + HEADER_SIZE
_LEAST = 1 << 12  # output of up to this many bytes is never split, even if `max_size` is smaller
# A rotation waits for the end of a line of up to this size. Docker splits longer ones, too.
_LINE_MAX = 1 << 14
# Search for the last frame in this many bytes at the end of a file. When the shim process starts,
# it has no time to read the whole files of all containers.
_TAIL = 1 << 18
# A writer looks at the free space after this many bytes. So a container that says little, such as a
# database that fails at its start, is still heard on a disk that has only its reserve left.
_UNCHECKED = 1 << 16
# The header of a gzip file. No frame begins like this, because its time would be in 1970.
_GZIP = bytes((0x1F, 0x8B, 8, 0, 0, 0, 0, 0))
# Function that reads a file: (size, offset) -> data, which is shorter at the end of the file.
Read = Callable[[int, int], bytes]
_Pieces = list[tuple[int, bytes | memoryview]]  # the time and the data of each frame


class Frame(NamedTuple):
    """A piece of a container's output. `end` is the offset in the file at which the frame ends."""

    time_ns: int
    stream: int
    data: bytes
    end: int

    @property
    def start_offset(self) -> int:
        return self.end - len(self.data) - HEADER_SIZE


class LogWriter:
    """Appends frames to a log, and rotates its files.

    If `max_size` is 0, there is one file without a limit. `on_rotated` is called after each
    rotation.
    """

    def __init__(
        self,
        path: str,
        max_size: int,
        max_files: int,
        on_rotated: Callable[[], None] = lambda: None,
        *,
        may_open_later: bool = False,
    ) -> None:
        self._path = path
        self._max_size = max_size
        self._max_files = max(max_files, 1)
        self._on_rotated = on_rotated
        self._fd = -1
        self._written: tuple[int, ...] = ()  # times of the frames that a failed `write` has written
        self._unchecked = 0  # bytes written since the disk was last seen to have room
        self._line_lengths = {STDOUT: 0, STDERR: 0}  # bytes since each stream's last line break
        try:
            self._open()
        except OSError:
            if not may_open_later:  # each write tries again
                raise

    def has_disk_space(self) -> bool:
        """Whether more output leaves the disk's reserve alone. Raises OSError."""
        if self._unchecked >= _UNCHECKED:
            self._size()  # closes a file that was deleted, which frees its space
            found = os.fstatvfs(self._fd)
            if found.f_bavail * found.f_frsize < reserve_of(found.f_blocks * found.f_frsize):
                return False
            self._unchecked = 0
        return True

    def _open(self) -> None:
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC
        self._fd = os.open(self._path, flags, 0o640)

    def write(self, stream: int, data: bytes | memoryview, time_ns: int) -> None:
        """Append output to the log, and rotate the files if necessary. Raises OSError.

        If the disk is full, a partly written frame is removed again. A repeated call then writes
        only the missing frames.
        """
        pieces = _split(data, time_ns, self._max_size)
        first_ns, first = pieces[0]
        was_split = first_ns - 1 in self._written
        if was_split or (self._line_lengths[stream] and self._is_too_full_for(first)):
            pieces = _split_off_first_line(pieces)
        for piece_ns, piece in pieces:
            if piece_ns not in self._written:
                self._append(stream, piece, piece_ns)
                self._written += (piece_ns,)
        self._written = ()

    def _append(self, stream: int, data: bytes | memoryview, time_ns: int) -> None:
        begun = self._line_lengths[stream]
        if self._is_too_full_for(data) and not _belongs_to_line(begun, data):
            self._rotate()
        header = _HEADER.pack(time_ns, len(data), _MARK, stream)
        written = os.writev(self._fd, (header, data))
        if written != len(header) + len(data):
            os.ftruncate(self._fd, max(os.fstat(self._fd).st_size - written, 0))
            raise OSError(errno.ENOSPC, "the disk is full")
        self._unchecked += written
        self._line_lengths[stream] = _line_length(begun, data)

    def _is_too_full_for(self, data: bytes | memoryview) -> bool:
        size = self._size()
        return bool(self._max_size and size and size + len(data) > self._max_size)

    def _size(self) -> int:
        """Return the size of the newest file, and create the file if there is none.

        An administrator may have emptied or deleted it, or the disk was full at the last rotation.
        """
        if self._fd >= 0 and (status := os.fstat(self._fd)).st_nlink:
            return status.st_size
        self.close()
        self._open()
        return os.fstat(self._fd).st_size

    def _rotate(self) -> None:
        self.close()
        # Stop at the first free number. So the gap that an interrupted rotation has left is closed.
        free = 1
        while free < self._max_files - 1 and os.path.lexists(f"{self._path}.{free}"):
            free += 1
        with contextlib.suppress(FileNotFoundError):
            if self._max_files == 1:
                os.unlink(self._path)
            else:
                for number in range(free, 1, -1):
                    os.rename(f"{self._path}.{number - 1}", f"{self._path}.{number}")
                os.rename(self._path, f"{self._path}.1")
        self._open()
        self._on_rotated()

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1  # another file may soon get this descriptor's number


def _line_length(begun: int, data: bytes | memoryview) -> int:
    """Return the length of the unfinished line after `data`; `begun` is its length before."""
    if data[-1:] == b"\n":  # the usual case needs no copy
        return 0
    _, line_break, rest = bytes(data).rpartition(b"\n")
    return len(rest) if line_break else begun + len(rest)


def _belongs_to_line(begun: int, data: bytes | memoryview) -> bool:
    """Whether all of `data` continues a line that has `begun` bytes, and is not too long."""
    return begun > 0 and begun + len(data) <= _LINE_MAX and b"\n" not in bytes(data[:-1])


def _split_off_first_line(pieces: _Pieces) -> _Pieces:
    """Give the first line a frame of its own, with an earlier time than the others."""
    (first_ns, first), *others = pieces
    line, line_break, rest = bytes(first).partition(b"\n")
    if not rest:
        return pieces
    return [(first_ns - 1, line + line_break), (first_ns, rest), *others]


def _split(data: bytes | memoryview, time_ns: int, max_size: int) -> _Pieces:
    """Return the times and data of frames that fit into a file. If possible, split at line ends.

    Readers recognize a file by the header of its first frame. So each frame gets a different time;
    the last one gets `time_ns`.
    """
    most = max(max_size, _LEAST)
    if not max_size or len(data) <= most:
        return [(time_ns, data)]
    rest, pieces = bytes(data), []
    while rest:
        end = len(rest) if len(rest) <= most else rest.rfind(b"\n", 0, most) + 1 or most
        pieces.append(rest[:end])
        rest = rest[end:]
    return list(enumerate(pieces, time_ns - len(pieces) + 1))


def recover_partial_write(path: str, data: bytes, time_ns: int, max_size: int) -> _Pieces:
    """Repair a log whose writer was killed while it wrote `data`. Raises OSError.

    Return the times and data of the frames that the log still lacks.
    """
    pieces = _split(data, time_ns, max_size)
    possible = _split_off_first_line(pieces)
    times = [piece_ns for piece_ns, _ in possible]
    # The newest file has no frame if the writer was killed during a rotation.
    last = repair_last_frame(path, times) or _last_time(f"{path}.1")
    return possible[times.index(last) + 1 :] if last in times else pieces


def _last_time(path: str) -> int:
    with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
        if not is_compressed(file.fileno()) and (last := _last_frame(file.fileno())):
            return last.time_ns
    return 0


def is_compressed(fd: int) -> bool:
    """Whether the log file `fd` is compressed."""
    return os.pread(fd, len(_GZIP), 0) == _GZIP


def file_reader(fd: int) -> Read:
    """Return a function that reads an uncompressed file.

    If the disk cannot read a part of the file, the data has zeros there.
    """

    def read(size: int, offset: int) -> bytes:
        try:
            data = os.pread(fd, size, offset)
        except OSError:
            data = b""
        if len(data) == size:  # the usual case
            return data
        data = piece = _piece(fd, size, offset)
        while piece and len(data) < size:
            piece = _piece(fd, size - len(data), offset + len(data))
            data += piece
        return data

    return read


def _piece(fd: int, size: int, offset: int) -> bytes:
    """Return data up to the next place that the disk cannot read.

    If `offset` is such a place, return zeros for it.
    """
    try:
        return os.pread(fd, size, offset)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        rest = max(os.fstat(fd).st_size - offset, 0)
        return bytes(min(size, _PAGE - offset % _PAGE, rest))


def read_frame(read: Read, offset: int) -> Frame | None:
    """Return the frame at `offset`, or None if no complete frame begins there."""
    header = read(HEADER_SIZE, offset)
    if len(header) < HEADER_SIZE:
        return None
    time_ns, length, mark, stream = _HEADER.unpack(header)
    if mark != _MARK or length > _LARGEST:
        return None
    data = read(length, offset + HEADER_SIZE)
    if len(data) < length:
        return None
    return Frame(time_ns, stream, data, offset + HEADER_SIZE + length)


def next_frame(read: Read, offset: int) -> Frame | None:
    """Return the first complete frame from `offset` on. Damaged bytes before it are skipped."""
    frame = read_frame(read, offset)
    if frame is not None or len(header := read(HEADER_SIZE, offset)) < HEADER_SIZE:
        return frame
    time_ns, length, mark, _ = _HEADER.unpack(header)
    # The frame may be incomplete, and its output may be a copy of a log. Such frames are older.
    earliest = time_ns if mark == _MARK and length <= _LARGEST else 0
    later = next((one for one in _search(read, offset) if one.time_ns >= earliest), None)
    # The writer may have completed the frame meanwhile. It does so before it begins a later one.
    return later and (read_frame(read, offset) or later)


def _search(read: Read, offset: int) -> Iterator[Frame]:
    """Yield all that looks like a complete frame, and begins after `offset`."""
    while len(data := read(_CHUNK, offset)) > HEADER_SIZE:
        for sign in _SIGNS.finditer(data, HEADER_SIZE - 3):
            if frame := read_frame(read, offset + sign.end() - HEADER_SIZE):
                yield frame
        offset += len(data) - HEADER_SIZE


def iter_frames(fd: int, offset: int = 0) -> Iterator[Frame]:
    """Yield all complete frames of an uncompressed file, from `offset` on."""
    read = file_reader(fd)
    while (frame := next_frame(read, offset)) is not None:
        yield frame
        offset = frame.end


def repair_last_frame(path: str, again: Collection[int] = ()) -> int:
    """Repair the last frame if it is incomplete, as after a power cut, so that others can follow.

    Return the time of the last frame, or 0 if there is none. If the incomplete frame has a time in
    `again`, it is removed, because the caller will write it again.
    """
    try:
        fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    except FileNotFoundError:
        return 0
    try:
        last = _last_frame(fd)
        end, time_ns = (last.end, last.time_ns) if last is not None else (0, 0)
        torn = b""
        # If the disk cannot read the end of the file, leave it as it is.
        with contextlib.suppress(OSError):
            torn = os.pread(fd, HEADER_SIZE + _LARGEST, end)
        # If more data follows than one frame can have, this is not an incomplete frame.
        if not torn or end + len(torn) != os.fstat(fd).st_size:
            return time_ns
        data = torn[HEADER_SIZE:].rstrip(b"\0")  # zeros at the end were never written
        own_time, mark, stream = _head(torn)
        if mark != _MARK:
            own_time = time_ns
        if not data or own_time in again:
            os.ftruncate(fd, end)
            return time_ns
        stream = stream if stream in (STDOUT, STDERR) else STDOUT
        os.pwrite(fd, _HEADER.pack(own_time, len(data), _MARK, stream), end)
        os.ftruncate(fd, end + HEADER_SIZE + len(data))
        return own_time
    finally:
        os.close(fd)


def find_frame_boundary(read: Read, offset: int) -> int:
    """Return where a frame soon after `offset` begins; 0 if no two frames follow there.

    Output can look like frames, but the header of the next real frame interrupts them.
    """
    while first := next_frame(read, offset):
        last = first
        while (following := next_frame(read, last.end)) and following.start_offset == last.end:
            last = following
            if last.start_offset - first.start_offset > _SPAN:
                return first.start_offset
        if following is None:
            return 0 if last is first else first.start_offset
        offset = last.start_offset + 1
    return 0


def _last_frame(fd: int) -> Frame | None:
    """Return the last complete frame of an uncompressed file, or None if there is none."""
    span = _TAIL
    while (begin := os.fstat(fd).st_size - span) > 0:
        if start := find_frame_boundary(file_reader(fd), begin):
            return collections.deque(iter_frames(fd, start), maxlen=1)[0]
        span *= 16  # the end of the file is damaged
    last = collections.deque(iter_frames(fd), maxlen=1)
    return last[0] if last else None


def _head(torn: bytes) -> tuple[int, int, int]:
    """Return the time, the mark and the stream from the header of an incomplete frame.

    The mark should be `_MARK`. Parts that are missing are 0.
    """
    time_ns, _, mark, stream = _HEADER.unpack(torn[:HEADER_SIZE].ljust(HEADER_SIZE, b"\0"))
    return time_ns, mark, stream
