"""Runs a check with random seeds: a few fixed ones in `make test`, and new ones in `make exact`."""

import os
from collections.abc import Callable

FIRST = int(os.environ.get("FIRST", 0))


def for_seeds(check: Callable[[int], object], count: int) -> None:
    """Call `check` with `count` seeds. A failure says how to repeat it.

    In the environment, TIMES multiplies `count`, FIRST is the first seed, and SEED the only one.
    """
    one, times = os.environ.get("SEED"), int(os.environ.get("TIMES", 1))
    for seed in [int(one)] if one else range(FIRST, FIRST + count * times):
        try:
            check(seed)
        except Exception as error:
            test = os.environ["PYTEST_CURRENT_TEST"].removesuffix(" (call)")
            error.add_note(f"repeat it with: SEED={seed} .venv/bin/pytest '{test}'")
            raise
