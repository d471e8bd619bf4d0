"""Stands in for a manager whose Raft log cannot be written, because its disk is full.

Meanwhile the node is a worker with the certificate of a manager: its agent goes on, and requests
about the cluster are forwarded to the leader. When there is room, a new manager loads the log, as
after a restart of the daemon. So it knows only what is really on the disk.
"""

import asyncio
import contextlib
import os
from collections.abc import Callable
from pathlib import Path

from common.asyncio_tasks import read_in_thread
from common.disk import lookup
from common.disk.reserve import MANAGER_PAUSED, is_disk_full_error
from common.errors import NoLeader
from manager.raft.storage import SEGMENT_BYTES

LOOK_S = 1.0  # time between two looks at the disk
_LEADER_LOOK_S = 0.1
_SMALL_FILES = 1 << 20  # bytes for the keyring, the timeline and the like


class DiskFullManager:
    """A manager that waits for room for its Raft log in `directory`."""

    address = ""  # it takes no forwarded requests

    def __init__(self, directory: Path, leader: Callable[[], str]) -> None:
        """`leader` returns the address of the manager with which the agent has a session, or ""."""
        self._directory = directory
        self._leader = leader
        self.warning = (
            f"{MANAGER_PAUSED}: the disk of {directory} has no room for the Raft log. Its tasks "
            "keep running, and it returns by itself when there is space"
        )

    async def wait_for_disk_space(self) -> None:
        while not await read_in_thread(has_disk_space, self._directory):  # noqa: ASYNC110 - no event
            await asyncio.sleep(LOOK_S)

    @property
    def leader_address(self) -> str:
        return self._leader()

    async def wait_leader(self, timeout_s: float) -> None:
        """Wait until the agent has found the leader. Raises NoLeader after `timeout_s` seconds."""
        try:
            async with asyncio.timeout(timeout_s):
                await self.wait_for_new_leader("")
        except TimeoutError as error:
            raise NoLeader from error

    async def wait_for_new_leader(self, than: str) -> None:
        """Wait until the agent has a session with another manager than that at `than`."""
        while self._leader() in ("", than):  # noqa: ASYNC110 - the agent has no event for it
            await asyncio.sleep(_LEADER_LOOK_S)


def has_disk_space(directory: Path) -> bool:
    """Whether another segment and a snapshot fit into `directory`. It blocks."""
    probe = directory / "room.tmp"  # after a crash, the next start removes it
    try:
        snapshots = (path.stat().st_size for path in lookup.glob(directory, "snapshot-*"))
        needed = SEGMENT_BYTES + _SMALL_FILES + max(snapshots, default=0)
        directory.mkdir(mode=0o700, exist_ok=True)
        found = os.statvfs(directory)
        # A probe that fails would take the last bytes from a database for a moment.
        if found.f_blocks and found.f_bfree * found.f_frsize < needed:
            return False
        with probe.open("wb") as file:  # only a write shows a quota, or the lack of inodes
            os.posix_fallocate(file.fileno(), 0, needed)
    except OSError as error:
        return not is_disk_full_error(error)  # the manager reports other errors at its start
    finally:
        with contextlib.suppress(OSError):
            probe.unlink()
    return True
