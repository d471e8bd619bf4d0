"""Makes a copy of volumes as they are at one moment, for restic to read.

The files are copied while the containers run. Then the containers are frozen, and what has changed
is copied again. So the copy is what a power cut would have left, and databases can start from it.

Large amounts of cold files, such as uploads, are hard links to the originals instead. They need no
room, but can still change: ask `Staged.changed` after reading them.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import TypeVar

from common.asyncio_tasks import run_in_own_thread, run_in_thread_shielded
from common.errors import Conflict
from worker.backups.pause import Disturbed, PauseTooShort, while_paused, writers
from worker.backups.scratch import scratch_directory
from worker.backups.staging_copy import Copy, LastBackup
from worker.backups.staging_writers import InUse, files_in_use
from worker.engine.engine import Engine
from worker.volumes.disk_errors import disk_errors
from worker.volumes.uninterrupted import uninterrupted

T = TypeVar("T")

_PASSES = 3  # before a pause; more follow only while they are too long, and get much shorter
_SHORT_SHARE = 0.05  # a pass that takes less than this share of the limit is the last one before it
_ATTEMPTS = 4  # the most pauses, if containers start or stop during them


class Staged:
    """The copy. `directory` has a directory for each volume, with the volume's name."""

    def __init__(self, copy: Copy, paused_s: float) -> None:
        self._copy = copy
        self.directory = copy.tree
        self.paused_s = paused_s
        self.has_links = copy.has_links
        self.copied_ns = copy.copied_ns
        self.true_mtimes = copy.true_mtimes
        self.inodes = copy.inodes
        self.files = copy.files
        self.oldest_ns = copy.oldest_ns

    async def changed(self) -> set[Path]:
        """Return the linked files that have changed since the pause, relative to `directory`."""
        return await _in_thread(self._copy, self._copy.changed)


@contextlib.asynccontextmanager
async def staged(
    engine: Engine,
    volumes: Sequence[str],
    pause_s: float,
    also_copy: Collection[Path] = (),
    last: Mapping[str, LastBackup] | None = None,
) -> AsyncIterator[Staged]:
    """Within this context, provide a copy of plain `volumes`. Raises ShoalError and OSError.

    Their writers are paused for at most `pause_s` seconds. With 0, they keep running, and the files
    are copied once. `also_copy` are results of `Staged.changed`, which are not linked again.
    """
    sources = {name: engine.volumes.path(name) for name in volumes}
    records = list(map(engine.volumes.record, volumes))
    async with contextlib.AsyncExitStack() as stack:
        with disk_errors(f"copy {', '.join(volumes)} for a backup"):
            directory = await stack.enter_async_context(scratch_directory(engine, "staged-"))
            copy = await run_in_thread_shielded(Copy, sources, directory, also_copy, last)
            paused_s = await _fill(engine, volumes, pause_s, copy)
            if records != list(map(engine.volumes.record, volumes)):
                raise Conflict(f"{' or '.join(volumes)} was removed or replaced during its backup")
            await _in_thread(copy, copy.finish)
        yield Staged(copy, paused_s)


async def _fill(engine: Engine, volumes: Sequence[str], pause_s: float, copy: Copy) -> float:
    """Make the passes, and return for how many seconds the containers were paused."""

    async def run(work: Callable[[InUse], None]) -> None:
        live = [one for one in writers(engine, volumes) if one.live]
        await _in_thread(copy, lambda: work(files_in_use(engine.freezer.pids(live))))

    await run(copy.plan)
    if not pause_s:
        await run(copy.update)
        return 0.0
    for _ in range(_ATTEMPTS):
        passes: list[float] = []
        while needs_pass(passes, pause_s):
            begin = time.monotonic()
            await run(copy.update)
            passes.append(time.monotonic() - begin)
        # The pass in the pause has the same work as the last one.
        if passes[-1] > pause_s and any(one.state == "running" for one in writers(engine, volumes)):
            raise PauseTooShort(pause_s, passes[-1])
        try:
            return await while_paused(engine, volumes, pause_s, lambda: run(copy.update))
        except Disturbed as error:
            reason = error
    raise Conflict(
        f"cannot copy {', '.join(volumes)} at one moment, in {_ATTEMPTS} attempts: {reason}. "
        "Try again when its containers run steadily"
    )


def needs_pass(passes: Sequence[float], pause_s: float) -> bool:
    """Whether another pass would shorten the pause. `passes` has the seconds of those so far."""
    if len(passes) < _PASSES:
        return not passes or passes[-1] >= _SHORT_SHARE * pause_s
    return pause_s < passes[-1] < 0.75 * passes[-2]


async def _in_thread(copy: Copy, work: Callable[[], T]) -> T:
    """Run `work` in a thread. If the caller is cancelled, stop the work, and wait for its end."""
    copy.stop.clear()
    running = run_in_own_thread(work)

    async def wait() -> None:
        await asyncio.gather(running, return_exceptions=True)

    try:
        await asyncio.wait([running])
    except asyncio.CancelledError:
        copy.stop.set()
        await uninterrupted(wait())
        raise
    return running.result()
