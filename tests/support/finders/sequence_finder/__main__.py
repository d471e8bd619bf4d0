"""Plays drawn sequences, and shrinks those that break a rule; or plays one, with its output."""

# ruff: noqa: T201

import argparse
import asyncio
import concurrent.futures
import functools
import gc
import sys
from collections.abc import Sequence

from tests.support.finders.arguments import SEEDS_HELP, parse_seeds
from tests.support.finders.sequence_finder.judge import Finding, findings
from tests.support.finders.sequence_finder.play import Outcome, play
from tests.support.finders.sequence_finder.steps import draw_steps, simpler
from tests.support.finders.shrinking import shrink_steps
from tests.support.simulation.virtual_time import VirtualTimeLoop


def _play_twice(steps: Sequence[str]) -> list[list[Outcome]]:
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        return [runner.run(play(steps, with_detours=choice)) for choice in (False, True)]


def _first_finding(steps: Sequence[str]) -> Finding | None:
    try:
        return next(findings(*_play_twice(steps)), None)
    except (AssertionError, ExceptionGroup) as error:
        return Finding("error", repr(error))


def _report(seed: int, *, shrinks: bool) -> str:
    steps = draw_steps(seed)
    if (found := _first_finding(steps)) is None:
        return ""
    same = [found]

    def fails(shorter: list[str]) -> bool:
        other = _first_finding(shorter)
        if other is None or other.rule != found.rule:
            return False
        same.append(other)
        return True

    if shrinks:
        steps = shrink_steps(steps, fails, simpler, keep_first=1)
    command = f"make sequence-finder STEPS='{' '.join(steps)}'"
    return f"seed {seed}: {command}\n    {found.rule}: {same[-1].text}"


def main() -> int:
    parser = argparse.ArgumentParser(prog="make sequence-finder ARGS=", description=__doc__)
    parser.add_argument("--seeds", type=parse_seeds, default="100", help=SEEDS_HELP)
    parser.add_argument("--steps", type=str.split, help="such as 'with:migrate push:db down'")
    parser.add_argument("--no-shrink", action="store_true")
    parser.add_argument("--processes", type=int)
    args = parser.parse_args()
    gc.freeze()  # or the collector reads all modules again and again
    if args.steps:
        runs = _play_twice(args.steps)
        for title, outcomes in zip(("Directly:", "With detours:"), runs, strict=True):
            print(title, *(outcome.output for outcome in outcomes), sep="\n")
        broken = [": ".join(finding) for finding in findings(*runs)]
        print(*broken or ["the rules were kept"], sep="\n")
        return int(bool(broken))
    report = functools.partial(_report, shrinks=not args.no_shrink)
    failed = 0
    with concurrent.futures.ProcessPoolExecutor(args.processes) as pool:
        for text in filter(None, pool.map(report, args.seeds)):
            failed += 1
            print(text, flush=True)
    print(f"{failed} of {len(args.seeds)} seeds failed")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
