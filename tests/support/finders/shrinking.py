"""Makes a failing case smaller. Each finder says what a failure is, and what may be left out."""

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TypeVar

Case = TypeVar("Case")
Step = TypeVar("Step")

# Blocks go first: that saves runs, and some steps can only be left out together.
_BLOCK_SIZES = (4, 1)


def shrink_case(
    case: Case, fails: Callable[[Case], bool], smaller: Callable[[Case], Iterable[Case]]
) -> Case:
    """Return a smaller case that still fails.

    `smaller` yields the case without each of its parts, in a fixed order. A part that was needed
    once is not tried again, because a run on a lab is slow.
    """
    needed = 0
    while True:
        for candidate in itertools.islice(smaller(case), needed, None):
            if fails(candidate):
                case = candidate
                break
            needed += 1
        else:
            return case


def shrink_steps(
    steps: Sequence[Step],
    fails: Callable[[list[Step]], bool],
    simpler: Callable[[Step], Iterable[Step]] = lambda _: (),
    *,
    keep_first: int = 0,
) -> list[Step]:
    """Return a sequence that still fails, and in which no step can be left out or simplified.

    `simpler` yields the simpler forms of a step. The first `keep_first` steps are only simplified.
    """

    def with_simpler_step(sequence: list[Step]) -> Iterator[list[Step]]:
        for at, step in enumerate(sequence):
            for replacement in simpler(step):
                yield [*sequence[:at], replacement, *sequence[at + 1 :]]

    best = list(steps)
    while True:
        before = best
        for size in _BLOCK_SIZES:
            for at in reversed(range(keep_first, len(best), size)):
                shorter = best[:at] + best[at + size :]
                if fails(shorter):
                    best = shorter
        best = shrink_case(best, fails, with_simpler_step)
        if best == before:
            return best
