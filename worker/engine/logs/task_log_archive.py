"""Keeps the logs of deleted tasks by age and size, as SERVICE_ID/TASK_NAME.log[.NUMBER].

Managers keep only a few tasks of each replica, which a crash loop uses up in half a minute.
"""

import asyncio
import contextlib
import errno
import logging
import math
import os
import shutil
import threading
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, Collection, Iterable
from pathlib import Path
from typing import NamedTuple

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.clock import Clock
from common.disk.disk_space import DiskSpace, read_disk_space
from worker.engine.logs.container_logs import LogLine, LogQuery, flatten_batches, read_finished_log
from worker.runtime import logfile

log = logging.getLogger(__name__)

AGE_MAX_S = 7 * 86400
SERVICE_BYTES = 200_000_000  # twice a container's log, so that crashes do not displace a full one
SERVICE_TASKS = 1000
_NEWEST_TASKS = 500  # of these, so many are kept however briefly they ran
NODE_BYTES = 2_000_000_000
NODE_SHARE = 20  # on a small disk, all logs together get this part of it
PRUNE_S = 60.0
_BLOCK = 4096  # the least that a file takes on the disk


class ArchivedLogFile(NamedTuple):
    written_s: float
    size: int
    path: Path

    @property
    def task_name(self) -> str:
        return self.path.name.rpartition(".log")[0]


def files_over_task_limit(files: Collection[ArchivedLogFile]) -> set[ArchivedLogFile]:
    """Return the files of a service's most short-lived tasks, if it has too many.

    A task has run between the last lines of its neighbours in the slot. Unlike the size of its
    log, that tells a quiet server from a verbose crash.
    """
    ends = {file.task_name: file.written_s for file in sorted(files)}
    if len(ends) <= SERVICE_TASKS:
        return set()
    tasks, slots = sorted(ends, key=ends.__getitem__), defaultdict[str, list[str]](list)
    for task in tasks:
        slots[task.rpartition(".")[0]].append(task)
    spans = {
        task: ends[after] - ends[before]
        for slot in slots.values()
        for before, task, after in zip(slot, slot[1:], slot[2:], strict=False)
    }
    older = sorted(tasks[:-_NEWEST_TASKS], key=lambda task: spans.get(task, math.inf))
    brief = set(older[: len(tasks) - SERVICE_TASKS])
    return {file for file in files if file.task_name in brief}


def expired_files(
    files: Iterable[ArchivedLogFile], now_s: float, room: DiskSpace
) -> list[ArchivedLogFile]:
    """Return the files to delete. If space is short, the services with the most lose some."""
    used, kept, old = Counter[Path](), list[tuple[int, ArchivedLogFile]](), list[ArchivedLogFile]()
    for file in sorted(files, reverse=True):
        used[file.path.parent] += file.size
        if now_s - file.written_s > AGE_MAX_S or used[file.path.parent] > SERVICE_BYTES:
            old.append(file)
        else:
            kept.append((used[file.path.parent], file))
    total = sum(file.size for _, file in kept)
    # Running containers stop logging at the reserve, so old logs give way well before.
    limit = min(
        NODE_BYTES, room.total // NODE_SHARE, total + room.free - room.reserved_bytes * 3 // 2
    )
    kept.sort()
    while kept and total > limit:
        old.append(kept.pop()[1])
        total -= old[-1].size
    return old


class LogArchive:
    def __init__(self, directory: Path, containers: Path, clock: Clock) -> None:
        self._containers = containers
        self._directory = directory
        self._clock = clock
        self._lock = threading.Lock()  # keeps `_prune` from removing a directory that is just made

    async def archive_log(self, service_id: str, task_name: str, container_id: str) -> None:
        """Keep the log of a container that is about to be removed."""
        container = self._containers / container_id
        try:
            await run_in_thread_shielded(self._link, service_id, task_name, container)
        except OSError as error:
            log.warning("cannot keep the log of task %s: %s", task_name, error)

    async def find_tasks(self, service_id: str, since_ns: int) -> list[str]:
        """Return the names of the tasks that have logged since then, oldest first."""
        return await read_in_thread(self._find, service_id, since_ns / 1e9 - 1)

    def read(
        self, service_id: str, task_name: str, query: LogQuery
    ) -> AsyncGenerator[LogLine, None]:
        return flatten_batches(
            read_finished_log(self._directory / service_id / f"{task_name}.log", query)
        )

    async def run_cleanup(self) -> None:
        """Delete old logs until cancelled."""
        while True:
            await asyncio.sleep(PRUNE_S)
            try:
                await run_in_thread_shielded(self._prune)
            except OSError as error:
                log.warning("cannot delete old logs in %s: %s", self._directory, error)

    def _link(self, service_id: str, task_name: str, container: Path) -> None:
        for source in container.glob(f"{logfile.NAME}*"):
            number = source.name.removeprefix(logfile.NAME)
            if (number and not number[1:].isdecimal()) or not source.stat().st_size:
                continue
            target = self._directory / service_id / f"{task_name}.log{number}"
            with self._lock:
                self._directory.mkdir(0o700, exist_ok=True)
                target.parent.mkdir(exist_ok=True)
                target.unlink(missing_ok=True)  # from an interrupted removal
                try:
                    os.link(source, target)
                except OSError as error:
                    if error.errno != errno.EXDEV:
                        raise
                    shutil.copy2(source, target)

    def _find(self, service_id: str, since_s: float) -> list[str]:
        files = sorted(_files(self._directory / service_id))
        return [*dict.fromkeys(file.task_name for file in files if file.written_s >= since_s)]

    def _prune(self) -> None:
        if not self._directory.exists():
            return
        services = list(self._directory.iterdir())
        groups = [_files(service) for service in services]
        brief = {file for group in groups for file in files_over_task_limit(group)}
        files = (file for group in groups for file in group if file not in brief)
        now_s = self._clock.now().timestamp()
        for file in (*brief, *expired_files(files, now_s, read_disk_space(self._directory))):
            file.path.unlink(missing_ok=True)
        for service in services:
            with self._lock, contextlib.suppress(OSError):  # it is not empty
                service.rmdir()


def _files(directory: Path) -> list[ArchivedLogFile]:
    found = []
    for path in directory.glob("*.log*"):
        with contextlib.suppress(FileNotFoundError):
            status = path.stat()
            found.append(ArchivedLogFile(status.st_mtime, max(status.st_size, _BLOCK), path))
    return found
