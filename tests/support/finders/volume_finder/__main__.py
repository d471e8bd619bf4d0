"""Runs a range of seeds on several processes, and prints the shrunk sequences that fail."""

# ruff: noqa: T201

import argparse
import collections
import gc
import os
import re
import sys
import time

from tests.support.finders.arguments import SEEDS_HELP, parse_seeds
from tests.support.finders.pools import forked_pool
from tests.support.finders.volume_finder.draw import sequence
from tests.support.finders.volume_finder.runs import run, shrink


def _try(seed: int) -> tuple[str, float]:
    """Return the finding without its names and numbers, and the seconds of CPU time."""
    start = time.process_time()
    broken = run(sequence(seed)).broken
    text = re.sub(r"shop[_:]\S+|/srv/\S+|\S*\d\S*", "…", str(broken or ""))
    return text[:120], time.process_time() - start


def _shrunk(seed: int) -> str:
    steps = shrink(sequence(seed))
    return f"STEPS='{'; '.join(steps)}'\n    {run(steps).broken}"


def _replay(steps: list[str]) -> int:
    outcome = run(steps)
    print(*outcome.log, outcome.broken or "the promise was kept", sep="\n")
    return int(outcome.broken is not None)


def main() -> int:
    parser = argparse.ArgumentParser(prog="make volume-finder ARGS=", description=__doc__)
    parser.add_argument("--seeds", type=parse_seeds, default="100", help=SEEDS_HELP)
    parser.add_argument("--steps", help="replay these steps, with semicolons between them")
    parser.add_argument("--processes", type=int, default=os.cpu_count())
    parser.add_argument("--shrink", type=int, default=1, help="cases to shrink for each finding")
    args = parser.parse_args()
    if args.steps:
        return _replay([step.strip() for step in args.steps.split(";")])
    seeds = args.seeds
    found, seconds = collections.defaultdict(list), 0.0
    gc.freeze()  # or the collector reads all modules again and again
    with forked_pool(args.processes) as pool:
        for seed, (text, took) in zip(seeds, pool.map(_try, seeds), strict=True):
            seconds += took
            if text:
                found[text].append(seed)
                print(f"seed {seed}: {text}", flush=True)
        failed = sum(map(len, found.values()))
        print(
            f"{failed} of {len(seeds)} sequences failed; {seconds / len(seeds):.2f} s of CPU each"
        )
        cases = [(seed, len(alike)) for alike in found.values() for seed in alike[: args.shrink]]
        for (seed, count), text in zip(cases, pool.map(_shrunk, dict(cases)), strict=True):
            print(f"\nseed {seed}, one of {count} alike: make volume-finder {text}", flush=True)
    return int(bool(found))


if __name__ == "__main__":
    sys.exit(main())
