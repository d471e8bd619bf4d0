"""Runs one sequence, and shrinks a sequence that fails."""

import contextlib
import os
import tempfile
import traceback
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from tests.support.finders.project_finder.cluster import Cluster, open_cluster
from tests.support.finders.project_finder.facts import Broken
from tests.support.finders.project_finder.team import Team
from tests.support.finders.shrinking import shrink_steps


class Result(NamedTuple):
    """`log` has each step, and below it, indented, its commands with their output."""

    broken: Broken | None
    log: list[str]

    @property
    def kind(self) -> str:
        return self.broken.kind if self.broken is not None else ""


class Finder:
    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self._cluster = cluster
        self._directory = directory

    def run(self, steps: Sequence[str]) -> Result:
        log = [steps[0]]
        with (
            tempfile.TemporaryDirectory(dir=self._directory) as name,
            self._cluster.emptied(Path(name, "node")),
            mock.patch.dict(os.environ, XDG_STATE_HOME=str(Path(name, "state"))),
        ):
            try:
                team = Team(self._cluster, Path(name), steps[0].split()[1:], log)
                for step in steps[1:]:
                    team.step(step)
            except Broken as broken:
                return Result(broken, log)
            except Exception as error:  # noqa: BLE001 - a crash is a finding, too
                kind = f"crash ({type(error).__name__})"
                return Result(Broken(kind, traceback.format_exc()), log)
        return Result(None, log)

    def shrink(self, steps: Sequence[str]) -> list[str]:
        """Return a shorter and simpler sequence with the same kind of finding."""
        first = self.run(steps)
        played = [line for line in first.log if not line.startswith(" ")]
        return shrink_steps(
            played, lambda other: self.run(other).kind == first.kind, _simpler, keep_first=1
        )


def _simpler(step: str) -> Iterator[str]:
    for word in _optional_words(step):
        yield " ".join(other for other in step.split() if other != word)


def _optional_words(step: str) -> list[str]:
    verb, *words = step.split()
    if verb == "start":
        return [word for word in words if word != "git"]
    if verb in ("deploy", "rollback", "rename", "run"):
        return words[1:]
    return [word for word in words if word.startswith("+")]


@contextlib.contextmanager
def open_finder() -> Iterator[Finder]:
    with (
        tempfile.TemporaryDirectory(prefix="project-finder-") as name,
        open_cluster(Path(name, "daemon")) as cluster,
    ):
        yield Finder(cluster, Path(name))
