"""Plays drawn cases, and prints those that break a rule; or plays one, and prints its timeline."""

# ruff: noqa: T201

import argparse
import concurrent.futures
import gc
import sys

from tests.support.finders.arguments import SEEDS_HELP, parse_seeds
from tests.support.finders.outage_finder.case import Case, draw_case, parse_case
from tests.support.finders.outage_finder.judge import findings
from tests.support.finders.outage_finder.play import play


def _judge(case: Case) -> list[str]:
    try:
        return list(findings(case))
    except (AssertionError, ExceptionGroup) as error:
        return [f"error: {error!r}"]


def main() -> int:
    parser = argparse.ArgumentParser(prog="make outage-finder ARGS=", description=__doc__)
    parser.add_argument("--seeds", type=parse_seeds, default="100", help=SEEDS_HELP)
    parser.add_argument("--case", type=parse_case, help="such as 'stop-first drain m3 hang:m1@-5'")
    parser.add_argument("--processes", type=int)
    args = parser.parse_args()
    gc.freeze()  # or the collector reads all modules again and again
    if args.case:
        for at_s, state in play(args.case).timeline:
            print(f"{at_s:7.2f}  {state}")
        broken = _judge(args.case)
        print(*broken or ["the rules were kept"], sep="\n")
        return int(bool(broken))
    cases = [draw_case(seed) for seed in args.seeds]
    failed = 0
    with concurrent.futures.ProcessPoolExecutor(args.processes) as pool:
        for case, broken in zip(cases, pool.map(_judge, cases), strict=True):
            if broken:
                failed += 1
                print(f"make outage-finder CASE='{case}'", *broken, sep="\n    ", flush=True)
    print(f"{failed} of {len(cases)} cases failed")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
