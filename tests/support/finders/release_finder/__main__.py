"""Runs a range of seeds on one lab, and prints what has happened in those that disagree."""

# ruff: noqa: T201

import argparse
import os
import sys
import tempfile
import time
from concurrent.futures import as_completed
from pathlib import Path

from lab import release
from lab.cluster import Cluster
from tests.support.finders.arguments import SEEDS_HELP, parse_seeds
from tests.support.finders.release_finder.case import Case, draw, parse
from tests.support.finders.release_finder.runs import Finding, running

# These wait for long time limits.
_SLOW_CHANGES = ("wrong-port", "loopback", "wrong-route", "hang", "no-port")


def _cases(seeds: list[int], texts: str | None) -> dict[str, Case]:
    """Return the cases by their titles. Raises ValueError."""
    if texts:
        return {f"case {number}": parse(text) for number, text in enumerate(texts.split(";"), 1)}
    return {f"seed {seed}": draw(seed) for seed in seeds}


def _count_findings(
    cluster: Cluster, cases: dict[str, Case], code: Path | None, args: argparse.Namespace
) -> int:
    titles = sorted(cases, key=lambda title: cases[title].change not in _SLOW_CHANGES)
    findings = 0
    with running(cluster, [cases[title] for title in titles], args.stacks, code) as results:
        titles_by_result = dict(zip(results, titles, strict=True))
        for result in as_completed(results):
            title = titles_by_result[result]
            try:
                log = result.result()
            except Finding as finding:
                findings += 1
                print(f"{title} ({cases[title]}) disagrees: {finding}\n", flush=True)
            else:
                print(f"{title} ({cases[title]}) agrees", flush=True)
                if args.case or args.verbose:
                    print(log, flush=True)
    return findings


def main() -> int:
    parser = argparse.ArgumentParser(prog="make release-finder ARGS=", description=__doc__)
    parser.add_argument("--seeds", type=parse_seeds, default="30", help=SEEDS_HELP)
    parser.add_argument("--case", help="run these cases, with semicolons between them")
    parser.add_argument("--stacks", type=int, default=30, help="cases that run at the same time")
    parser.add_argument("--release", choices=release.COMMITS, help="run the daemons of a release")
    parser.add_argument("--verbose", action="store_true", help="also print the cases that agree")
    args = parser.parse_args()
    try:
        cases = _cases(args.seeds, args.case)
    except ValueError as error:
        parser.error(str(error))
    began_s = time.monotonic()
    cluster = Cluster(f"release-finder-{os.getpid()}")
    with tempfile.TemporaryDirectory() as directory:
        code = release.extract(args.release, Path(directory, "code")) if args.release else None
        try:
            findings = _count_findings(cluster, cases, code, args)
        finally:
            cluster.down()
    print(f"{findings} of {len(cases)} cases disagree, in {time.monotonic() - began_s:.0f} s")
    return int(findings > 0)


if __name__ == "__main__":
    sys.exit(main())
