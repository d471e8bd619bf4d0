"""Creates the regular backups that a manager keeps on its own disk (`swarm update --backup`).

Each new backup is read back from the disk before an older one is deleted.
"""

import asyncio
import datetime as dt
import logging
import os
from collections.abc import Iterator
from pathlib import Path

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.clock import Clock
from common.disk import atomic_files, lookup
from common.errors import ShoalError, describe_error
from common.model.cluster import Cluster
from common.state_backups.backup_file import BackupReader
from common.state_backups.backup_key import parse_backup_key
from manager.manager import Manager
from manager.state_backups.encryption_key import current_backup_key
from manager.state_backups.online_backup import live_backup
from manager.state_backups.schedule import (
    KEPT,
    backup_file_name,
    backup_interval,
    next_backup_at,
    parse_backup_time,
    sort_backup_names,
)

log = logging.getLogger(__name__)

RETRY = dt.timedelta(minutes=5)  # time to wait after a failed backup
CATCH_UP_S = 5.0
_TEMPORARY = ".new"
# Maximum number of seconds between two checks whether a backup is due. Without regular checks, a
# change of the clock could delay a backup.
LOOK_S = 600.0


class AutomaticBackups:
    """The backups that one manager keeps in `directory`.

    `checked_at` is the time of the newest backup that could be read back.
    """

    def __init__(self, manager: Manager, directory: Path, clock: Clock) -> None:
        self._manager = manager
        self._directory = directory
        self._clock = clock
        self._failed_at: dt.datetime | None = None
        self._key = ""  # key with which the newest backup is encrypted
        self._tried_key = ""  # key of the last attempt to create a backup
        self.checked_at: dt.datetime | None = None
        self.warnings: tuple[str, ...] = ()  # for `shoal why`, if the last attempt has failed

    async def run(self) -> None:
        """Create a backup whenever one is due, until cancelled."""
        with self._manager.store.watch(kinds=frozenset({Cluster})) as watcher:
            while True:
                left_s = await self.create_if_due()
                await watcher.wait(left_s)

    async def create_if_due(self) -> float:
        """Create a backup if one is due, or if the backup key is new.

        Return after how many seconds to call this again.
        """
        view = self._manager.store.view()
        interval = backup_interval(view)
        if interval is None:
            self.checked_at = None  # or the metric of its age would grow until it causes an alert
            self.warnings = ()
            return LOOK_S
        key = next((cluster.backup_key for cluster in view.find(Cluster)), "")
        if self.checked_at is None:
            await self._check_newest(key)
        now = self._clock.now()
        due = now if key != self._key else next_backup_at(self.checked_at, interval, now)
        if key == self._tried_key:
            due = max(due, next_backup_at(self._failed_at, RETRY, now))
        if due <= now:
            self._tried_key = key
            await self._try_to_create(now)
            return 0.0
        return min((due - now).total_seconds(), LOOK_S)

    async def _check_newest(self, key: str) -> None:
        """Read the newest backup, if there is one. If `key` opens it, set `checked_at` to its time.

        After the manager's start, it is unknown whether older backups are good.
        """
        try:
            names = await read_in_thread(self._names, self._clock.now())
            if names:
                await _in_steps(_read(self._directory / names[-1], key))
                self.checked_at, self._key = parse_backup_time(names[-1]), key
        except (ShoalError, OSError) as error:
            log.warning("cannot read the newest backup of this manager: %s", error)

    async def _try_to_create(self, now: dt.datetime) -> None:
        try:
            await self._create(now)
        except (ShoalError, OSError) as error:
            self._failed_at = now
            log.error("cannot write a backup to %s: %s", self._directory, error)
            self.warnings = (
                f"this manager cannot write the cluster's backup to {self._directory}: "
                f"{describe_error(error)}",
            )
        else:
            self._failed_at, self.checked_at, self.warnings = None, now, ()

    async def _create(self, now: dt.datetime) -> None:
        manager = self._manager
        try:
            async with asyncio.timeout(CATCH_UP_S):
                await manager.catch_up()
            is_current = True
        except (ShoalError, TimeoutError):
            is_current = False
        term, key = manager.raft.status.term, current_backup_key(manager.store.view())
        pieces = live_backup(manager.store, manager.node_id, term, now, is_current=is_current)
        # A crash leaves at most one temporary file, which the next backup replaces.
        temporary = self._directory / _TEMPORARY
        try:
            await _in_steps(_write(temporary, pieces))
            await _in_steps(_read(temporary, key))
            await run_in_thread_shielded(self._keep, temporary, now)
        finally:
            await run_in_thread_shielded(temporary.unlink, missing_ok=True)
        self._key = key

    def _keep(self, temporary: Path, now: dt.datetime) -> None:
        """Give a new backup its final name, and delete the oldest backups."""
        temporary.rename(self._directory / backup_file_name(now))
        for name in self._names(now)[:-KEPT]:
            (self._directory / name).unlink(missing_ok=True)
        atomic_files.sync_directory(self._directory)

    def _names(self, now: dt.datetime) -> list[str]:
        """Return the names of the backups, the oldest first."""
        return sort_backup_names(
            os.listdir(self._directory) if lookup.exists(self._directory) else (), now
        )


def _write(path: Path, pieces: Iterator[bytes]) -> Iterator[None]:
    """Write `pieces` to a new file, one piece in each step, and sync the file."""
    path.parent.mkdir(mode=0o700, exist_ok=True)
    path.unlink(missing_ok=True)
    handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    with os.fdopen(handle, "wb") as file:
        for piece in pieces:
            file.write(piece)
            yield
        file.flush()
        os.fsync(handle)


def _read(path: Path, key: str) -> Iterator[None]:
    """Read a whole backup from the disk, one piece in each step.

    Raises ShoalError or OSError if this fails.
    """
    with path.open("rb") as file:
        # Drop the file from the page cache, so that it is really read from the disk.
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        for _ in BackupReader(file, str(path), parse_backup_key(key)).read_state():
            yield


async def _in_steps(work: Iterator[object]) -> None:
    """Run `work` step by step in other threads. A cancellation waits for the current step."""
    end = object()
    while await run_in_thread_shielded(next, work, end) is not end:
        pass
