"""Runs a range of seeds on several processes, and prints the shrunk sequences that fail."""

# ruff: noqa: T201

import argparse
import collections
import gc
import os
import sys
import time

from tests.support.finders.arguments import SEEDS_HELP, parse_seeds
from tests.support.finders.pools import forked_pool
from tests.support.finders.project_finder.draw import sequence
from tests.support.finders.project_finder.runs import run, shrink


def _try(seed: int) -> str:
    return run(sequence(seed)).kind


def _shrunk(seed: int) -> str:
    steps = shrink(sequence(seed))
    return f"STEPS='{'; '.join(steps)}'\n    {run(steps).broken}"


def _replay(steps: list[str]) -> int:
    result = run(steps)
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
    seeds_by_kind = collections.defaultdict(list)
    start_s = time.monotonic()
    gc.freeze()  # or the collector reads all modules again and again
    with forked_pool(args.processes) as pool:
        for seed, kind in zip(seeds, pool.map(_try, seeds), strict=True):
            if kind:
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
