"""Ends a build before it takes the reserve of a disk (`common/disk/reserve.py`)."""

import asyncio
import contextlib
from collections.abc import Sequence
from pathlib import Path

from common.asyncio_tasks import read_in_thread
from common.disk import disk_room
from common.disk.consumers import size_text
from common.errors import Unavailable

LOOK_S = 0.2  # in this time, a fast disk takes a fifth of the largest reserve


async def check(directories: Sequence[Path]) -> None:
    """Raise Unavailable if one of `directories` is on a disk that has only its reserve left."""
    for directory in directories:
        with contextlib.suppress(OSError):  # the build reports a disk that fails
            room = await read_in_thread(disk_room.read_room, directory)
            if room.free < room.reserve:
                raise Unavailable(
                    f"the disk of {directory} has no room for this build: its last "
                    f"{size_text(room.reserve)} are kept for volumes and the cluster's log. "
                    "`shoal system df` shows what uses it"
                )


async def watch(directories: Sequence[Path]) -> None:
    """Repeat `check` until it raises Unavailable."""
    while True:
        await asyncio.sleep(LOOK_S)
        await check(directories)
