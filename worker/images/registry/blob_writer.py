"""Writes a blob to a file while it is downloaded, and continues after an interruption."""

import asyncio
import contextlib
import hashlib
from pathlib import Path
from typing import IO, Any

import aiohttp

from common.asyncio_tasks import run_in_thread_shielded
from common.errors import Invalid
from worker.images.store.content_store import translate_disk_full
from worker.images.store.manifest import Descriptor
from worker.images.store.singleflight import Report

_WRITE = 1024 * 1024  # number of bytes that are written to the file at once
_REPORT_EVERY = 512 * 1024


class BlobWriter:
    """A partly downloaded blob on disk, with its size and digest.

    Call its methods in a thread: they block.
    """

    def __init__(self, path: Path, descriptor: Descriptor) -> None:
        self._path = path
        self._hash = hashlib.sha256()
        self.descriptor = descriptor
        self.size = 0
        self._file: IO[bytes] = path.open("a+b")
        try:
            self._file.seek(0)
            while chunk := self._file.read(_WRITE):
                self._hash.update(chunk)
                self.size += len(chunk)
        except OSError:  # the disk cannot read the earlier part of the download, so begin again
            self._file.close()
            path.unlink()
            self._file = path.open("a+b")
            self.truncate()
        if self.size > descriptor.size:
            self.truncate()

    @property
    def is_complete(self) -> bool:
        return self.size == self.descriptor.size

    @property
    def digest(self) -> str:
        return f"sha256:{self._hash.hexdigest()}"

    def write(self, data: bytes) -> None:
        """Append data to the blob's file. Raises DiskFull."""
        with translate_disk_full(self._path.parent):
            self._file.write(data)
            self._file.flush()
        self._hash.update(data)
        self.size += len(data)

    def truncate(self) -> None:
        self._file.truncate(0)
        self._hash = hashlib.sha256()
        self.size = 0

    def close(self) -> None:
        # After a failed `write`, this tries to write the same data again, and fails again.
        with contextlib.suppress(OSError):
            self._file.close()


async def open_partial_blob(path: Path, descriptor: Descriptor) -> BlobWriter:
    """Open a partly downloaded blob. If the caller is cancelled, the file does not stay open."""
    opened: list[BlobWriter] = []
    try:
        with translate_disk_full(path.parent):
            await run_in_thread_shielded(lambda: opened.append(BlobWriter(path, descriptor)))
    except asyncio.CancelledError:
        for growing in opened:
            growing.close()
        raise
    return opened[0]


async def receive_blob(
    response: aiohttp.ClientResponse, growing: BlobWriter, sender: str, report: Report
) -> None:
    """Write the rest of a blob from `response` to the blob's file.

    Raises DiskFull, Invalid if there is more data than announced, and ConnectionError or a similar
    error if the connection breaks. `sender` is the sender's name for error texts.
    """
    descriptor = growing.descriptor
    if growing.size and not _continues(response, growing.size):
        await run_in_thread_shielded(growing.truncate)
    pending, told = bytearray(), growing.size
    try:
        async for chunk in response.content.iter_any():
            pending += chunk
            size = growing.size + len(pending)
            if size > descriptor.size:
                raise Invalid(
                    f"{sender} sends more than the {descriptor.size} bytes that were announced of "
                    f"{descriptor.digest}"
                )
            if size - told >= _REPORT_EVERY:
                told = size
                report(progress_message("Downloading", told, descriptor.size))
            if len(pending) >= _WRITE:
                data, pending = bytes(pending), bytearray()
                await run_in_thread_shielded(growing.write, data)
    except (aiohttp.ClientError, TimeoutError, ConnectionError):
        # Keep the received data: the next attempt continues after it.
        await run_in_thread_shielded(growing.write, bytes(pending))
        raise
    await run_in_thread_shielded(growing.write, bytes(pending))
    if not growing.is_complete:
        raise ConnectionError(f"{growing.size} of {descriptor.size} bytes were received")


def progress_message(status: str, current: int, total: int) -> dict[str, Any]:
    """Return Docker's message for a progress bar."""
    return {"status": status, "progressDetail": {"current": current, "total": total}}


def _continues(response: aiohttp.ClientResponse, offset: int) -> bool:
    start = response.headers.get("Content-Range", "").removeprefix("bytes ").partition("-")[0]
    return response.status == 206 and start == str(offset)
