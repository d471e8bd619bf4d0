"""Runs new seeds on a lab machine until Ctrl-C, and prints the steps of each finding."""

# ruff: noqa: T201

import argparse
import contextlib
import itertools
import os
import random
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from lab.cluster import Cluster
from tests.support.finders.role_finder.runs import Finding, Run
from tests.support.finders.role_finder.world import planted


def main() -> int:
    parser = argparse.ArgumentParser(prog="make role-finder", description=__doc__)
    parser.add_argument("--seed", type=int, help="run only this seed, and print its steps")
    parser.add_argument("--minutes", type=float, default=float("inf"), help="end after this time")
    args = parser.parse_args()
    first = random.SystemRandom().randrange(10**9)
    seeds = itertools.count(first) if args.seed is None else iter([args.seed])
    end, counts = time.monotonic() + args.minutes * 60, Counter(seeds=0, findings=0)
    with contextlib.suppress(KeyboardInterrupt), contextlib.ExitStack() as lab:
        world = None
        for seed in itertools.takewhile(lambda _: time.monotonic() < end, seeds):
            if world is None:
                directory = Path(lab.enter_context(tempfile.TemporaryDirectory()))
                cluster = Cluster(f"role-finder-{os.getpid()}")
                lab.callback(cluster.down)
                world = lab.enter_context(planted(cluster, directory))
            run = Run(world, seed)
            try:
                run.run()
                print(*(run.log if args.seed is not None else ()), f"seed {seed}: kept", sep="\n")
            except Finding as finding:
                print(finding)
                counts["findings"] += 1
                lab.close()  # the next seed needs a world in which nothing is broken
                world = None
            counts.update(run.counts, seeds=1)
            sys.stdout.flush()
    print(", ".join(f"{count} {name}" for name, count in counts.items()))
    return int(counts["findings"] > 0)


if __name__ == "__main__":
    sys.exit(main())
