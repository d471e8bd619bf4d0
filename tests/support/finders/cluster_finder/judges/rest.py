"""While nobody does anything, nothing piles up."""

import itertools
from collections.abc import Iterator

from tests.support.finders.cluster_finder.history import History
from tests.support.finders.cluster_finder.judges.expectations import Finding

GROWTH = "rest: something piles up"
KINDS = (GROWTH,)
# The history of a slot has five ended tasks, and grows until then.
_TASKS_OF_A_SLOT = 8
_WITH_HISTORY = ("task records", "containers")


def findings(history: History) -> Iterator[Finding]:
    if not history.censuses:
        return
    last = history.censuses[-1]
    slots = len({run.slot for run in history.runs})
    for name, count in last.counts.items():
        counts = [census.counts.get(name, 0) for census in history.censuses]
        grows = all(earlier < later for earlier, later in itertools.pairwise(counts))
        if grows and (name not in _WITH_HISTORY or count > slots * _TASKS_OF_A_SLOT):
            yield Finding(GROWTH, last.at_s, f"{name}: {counts}")
