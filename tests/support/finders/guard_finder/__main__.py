"""Plays a range of seeds with the guards off and on, and prints those that disagree."""

# ruff: noqa: T201

import argparse
import collections
import sys
import tempfile
import time
from concurrent.futures import as_completed
from pathlib import Path

from lab.namespaces import LabError
from tests.support.finders.arguments import SEEDS_HELP, parse_seeds, release_code
from tests.support.finders.guard_finder.case import Case, parse
from tests.support.finders.guard_finder.draw import draw
from tests.support.finders.guard_finder.runs import AGREES, DISAGREES, INCONCLUSIVE, running


def _cases(seeds: list[int], texts: str | None) -> dict[str, Case]:
    """Return the cases by their titles. Raises ValueError."""
    if texts:
        return {f"case {number}": parse(text) for number, text in enumerate(texts.split(";"), 1)}
    return {f"seed {seed}": draw(seed) for seed in seeds}


def _count_verdicts(
    cases: dict[str, Case], code: Path | None, args: argparse.Namespace
) -> collections.Counter[str]:
    verdicts = collections.Counter[str]()
    flags = f" ARGS='--release {args.release}'" if args.release else ""
    with running(list(cases.values()), args.labs, code) as futures:
        titles = dict(zip(futures, cases, strict=True))
        for future in as_completed(futures):
            title, result = titles[future], future.result()
            verdicts[result.verdict] += 1
            lines = [f"{title} ({cases[title]}) {result.verdict}"]
            if result.verdict != AGREES or args.case or args.verbose:
                again = f"make guard-finder CASE='{cases[title]}'{flags}"
                lines += [str(result), f"  repeat it with: {again}\n"]
            print("\n".join(lines), flush=True)
    return verdicts


def main() -> int:
    parser = argparse.ArgumentParser(prog="make guard-finder ARGS=", description=__doc__)
    parser.add_argument("--seeds", type=parse_seeds, default="10", help=SEEDS_HELP)
    parser.add_argument("--case", help="play these cases, with semicolons between them")
    parser.add_argument("--labs", type=int, default=3, help="labs that run at the same time")
    parser.add_argument("--release", help="run the daemons of this release or commit")
    parser.add_argument("--verbose", action="store_true", help="also print the cases that agree")
    args = parser.parse_args()
    if args.labs < 1:
        parser.error(f"--labs {args.labs}: give at least 1")
    began_s = time.monotonic()
    with tempfile.TemporaryDirectory() as directory:
        try:
            cases = _cases(args.seeds, args.case)
            code = release_code(args.release, Path(directory)) if args.release else None
        except (ValueError, LabError) as error:
            parser.error(str(error))
        verdicts = _count_verdicts(cases, code, args)
    print(
        f"{verdicts[DISAGREES]} of {len(cases)} cases disagree, and {verdicts[INCONCLUSIVE]} did "
        f"not work with the guards off, in {time.monotonic() - began_s:.0f} s"
    )
    # A run in which little could be compared has shown nothing.
    return int(verdicts[DISAGREES] > 0 or verdicts[INCONCLUSIVE] * 10 > len(cases))


if __name__ == "__main__":
    sys.exit(main())
