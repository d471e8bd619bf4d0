"""Shortens the log of an ended container to its newest part. The functions block."""

import os
from pathlib import Path

from common.disk import atomic_files
from common.disk.usage_breakdown import format_size, log_size
from worker.runtime import logfile


def keep_tail(directory: Path, size: int, time_ns: int) -> None:
    """Keep at most `size` bytes of the log in `directory`, and say so in it. Raises OSError."""
    before = log_size(directory)
    newest = directory / logfile.NAME
    rotated = [path for path in directory.glob(f"{logfile.NAME}.*") if path.suffix[1:].isdigit()]
    left = size
    for path in (newest, *sorted(rotated, key=lambda path: int(path.suffix[1:]))):
        length = path.stat().st_size
        if length > left:
            _cut(path, left)
        left = max(left - length, 0)
    if lost := before - log_size(directory):
        note = (
            f"\nshoal: the oldest {format_size(lost)} of this log filled the disk, and are gone\n"
        )
        writer = logfile.LogWriter(str(newest), max_size=0, max_files=1)
        try:
            writer.write(logfile.STDERR, note.encode(), time_ns)
        finally:
            writer.close()


def _cut(path: Path, size: int) -> None:
    with path.open("r+b") as file:
        fd = file.fileno()
        tail = b""
        if size and not logfile.is_compressed(fd):
            offset = os.fstat(fd).st_size - size
            if start := logfile.find_frame_boundary(logfile.file_reader(fd), offset):
                tail = os.pread(fd, size, start)
        try:
            if tail:
                atomic_files.replace(path, tail, mode=0o640)
        finally:
            file.truncate(0)  # a reader that has the old file open would keep its space
