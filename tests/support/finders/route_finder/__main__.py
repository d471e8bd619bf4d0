"""Runs a range of seeds with each version of HAProxy, and prints those that disagree."""

# ruff: noqa: T201

import argparse
import os
import shlex
import sys
import time
from pathlib import Path

from tests.support.finders.arguments import SEEDS_HELP, parse_seeds
from tests.support.finders.route_finder import runs
from tests.support.finders.route_finder.case import draw
from tests.support.finders.route_finder.ends import Finding
from tests.support.local_proxy import PROGRAMS


def _count_findings(name: str, program: Path, seeds: list[int], stall_s: float) -> int:
    began_s, findings = time.monotonic(), 0
    for seed in seeds:
        replay = f"make route-finder SEEDS={seed}-{seed} HAPROXY={shlex.quote(name)}"
        try:
            runs.run(draw(seed), program, stall_s)
        except Finding as finding:
            findings += 1
            print(f"seed {seed} disagrees: {draw(seed)}\n{finding}\n    {replay}\n", flush=True)
        except Exception as error:
            error.add_note(replay)
            raise
    number = ".".join(map(str, runs.version(program)))
    took_s = time.monotonic() - began_s
    print(f"HAProxy {number}: {findings} of {len(seeds)} seeds disagree, in {took_s:.0f} s")
    return findings


def main() -> int:
    parser = argparse.ArgumentParser(prog="make route-finder ARGS=", description=__doc__)
    add = parser.add_argument
    add("--seeds", type=parse_seeds, default="300", help=SEEDS_HELP)
    add("--haproxy", help=f"{', '.join(PROGRAMS)} or a program's path (default: the first two)")
    add("--stall", type=float, default=runs.STALL_S, help="the seconds that end a stall")
    args = parser.parse_args()
    names = [args.haproxy] if args.haproxy else list(PROGRAMS)
    programs = {name: PROGRAMS.get(name, Path(name).absolute()) for name in names}
    for program in programs.values():
        if not os.access(program, os.X_OK):
            parser.error(f"{program} is not a program")
    counts = [_count_findings(*each, args.seeds, args.stall) for each in programs.items()]
    return int(any(counts))


if __name__ == "__main__":
    sys.exit(main())
