"""Runs a check with random seeds: a few fixed ones in `make test`, and new ones in `make exact`."""

import os
from collections.abc import Callable


def for_seeds(check: Callable[[int], object], count: int) -> None:
    """Call `check` with `count` seeds. A failure says how to repeat it.

    In the environment, TIMES multiplies `count`, FIRST is the first seed, and SEED the only one.
    """
    first, times = int(os.environ.get("FIRST", 0)), int(os.environ.get("TIMES", 1))
    one = os.environ.get("SEED")
    for seed in [int(one)] if one else range(first, first + count * times):
        try:
            check(seed)
        except Exception as error:
            test = os.environ["PYTEST_CURRENT_TEST"].removesuffix(" (call)")
            error.add_note(f"repeat it with: SEED={seed} .venv/bin/pytest '{test}'")
            raise
