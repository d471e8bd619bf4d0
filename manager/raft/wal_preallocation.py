"""Prepares files filled with zeros, so that the log can switch to its next segment without delay.

Spare files have temporary names, so the next start removes them. Old segments can become spare
files. This needs no new space on the disk, and is faster than a new file.
"""

import logging
import os
import threading
from collections import deque
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from common.disk import atomic_files
from manager.raft import file_io

SPARES_MAX = 2
_PIECE = bytes(256 << 10)

log = logging.getLogger(__name__)


class SegmentPreallocator:
    """The spare files of one log.

    The log's thread calls `prepare_spare`, `take_spare` and `recycle`. Another thread fills the
    files.
    """

    def __init__(self, directory: Path, size: int) -> None:
        self._directory = directory
        self._size = size
        self._thread = ThreadPoolExecutor(1, "raft-spare")
        self._closed = threading.Event()
        # Number of spare files that are ready or being filled. Only the log's thread changes it.
        self._count = 0
        self._number = 0
        self._ready: deque[Path] = deque()
        self._failed: deque[Path] = deque()  # files that could not be filled

    def prepare_spare(self) -> None:
        """Start to fill a spare file, unless one is ready or being filled."""
        self._forget_failed()
        if self._count == 0:
            self._fill(self._next_path())

    def take_spare(self) -> Path | None:
        """Return a spare file that is filled and synced, or None if none is ready.

        The caller has to rename the file.
        """
        try:
            path = self._ready.popleft()
        except IndexError:
            return None
        self._count -= 1
        return path

    def recycle(self, paths: Iterable[Path]) -> None:
        """Turn old segments into spare files until there are SPARES_MAX, and delete the others.

        The segments are renamed first. Their content is changed only after the new names are on
        disk. Otherwise, a segment could have its old name and no content after a power failure.
        """
        self._forget_failed()
        kept: list[Path] = []
        gone = 0
        for path in paths:
            gone += 1
            if self._count + len(kept) < SPARES_MAX and path.stat().st_size == self._size:
                kept.append(path.rename(self._next_path()))
            else:
                path.unlink()
        if gone:
            atomic_files.sync_directory(self._directory)
        for path in kept:
            self._fill(path)

    def close(self) -> None:
        self._closed.set()
        self._thread.shutdown(cancel_futures=True)

    def _next_path(self) -> Path:
        self._number += 1
        return self._directory / f"spare-{self._number}.tmp"

    def _fill(self, path: Path) -> None:
        self._count += 1
        self._thread.submit(self._fill_now, path)

    def _fill_now(self, path: Path) -> None:
        try:
            if self._write_zeros(path):
                self._ready.append(path)
        except OSError as error:
            # The log continues without a spare file, and creates the next segment itself.
            log.warning(
                "cannot prepare the next segment of the Raft log; free some space on its disk",
                extra={"path": str(path), "error": error.strerror or str(error)},
            )
            path.unlink(missing_ok=True)
            self._failed.append(path)

    def _write_zeros(self, path: Path) -> bool:
        """Fill the file with zeros. Return False if `close` was called before the end."""
        handle = os.open(path, os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
        try:
            for offset in range(0, self._size, len(_PIECE)):
                if self._closed.is_set():
                    return False
                file_io.write_at(handle, _PIECE[: self._size - offset], offset)
            os.fsync(handle)
        finally:
            os.close(handle)
        return True

    def _forget_failed(self) -> None:
        while self._failed:
            self._failed.popleft()
            self._count -= 1
