"""Follows a log of numbered lines, while others act on it between the reader's system calls.

`make exact` tries many more seeds.
"""

import contextlib
import gzip
import itertools
import os
import random
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.seeds import for_seeds
from worker.engine.logs.file_reader import LogReader
from worker.runtime import logfile
from worker.runtime.plan import LogSettings
from worker.runtime.shim import restore, unwritten_output

CALLS = ("open", "stat", "fstat", "pread", "writev", "rename", "unlink")
ACTS = 40


class Killed(BaseException):
    pass


class World:
    """The shim and the administrator. `troubles`: what happens besides writing and rotation."""

    def __init__(self, seed: int, directory: Path, troubles: tuple[str, ...]) -> None:
        self.rng = rng = random.Random(seed)
        self.path = directory / "c" / logfile.NAME
        self.path.parent.mkdir()
        self.log = LogSettings(rng.choice((0, 100, 400)), rng.choice((1, 2, 3, 200)), False, 0)
        self.lines = 0  # how many the container has written
        self.safe = 0  # the administrator has removed no line from this one on
        self.acts = ACTS
        self._troubles = troubles
        self._now = 10**18
        self._writer: logfile.LogWriter | None = None
        self._left: unwritten_output.PendingOutput | None = None
        self._acting = False
        self._calls_to_kill = -1
        self._eagerness = rng.choice((0.02, 0.1, 0.5))

    def around(self, name: str, call: Callable[..., Any]) -> Callable[..., Any]:
        def instead(*args: Any, **named: Any) -> Any:
            if not self._acting:
                while self.acts and self.rng.random() < self._eagerness:
                    self.act()
            elif self._calls_to_kill >= 0:
                self._calls_to_kill -= 1
                if self._calls_to_kill < 0:
                    if name == "writev":
                        data = b"".join(args[1])
                        os.write(args[0], data[: self.rng.randint(0, len(data))])
                    raise Killed
            return call(*args, **named)

        return instead

    def act(self) -> None:
        self.acts = max(self.acts - 1, 0)
        self._acting = True
        try:
            if self._writer is None:
                self._start_shim()
            elif self.acts:
                getattr(self, self.rng.choice((*["write"] * 5, *self._troubles)))()
        finally:
            self._acting = False

    def _start_shim(self) -> None:
        unlogged: Any = SimpleNamespace(left=self._left, mark_logged=lambda: None)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(restore, "_known_plan", lambda _: SimpleNamespace(log=self.log))
            restore.recover_unlogged_output(str(self.path.parent.parent), unlogged)
        logfile.repair_last_frame(str(self.path))
        self._writer = logfile.LogWriter(str(self.path), self.log.max_size, self.log.max_files)

    def write(self) -> None:
        assert self._writer
        # With only one file, a new shim cannot know which pieces of split output were written.
        count = self.rng.choice((1, 1, 2, 3, 20 if self.log.max_files > 1 else 1))
        numbers = range(self.lines, self.lines + count)
        data = b"".join(b"%d\n" % n if count < 20 else b"%500d\n" % n for n in numbers)
        self.lines, self._now = self.lines + count, self._now + 1000
        self._left = unwritten_output.PendingOutput("c", self.rng.choice((1, 2)), self._now, data)
        self._writer.write(self._left.stream, data, self._now)
        self._left = None

    def kill(self) -> None:
        assert self._writer
        self._calls_to_kill = self.rng.randrange(self.rng.choice((3, 8, 20)))
        with contextlib.suppress(Killed):
            self.write()
        self._calls_to_kill = -1
        self._writer.close()
        self._writer = None

    def compress(self) -> None:
        for path in self.path.parent.glob("*.log.*"):
            if (data := path.read_bytes()) and not data.startswith(b"\x1f\x8b\x08\0\0"):
                (new := path.with_name("new")).write_bytes(gzip.compress(data, 1, mtime=0))
                new.rename(path)
                return

    def truncate(self) -> None:
        self.safe = self.lines
        with contextlib.suppress(FileNotFoundError):
            os.truncate(self.path, 0)

    def delete(self) -> None:
        self.safe = self.lines
        self.path.unlink(missing_ok=True)

    def end(self) -> None:
        self.act()
        assert self._writer
        self._writer.close()


def numbers(frames: list[logfile.Frame]) -> list[int]:
    return [int(line) for frame in frames for line in frame.data.splitlines()]


def follow(world: World) -> Iterator[tuple[int, int]]:
    """Yield each line that a follower gets, with the number of gaps that it knows of by then."""
    with contextlib.closing(LogReader(world.path, world.rng.choice((1, 200, 1 << 18)))) as reader:
        while world.acts:
            yield from ((line, reader.lost) for line in numbers(reader.read_batch()))
        world.end()
        while batch := reader.read_batch():
            yield from ((line, reader.lost) for line in numbers(batch))


def check(seed: int, troubles: tuple[str, ...]) -> None:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        world = World(seed, Path(directory), troubles)
        with pytest.MonkeyPatch.context() as patch:
            for name in CALLS:
                patch.setattr(os, name, world.around(name, getattr(os, name)))
            followed = list(follow(world))
        with contextlib.closing(LogReader(world.path)) as reader:
            stored = [line for batch in iter(reader.read_batch, []) for line in numbers(batch)]
    seen = [line for line, _ in followed]
    assert stored == sorted(set(stored)), "the files have a line twice, or out of order"
    assert seen == sorted(set(seen)), "the follower got a line twice, or out of order"
    assert not set(stored) - set(seen), "the follower missed lines that the files have"
    newest = range(world.safe, world.lines)
    if world.log.max_size and world.log.max_files < 200:
        newest = newest[-1:]
    assert not set(newest) - set(stored), "the files lack lines"
    for (one, gaps), (two, later_gaps) in itertools.pairwise(followed):
        assert two == one + 1 or later_gaps > gaps or two <= world.safe, "a gap was not reported"


@pytest.mark.parametrize(
    "troubles", ["", "kill", "compress", "truncate", "delete", "kill compress truncate delete"]
)
def test_a_follower_gets_each_line_once(troubles: str) -> None:
    for_seeds(lambda seed: check(seed, tuple(troubles.split())), 25)
