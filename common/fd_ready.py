"""Waits for file descriptors for which asyncio has no transport."""

import asyncio
from collections.abc import Callable

# (descriptor, whether it is to be written) -> the function that ends the wait for it
_waits: dict[tuple[int, bool], Callable[[], None]] = {}


async def wait_fd_ready(fd: int, write: bool = False) -> None:
    """Wait until `fd` can be read. With `write`, wait until `fd` can be written."""
    await wait_any_fd_ready((fd,), write)


async def wait_any_fd_ready(fds: tuple[int, ...], write: bool = False) -> None:
    loop = asyncio.get_running_loop()
    future: asyncio.Future[None] = loop.create_future()

    def wake() -> None:
        if not future.done():
            future.set_result(None)

    add, remove = (
        (loop.add_writer, loop.remove_writer) if write else (loop.add_reader, loop.remove_reader)
    )

    def end() -> None:
        wake()
        for fd in fds:
            if _waits.get((fd, write)) is end:  # after `release_fd`, the number may be used again
                del _waits[fd, write]
                remove(fd)

    try:
        for fd in fds:
            add(fd, wake)
            _waits[fd, write] = end
        await future
    finally:
        end()


def watch_fd(fd: int, on_readable: Callable[[int], None]) -> None:
    """Call `on_readable(fd)` whenever `fd` can be read, until `release_fd`."""
    loop = asyncio.get_running_loop()

    def end() -> None:
        del _waits[fd, False]
        loop.remove_reader(fd)

    release_fd(fd)
    loop.add_reader(fd, on_readable, fd)
    _waits[fd, False] = end


def release_fd(fd: int) -> None:
    """End all waits for `fd`. Call it before closing a descriptor for which a task may wait.

    libuv aborts the process if it is to watch a closed descriptor.
    """
    for write in (False, True):
        if end := _waits.get((fd, write)):
            end()
