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

from lab import release
from lab.cluster import Cluster
from tests.support.finders.role_finder.runs import Finding, Run
from tests.support.finders.role_finder.shared_stack import SharedRun
from tests.support.finders.role_finder.world import planted

_KINDS = ("requests", "shared-stack")


def _code(version: str | None, directory: Path) -> Path:
    if version is None:
        return release.PRESENT
    release.COMMITS.setdefault(version, version)
    return release.extract(version, directory / "code")


def main() -> int:
    parser = argparse.ArgumentParser(prog="make role-finder", description=__doc__)
    parser.add_argument("--seed", type=int, help="run only this seed, and print its steps")
    parser.add_argument("--minutes", type=float, default=float("inf"), help="end after this time")
    parser.add_argument("--only", choices=_KINDS, help="leave out the other part of each seed")
    parser.add_argument("--release", help="run the daemon and command of this release or commit")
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
                code = _code(args.release, directory)
                world = lab.enter_context(planted(cluster, directory, args.release and code))
            parts = zip(_KINDS, (Run(world, seed), SharedRun(world, seed, code)), strict=True)
            runs = [run for kind, run in parts if args.only in (None, kind)]
            try:
                for run in runs:
                    run.run()
                    if args.seed is not None:
                        print(*run.log, sep="\n")
                print(f"seed {seed}: kept")
            except Finding as finding:
                print(finding)
                counts["findings"] += 1
                lab.close()  # the next seed needs a world in which nothing is broken
                world = None
            counts.update(sum((run.counts for run in runs), Counter(seeds=1)))
            sys.stdout.flush()
    print(", ".join(f"{count} {name}" for name, count in counts.items()))
    return int(counts["findings"] > 0)


if __name__ == "__main__":
    sys.exit(main())
