"""Plays a range of seeds, and prints those whose advice has not worked."""

# ruff: noqa: T201

import argparse
import sys
import tempfile
import time
from pathlib import Path

from lab.namespaces import LabError
from tests.support.finders.advice_finder import kinds, runs
from tests.support.finders.advice_finder.case import DEFAULT_SEEDS, Case, draw, parse
from tests.support.finders.advice_finder.runs import Result
from tests.support.finders.arguments import SEEDS_HELP, parse_seeds, release_code


def _cases(seeds: list[int], texts: str | None) -> dict[str, Case]:
    """Return the cases by their titles. Raises ValueError."""
    if texts:
        return {f"case {number}": parse(text) for number, text in enumerate(texts.split(";"), 1)}
    return {f"seed {seed}": draw(seed) for seed in seeds}


def _play(cases: dict[str, Case], code: Path | None, args: argparse.Namespace) -> list[Result]:
    try:
        results = runs.play(list(cases.values()), code)
    except (LabError, TimeoutError) as error:
        results = [Result(f"the lab has failed: {error}", "", set(), set())] * len(cases)
    flags = f" ARGS='--release {args.release}'" if args.release else ""
    for (title, case), result in zip(cases.items(), results, strict=True):
        print(f"{title} ({case}): {result.finding or 'clean'}", flush=True)
        if result.finding or args.case or args.verbose:
            again = f"repeat it with: make advice-finder CASE='{case}'{flags}"
            print(f"{result.course}\n  {again}\n", flush=True)
    return results


def _show_kinds(results: list[Result]) -> None:
    known = kinds.all_kinds()
    offered = kinds.kinds_of((words for result in results for words in result.offered), known)
    ran = kinds.kinds_of((words for result in results for words in result.ran), known)
    print(f"advice that was run: {', '.join(sorted(ran))}")
    print(f"seen, but never the first: {', '.join(sorted(offered - ran))}")
    print(f"never seen: {', '.join(sorted(known - offered))}")


def main() -> int:
    parser = argparse.ArgumentParser(prog="make advice-finder ARGS=", description=__doc__)
    parser.add_argument("--seeds", type=parse_seeds, default=DEFAULT_SEEDS, help=SEEDS_HELP)
    parser.add_argument("--case", help="play these cases, with semicolons between them")
    parser.add_argument("--release", help="run the daemons and command of this release or commit")
    parser.add_argument("--verbose", action="store_true", help="also print the clean cases")
    args = parser.parse_args()
    began_s = time.monotonic()
    with tempfile.TemporaryDirectory() as directory:
        try:
            cases = _cases(args.seeds, args.case)
            code = release_code(args.release, Path(directory)) if args.release else None
        except (ValueError, LabError) as error:
            parser.error(str(error))
        results = [result for some in runs.by_lab(cases) for result in _play(some, code, args)]
    _show_kinds(results)
    findings = sum(bool(result.finding) for result in results)
    print(f"{findings} of {len(cases)} cases have a finding, in {time.monotonic() - began_s:.0f} s")
    return int(findings > 0)


if __name__ == "__main__":
    sys.exit(main())
