"""While nobody does anything, nothing piles up."""

import itertools
from collections.abc import Iterator, Sequence

from tests.support.finders.cluster_finder.history import Census, History
from tests.support.finders.cluster_finder.judges.expectations import Finding

GROWTH = "rest: something piles up"
KINDS = (GROWTH,)
_INCREASES = 4  # so many in a row are a trend
# The history of a slot has five ended tasks, and grows until then.
_TASKS_OF_A_SLOT = 8
_WITH_HISTORY = ("task records", "containers")


def findings(history: History) -> Iterator[Finding]:
    for stride in (1, 3):  # a loop of unhealthy tasks is slower than one of crashes
        censuses = history.censuses[::stride]
        for first in range(len(censuses) - _INCREASES):
            window = censuses[first : first + _INCREASES + 1]
            if _is_left_alone(history, window[0].at_s, window[-1].at_s):
                yield from _of_window(history, window)


def _is_left_alone(history: History, from_s: float, until_s: float) -> bool:
    """Whether nobody types, nothing fails, and no good release is being rolled out."""
    has_begun = any(from_s <= command.began_s <= until_s for command in history.commands)
    is_rolling = any(run.is_sound and from_s <= run.started_s <= until_s for run in history.runs)
    return not (has_begun or is_rolling or history.faults_within(from_s, until_s))


def _of_window(history: History, window: Sequence[Census]) -> Iterator[Finding]:
    slots = len({run.slot for run in history.runs})
    for name, count in window[-1].counts.items():
        counts = [census.counts.get(name, 0) for census in window]
        grows = all(earlier < later for earlier, later in itertools.pairwise(counts))
        if grows and (name not in _WITH_HISTORY or count > slots * _TASKS_OF_A_SLOT):
            yield Finding(GROWTH, window[-1].at_s, f"{name}: {counts}")
