"""Runs the real disk code of a Raft member on simulated files, which can fail or lose data."""

import asyncio
import random
from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from pathlib import Path
from typing import TypeVar

from manager.raft.message import Entry, HardState
from manager.raft.storage import FileStorage
from tests.support.fakes.faulty_files import FaultyDirectory, Image

SEGMENT_BYTES = 8 << 10
KILLED = 0.3  # share of crashes that end only the process, and not the machine

_T = TypeVar("_T")


class FaultyFileDisk(FileStorage):
    """The disk of a Raft member, from the member's start to `crash`.

    It has the methods of `disk.FakeDisk`.
    """

    def __init__(
        self, path: Path, directory: FaultyDirectory, member_id: str, rng: random.Random
    ) -> None:
        super().__init__(path, member_id, segment_bytes=SEGMENT_BYTES)
        self.directory = directory
        self.slowness_s = 0.0
        self.running = asyncio.Event()  # not set while the process is paused
        self.running.set()
        self.written: list[Entry] = []  # written entries that the checker has not read yet
        self._rng = rng
        # writes to the log that have not happened yet
        self._flying: list[Callable[[], object]] = []
        self._crashed = False
        self._broken = False

    @property
    def broken(self) -> bool:
        """Whether the disk has failed, or will fail at the next write."""
        return self._broken or self._crashed

    @broken.setter
    def broken(self, broken: bool) -> None:
        self._broken = self.directory.full = broken

    def fail_at(self, step: int) -> None:
        """Let the power fail before write or sync number `step`."""
        self.directory.fails_at = step
        self._broken = True

    async def write(self, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        await super().write(hard_state, entries)
        self.written.extend(entries)

    async def rotate_key(self) -> None:
        """Create a new data key, as a manager does when autolock is turned on."""
        await self._run(self._log_thread, self.keyring.rotate)

    def crash(self) -> None:
        """End the process or the whole machine, perhaps in the middle of a write."""
        self._crashed = True
        if self._flying and self._rng.random() < 0.7:
            self.directory.fails_at = self.directory.steps + self._rng.randrange(1, 6)
            try:
                self._flying[0]()
            except OSError:
                return
        if self._rng.random() < KILLED:
            self.directory.kill()
        else:
            self.directory.lose_power()

    def left(self) -> Image:
        """Return the files that the next start finds."""
        return self.directory.lose_power()

    async def _run(self, thread: Executor, function: Callable[[], _T]) -> _T:
        is_log = thread is self._log_thread
        if is_log:
            self._flying.append(function)
        await asyncio.sleep(self._rng.uniform(0.0005, 0.01) + self.slowness_s)
        await self.running.wait()
        if self._crashed:
            await asyncio.Event().wait()  # wait forever, because the process no longer exists
        if is_log:
            self._flying.remove(function)
        return await super()._run(thread, function)
