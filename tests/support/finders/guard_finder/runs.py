"""Plays cases with the guards off and on, each time on a new lab."""

import contextlib
import os
import textwrap
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from lab.api import patience
from lab.cluster import Cluster
from lab.namespaces import LabError
from lab.size import MB, Size
from tests.support.finders.guard_finder import judge
from tests.support.finders.guard_finder.case import DISK_MB, MEMORY_MB, Case
from tests.support.finders.guard_finder.facts import Facts, Outcome
from tests.support.finders.guard_finder.play import Play
from tests.support.finders.guard_finder.site import Site
from tests.support.finders.release_finder.commands import Shoal, command_line

AGREES, DISAGREES, INCONCLUSIVE = "agrees", "disagrees", "is inconclusive"
_SIZE = Size(memory=MEMORY_MB * MB, disk=DISK_MB * MB)
_LIMIT_S = 40  # for a command, and for a service to answer with the guards off


class Result(NamedTuple):
    verdict: str
    reasons: list[str]
    off: Facts
    on: Facts | None = None

    def __str__(self) -> str:
        lines = [f"- {reason}" for reason in self.reasons]
        for title, facts in (("guards off:", self.off), ("guards on:", self.on)):
            if facts is not None:
                lines += [title, textwrap.indent(str(facts), "  ")]
        return textwrap.indent("\n".join(lines), "  ")


@contextlib.contextmanager
def running(
    cases: Sequence[Case], labs: int, code: Path | None = None
) -> Iterator[list[Future[Result]]]:
    """Yield the result of each case. `code` has the daemons of another release."""
    with contextlib.ExitStack() as cleanup:
        shoal = cleanup.enter_context(command_line(os.environ, _LIMIT_S * patience()))
        threads = ThreadPoolExecutor(labs)
        cleanup.callback(threads.shutdown, cancel_futures=True)
        yield [
            threads.submit(_compare, f"guard-{os.getpid()}-{number}", shoal, case, code)
            for number, case in enumerate(cases)
        ]


def _compare(prefix: str, shoal: Shoal, case: Case, code: Path | None) -> Result:
    def play(limits_s: list[float], *, guards: bool) -> Facts:
        cluster = Cluster(prefix, size=_SIZE, settings={"resource_guards": guards})
        try:
            site = Site(cluster, shoal)
            site.start(case, code)
            return Play(site, case, limits_s).run()
        except (LabError, TimeoutError) as error:
            return Facts([Outcome("the lab", problem=str(error))])
        finally:
            cluster.down()

    off = play([_LIMIT_S] * len(case.steps), guards=False)
    if troubles := judge.troubles(off):
        return Result(INCONCLUSIVE, troubles, off)
    on = play([outcome.waited_s + judge.LATER_S for outcome in off.outcomes], guards=True)
    reasons = judge.disagreements(off, on)
    return Result(DISAGREES if reasons else AGREES, reasons, off, on)
