"""Chooses the seeds of the simulations of whole clusters: a few in CI, and more in `make sim`."""

import os

_COST = 100  # one of their runs counts as so many of `SEEDS`


def chaos_seeds(variable: str, usual: int) -> list[int]:
    """In the environment, SEED is the only seed, and `variable` is the number of seeds."""
    if seed := os.environ.get("SEED"):
        return [int(seed)]
    share = int(os.environ.get("SEEDS") or 0) // _COST
    return list(range(int(os.environ.get(variable) or max(usual, share))))
