"""Prints what has become worse since a commit.

The exit code is 0 if nothing has, 1 if something has, and 2 if the comparison has failed.
"""

# ruff: noqa: T201

import argparse
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support.behaviour_diff.checkout import CannotCompare, extract, start_player
from tests.support.behaviour_diff.play_server import Reply
from tests.support.behaviour_diff.search import BaseFails, PlayBoth, Search
from tests.support.finders.arguments import SEEDS_HELP, parse_seeds
from tests.support.finders.cluster_finder.generator import generate
from tests.support.paths import ROOT
from tests.support.scenarios.text_format import Scenario


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="behaviour-diff", description=__doc__)
    parser.add_argument(
        "--base", required=True, metavar="COMMIT", help="the commit to compare with"
    )
    parser.add_argument(
        "--seeds", type=parse_seeds, default="100", help=f"{SEEDS_HELP} (default: 100)"
    )
    parser.add_argument("--no-shrink", action="store_true", help="do not shorten the scenarios")
    options = parser.parse_args(arguments)
    if not options.base:
        parser.error("name a commit, as in: make behaviour-diff BASE=main")
    if not options.seeds:
        parser.error("--seeds names no seed; write 0-0 for seed 0")
    try:
        with tempfile.TemporaryDirectory(prefix="shoal-base-") as directory:
            extract(options.base, Path(directory))
            return compare_code(Path(directory), ROOT, options.seeds, shrink=not options.no_shrink)
    except CannotCompare as error:
        print(f"Error: {error}", file=sys.stderr)
        return 2


def compare_code(base: Path, new: Path, seeds: Sequence[int], *, shrink: bool) -> int:
    with (
        start_player(base) as play_base,
        start_player(new) as play_new,
        ThreadPoolExecutor(1) as pool,
    ):

        def play_both(scenario: Scenario) -> tuple[Reply, Reply]:
            base_reply = pool.submit(play_base, scenario)
            new_reply = play_new(scenario)
            return base_reply.result(), new_reply

        return run(play_both, seeds, shrink=shrink)


def run(play_both: PlayBoth, seeds: Sequence[int], *, shrink: bool) -> int:
    """Print the report, and return the exit code."""
    search = Search(play_both)
    exit_code = 0
    for number, seed in enumerate(seeds, start=1):
        _show_progress(f"seed {number} of {len(seeds)}, {len(search.findings)} findings")
        try:
            search.try_scenario(seed, generate(seed))
        except BaseFails as error:
            print(f"Error: seed {seed}: {error}", file=sys.stderr)
            exit_code = 2
    if shrink:
        _show_progress("shrinking")
        search.shrink()
    _show_progress("")
    for text in search.report():
        print(text)
    for text in search.differences:
        print(f"Different, but perhaps not worse: {text}", file=sys.stderr)
    if search.skipped_steps:
        share = f"{search.skipped_steps} of {search.steps} steps"
        print(f"{share} were not compared, as they differ even on new clusters.", file=sys.stderr)
    return 1 if search.findings else exit_code


def _show_progress(text: str) -> None:
    if sys.stderr.isatty():
        print(f"\r\x1b[K{text}", end="", file=sys.stderr, flush=True)


if __name__ == "__main__":
    sys.exit(main())
