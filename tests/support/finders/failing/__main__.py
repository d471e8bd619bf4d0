"""Lets the calls of operations fail, in a random order, and prints what is wrong afterwards."""

import argparse
import contextlib
import itertools
import os
import random
import re
import sys
import time
from collections import Counter
from collections.abc import Iterator

from lab.cluster import Cluster
from lab.namespaces import LabError
from tests.support.finders.failing.operations import OPERATIONS
from tests.support.finders.failing.trial import Bench, Case, bench


def _say(*lines: str) -> None:
    print(*lines, sep="\n    ", flush=True)  # noqa: T201


def _cases(machine: Bench, operations: list[str], only: str, rng: random.Random) -> list[Case]:
    """Return all cases. The operations take turns, and so do the calls with the same name."""
    lists = []
    for operation in operations:
        calls = machine.calls(operation)
        cases = [Case(operation, fault, call) for call in calls for fault in calls[call]]
        cases = [case for case in cases if re.search(only, str(case))]
        rng.shuffle(cases)
        rounds: Counter[str] = Counter()
        turn = {}
        for case in cases:
            name = str(case).rpartition("#")[0]
            rounds[name] += 1
            # Kills and cancellations take many times as long as errors.
            weight = (
                0.5 if name.endswith("await ") else 5 if case.fault in ("kill", "cancel") else 1
            )
            turn[case] = (rounds[name] - rng.random()) * weight
        lists.append(sorted(cases, key=turn.__getitem__))
    return [case for row in itertools.zip_longest(*lists) for case in row if case]


def _results(given: argparse.Namespace, seed: int) -> Iterator[tuple[Case, bool, list[str]]]:
    """Run the cases of a seed. If one of them ruins the machine, go on with a new machine."""
    rng = random.Random(seed)
    cases = iter(given.case) if given.case else None
    last = None
    while True:
        with bench(Cluster(f"failing{os.getpid()}"), given.settle) as machine:
            if cases is None:
                found = _cases(machine, given.operation or [*OPERATIONS], given.only, rng)
                _say(f"seed {seed}: {len(found)} cases")
                cases = iter(found)
            for case in cases:
                try:
                    result = machine.run(case, restart=given.restart or rng.random() < 0.03)
                except LabError as error:
                    yield case, True, [f"unusable, perhaps since {last}: {error}"]
                    break
                last = case
                yield case, result.has_hit, result.problems
                if any(re.match("lost|leaked: [^f]", line) for line in result.problems):
                    break
            else:
                return


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--case", type=Case.parse, action="append", help="repeat this case")
    parser.add_argument("--operation", choices=OPERATIONS, action="append", help="default: all")
    parser.add_argument("--only", default="", help="a regular expression that cases must contain")
    parser.add_argument("--seed", type=int, help="run this seed only; default: without end")
    parser.add_argument("--restart", action="store_true", help="restart after each case")
    parser.add_argument("--minutes", type=float, default=float("inf"))
    parser.add_argument("--settle", type=float, default=10, help="seconds that clean-ups may take")
    given = parser.parse_args()
    is_once = given.case or given.seed is not None
    seeds = [given.seed or 0] if is_once else itertools.count(random.randrange(10**9))
    began, hit, missed, failed = time.monotonic(), 0, 0, 0
    with contextlib.suppress(KeyboardInterrupt):
        for seed in seeds:
            with contextlib.closing(_results(given, seed)) as results:
                for case, has_hit, problems in results:
                    hit, missed, failed = (
                        hit + has_hit,
                        missed + (not has_hit),
                        failed + bool(problems),
                    )
                    if problems:
                        _say(f"FAILED. Repeat it: make failing CASE='{case}'", *problems)
                    elif (hit + missed) % 100 == 0:
                        _say(f"{hit} cases so far")
                    if time.monotonic() - began > given.minutes * 60:
                        raise KeyboardInterrupt
    minutes = (time.monotonic() - began) / 60
    _say(
        f"{hit} cases in {minutes:.1f} minutes; {failed} failed; {missed} calls did not come again"
    )
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
