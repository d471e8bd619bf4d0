"""Makes a copy of volumes as they are at one moment, for restic to read.

The files are copied while the containers run. Then the containers are frozen, and what has changed
is copied again. So the copy is what a power cut would have left, and databases can start from it.

Large amounts of cold files, such as uploads, are hard links to the originals instead. They need no
room, but can still change: ask `StagedVolumes.changed_files` after reading them.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import TypeVar

from common.asyncio_tasks import run_in_own_thread, run_in_thread_shielded
from common.errors import Conflict
from common.model.extension_labels import STACK
from worker.backups.container_pause import (
    PauseInterrupted,
    PauseLimitExceeded,
    containers_that_can_write,
    run_while_paused,
)
from worker.backups.kept_copies import KeptCopies
from worker.backups.open_files import FilesInUse, files_in_use
from worker.backups.scratch_dirs import scratch_directory
from worker.backups.staging_copy import POOL, LastBackup, StagingCopy
from worker.engine import task_journals
from worker.engine.engine import Engine
from worker.images.store.reserve_guard import MakeRoom, free_nothing
from worker.volumes.cancellation_shield import run_uninterrupted
from worker.volumes.disk_errors import translate_disk_errors

T = TypeVar("T")

_PASSES = 3  # before a pause; more follow only while they are too long, and get much shorter
_SHORT_SHARE = 0.05  # a pass that takes less than this share of the limit is the last one before it
_ATTEMPTS = 4  # the most pauses, if containers start or stop during them


class StagedVolumes:
    """The copy. `directory` has a directory for each volume, with the volume's name."""

    def __init__(self, copy: StagingCopy, paused_s: float) -> None:
        self._copy = copy
        self.directory = copy.tree
        self.paused_s = paused_s
        self.needed_bytes = copy.needed_bytes
        self.has_links = copy.has_hard_links
        self.copied_ns = copy.copied_ns
        self.true_mtimes = copy.true_mtimes
        self.inodes = copy.inodes
        self.files = copy.files
        self.oldest_ns = copy.oldest_ns

    async def changed_files(self) -> set[Path]:
        """Return the linked files that have changed since the pause, relative to `directory`."""
        return await _in_thread(self._copy, self._copy.changed_files)


@contextlib.asynccontextmanager
async def stage_volumes(
    engine: Engine,
    volumes: Sequence[str],
    pause_s: float,
    also_copy: Collection[Path] = (),
    last: Mapping[str, LastBackup] | None = None,
    make_room: MakeRoom = free_nothing,
    kept: KeptCopies | None = None,
    keep_s: float = 0.0,
) -> AsyncIterator[StagedVolumes]:
    """Within this context, provide a copy of plain `volumes`. Raises ShoalError and OSError.

    Their writers are paused for at most `pause_s` seconds. With 0, they keep running, and the files
    are copied once. `also_copy` are results of `StagedVolumes.changed_files`, which are not linked
    again. The copy starts from the files in `kept`, and stays there for `keep_s` seconds.
    """
    sources = {name: engine.volumes.path(name) for name in volumes}
    records = list(map(engine.volumes.get_record, volumes))
    loop = asyncio.get_running_loop()

    def make_room_from_thread(directory: Path, size: int) -> None:
        asyncio.run_coroutine_threadsafe(make_room(directory, size), loop).result()

    async with contextlib.AsyncExitStack() as stack:
        with translate_disk_errors(f"copy {', '.join(volumes)} for a backup"):
            directory = await stack.enter_async_context(scratch_directory(engine, "staged-"))
            if kept is not None:
                kept.take(volumes, directory / POOL)
            copy = await run_in_thread_shielded(
                StagingCopy, sources, directory, also_copy, last, make_room_from_thread
            )
            paused_s = await _fill(engine, volumes, pause_s, copy)
            if records != list(map(engine.volumes.get_record, volumes)):
                raise Conflict(f"{' or '.join(volumes)} was removed or replaced during its backup")
            await _in_thread(copy, copy.build_tree)
        yield StagedVolumes(copy, paused_s)
        with contextlib.suppress(OSError):  # the backup is good all the same
            if kept is not None and keep_s and await _in_thread(copy, copy.refill_pool):
                kept.put(volumes, directory / POOL, directory.parent, keep_s)


async def _fill(engine: Engine, volumes: Sequence[str], pause_s: float, copy: StagingCopy) -> float:
    """Make the passes, and return for how many seconds the containers were paused."""

    async def run(work: Callable[[FilesInUse], None]) -> None:
        live = [one for one in containers_that_can_write(engine, volumes) if one.has_process]
        await _in_thread(copy, lambda: work(files_in_use(engine.freezer.pids(live))))

    async def last_pass() -> None:
        async with contextlib.AsyncExitStack() as stack:
            for writer in containers_that_can_write(engine, volumes):
                if writer.has_process and STACK in (writer.config.labels or {}):
                    journals = task_journals.keep_for_backup(engine, writer, volumes)
                    await stack.enter_async_context(journals)
            await run(copy.copy_changes)

    await run(copy.plan_hard_links)
    if not pause_s:
        await last_pass()
        return 0.0
    for _ in range(_ATTEMPTS):
        passes: list[float] = []
        while needs_another_pass(passes, pause_s):
            begin = time.monotonic()
            await run(copy.copy_changes)
            passes.append(time.monotonic() - begin)
        # The pass in the pause has the same work as the last one.
        if passes[-1] > pause_s and any(
            one.state == "running" for one in containers_that_can_write(engine, volumes)
        ):
            raise PauseLimitExceeded(pause_s, passes[-1])
        try:
            return await run_while_paused(engine, volumes, pause_s, last_pass)
        except PauseInterrupted as error:
            reason = error
    raise Conflict(
        f"cannot copy {', '.join(volumes)} at one moment, in {_ATTEMPTS} attempts: {reason}. "
        "Try again when its containers run steadily"
    )


def needs_another_pass(passes: Sequence[float], pause_s: float) -> bool:
    """Whether another pass would shorten the pause. `passes` has the seconds of those so far."""
    if len(passes) < _PASSES:
        return not passes or passes[-1] >= _SHORT_SHARE * pause_s
    return pause_s < passes[-1] < 0.75 * passes[-2]


async def _in_thread(copy: StagingCopy, work: Callable[[], T]) -> T:
    """Run `work` in a thread. If the caller is cancelled, stop the work, and wait for its end."""
    copy.stop.clear()
    running = run_in_own_thread(work)

    async def wait() -> None:
        await asyncio.gather(running, return_exceptions=True)

    try:
        await asyncio.wait([running])
    except asyncio.CancelledError:
        copy.stop.set()
        await run_uninterrupted(wait())
        raise
    return running.result()
