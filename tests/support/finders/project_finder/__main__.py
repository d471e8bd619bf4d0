"""Runs a range of seeds on several processes, and prints the shrunk sequences that fail."""

# ruff: noqa: T201

import argparse
import collections
import concurrent.futures
import gc
import os
import sys
import time

from tests.support.finders.arguments import SEEDS_HELP, parse_seeds
from tests.support.finders.project_finder.draw import sequence
from tests.support.finders.project_finder.runs import open_finder

_BATCH = 50  # seeds for one start of the daemon


def _try(seeds: list[int]) -> dict[int, str]:
    """Return the kind of finding for each seed that fails."""
    with open_finder() as finder:
        kinds = {seed: finder.run(sequence(seed)).kind for seed in seeds}
    return {seed: kind for seed, kind in kinds.items() if kind}


def _shrunk(seed: int) -> str:
    with open_finder() as finder:
        steps = finder.shrink(sequence(seed))
        return f"STEPS='{'; '.join(steps)}'\n    {finder.run(steps).broken}"


def _replay(steps: list[str]) -> int:
    with open_finder() as finder:
        result = finder.run(steps)
    print(*result.log, result.broken or "the rules were kept", sep="\n")
    return int(result.broken is not None)


def main() -> int:
    parser = argparse.ArgumentParser(prog="make project-finder ARGS=", description=__doc__)
    parser.add_argument("--seeds", type=parse_seeds, default="200", help=SEEDS_HELP)
    parser.add_argument("--steps", help="replay these steps, with semicolons between them")
    parser.add_argument("--processes", type=int, default=os.cpu_count())
    parser.add_argument("--shrink", type=int, default=1, help="cases to shrink for each finding")
    args = parser.parse_args()
    if args.steps:
        return _replay([step.strip() for step in args.steps.split(";")])
    seeds = args.seeds
    batches = [seeds[at : at + _BATCH] for at in range(0, len(seeds), _BATCH)]
    seeds_by_kind = collections.defaultdict(list)
    start_s = time.monotonic()
    gc.freeze()  # or the collector reads all modules again and again
    with concurrent.futures.ProcessPoolExecutor(args.processes) as pool:
        for kinds in pool.map(_try, batches):
            for seed, kind in kinds.items():
                seeds_by_kind[kind].append(seed)
                print(f"seed {seed}: {kind}", flush=True)
        failed = sum(map(len, seeds_by_kind.values()))
        print(f"{failed} of {len(seeds)} sequences failed, in {time.monotonic() - start_s:.0f} s")
        counts = {
            seed: len(alike) for alike in seeds_by_kind.values() for seed in alike[: args.shrink]
        }
        for (seed, count), text in zip(counts.items(), pool.map(_shrunk, counts), strict=True):
            print(f"\nseed {seed}, one of {count} alike: make project-finder {text}", flush=True)
    return int(bool(seeds_by_kind))


if __name__ == "__main__":
    sys.exit(main())
