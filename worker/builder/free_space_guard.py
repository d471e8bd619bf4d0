"""Ends a build before it takes the reserve of a disk (`common/disk/reserve.py`)."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

from common.asyncio_tasks import read_in_thread
from common.disk import disk_space
from common.disk.usage_breakdown import format_size
from common.errors import Unavailable

LOOK_S = 0.2  # in this time, a fast disk takes a fifth of the largest reserve
HEADROOM = 3  # a build starts with this, because it can fill a small disk between two looks

FreeCache = Callable[[int], Awaitable[None]]  # takes the number of bytes that are missing


async def check_free_space(
    directories: Sequence[Path], free_cache: FreeCache, headroom: int = 0
) -> None:
    """Raise Unavailable if one of `directories` is on a disk that has only its reserve left.

    Before that, and if there are not `headroom` times the reserve beyond it, free build cache.
    """
    for directory in directories:
        with contextlib.suppress(OSError):  # the build reports a disk that fails
            room = await read_in_thread(disk_space.read_disk_space, directory)
            if room.free < (1 + headroom) * room.reserved_bytes:
                await free_cache((1 + HEADROOM) * room.reserved_bytes - room.free)
                room = await read_in_thread(disk_space.read_disk_space, directory)
            if room.free < room.reserved_bytes:
                raise Unavailable(
                    f"the disk of {directory} has no room for this build: its last "
                    f"{format_size(room.reserved_bytes)} are kept for volumes and the cluster's "
                    "log. "
                    "`shoal system df` shows what uses it"
                )


async def watch_free_space(directories: Sequence[Path], free_cache: FreeCache) -> None:
    """Repeat `check_free_space` until it raises Unavailable."""
    while True:
        await asyncio.sleep(LOOK_S)
        await check_free_space(directories, free_cache)
