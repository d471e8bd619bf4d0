"""Passes tars between blocking code and the event loop, through a pipe.

The pipe limits how much data is in memory, and either side can end the transfer. Each transfer has
its own thread: a slow client would block a shared thread for long, and the thread may need its own
mount namespace.
"""

import asyncio
import contextlib
import fcntl
import os
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from typing import IO, TypeVar

from common.asyncio_tasks import run_in_own_thread
from common.fd_ready import wait_fd_ready

T = TypeVar("T")
_CHUNK = 256 * 1024
_F_SETPIPE_SZ = 1031


async def run_in_thread(work: Callable[[], T]) -> T:
    """Run blocking `work` in a new thread, and return its result.

    Even if the caller is cancelled, `work` runs to its end.
    """
    running = run_in_own_thread(work)
    try:
        return await asyncio.shield(running)
    finally:
        await asyncio.gather(running, return_exceptions=True)


async def stream_from_thread(work: Callable[[IO[bytes]], None]) -> AsyncGenerator[bytes, None]:
    """Run `work` in a thread, and yield the data that it writes. Raises the errors of `work`.

    If the generator is closed, `work` gets an error when it writes.
    """
    reading, writing = _pipe()
    os.set_blocking(reading, False)

    def write() -> None:
        with contextlib.suppress(BrokenPipeError), open(writing, "wb", buffering=_CHUNK) as out:
            work(out)

    running = run_in_own_thread(write)
    try:
        while data := await _read(reading):
            yield data
        await asyncio.shield(running)
    finally:
        os.close(reading)  # `work` gets an error if it continues to write
        await asyncio.gather(running, return_exceptions=True)


async def _read(fd: int) -> bytes:
    while True:
        try:
            return os.read(fd, _CHUNK)
        except BlockingIOError:
            await wait_fd_ready(fd)


async def stream_to_thread(chunks: AsyncIterator[bytes], work: Callable[[IO[bytes]], T]) -> T:
    """Run `work` in a thread, and return its result. `work` can read `chunks` from a file.

    If `chunks` raises an error, the file ends there for `work`, and the caller gets the error.
    """
    reading, writing = _pipe()
    os.set_blocking(writing, False)

    def read() -> T:
        with open(reading, "rb", buffering=_CHUNK) as source:
            result = work(source)
            while source.read(_CHUNK):  # read the rest as well, so that the sender can finish
                pass
            return result

    running = run_in_own_thread(read)
    try:
        try:
            async for chunk in chunks:
                if not await _write(writing, chunk):
                    break  # `work` has failed; its error is raised below
        finally:
            os.close(writing)
        return await asyncio.shield(running)
    finally:
        await asyncio.gather(running, return_exceptions=True)


async def _write(fd: int, data: bytes) -> bool:
    view = memoryview(data)
    while view:
        try:
            view = view[os.write(fd, view) :]
        except BlockingIOError:
            await wait_fd_ready(fd, write=True)
        except BrokenPipeError:
            return False
    return True


def _pipe() -> tuple[int, int]:
    reading, writing = os.pipe()
    with contextlib.suppress(OSError):  # the kernel limits the memory of a user's pipes
        fcntl.fcntl(writing, _F_SETPIPE_SZ, 1 << 20)
    return reading, writing
