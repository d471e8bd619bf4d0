"""Measures the load of a large cluster on its leader: `python -m bench.scale [a b c ...]`.

    a  1 service x 100,000 tasks on 1,000 nodes
    b  100,000 services of one task on 1,000 nodes
    c  1 service x 100,000 tasks on 100,000 nodes
    d  10 services x 100,000 tasks on 10,000 nodes
    e  single tasks on 5,000 nearly full nodes
    f  like a, but with a constraint, and spread over racks
    g  10,000 agents with heartbeats, 1 % of 100,000 tasks failing each minute
    h  10 % of 1,000 nodes lost at once
    i  rolling updates: 1,000 tasks one at a time, and 10,000 tasks 100 at a time
    l  list 100,000 tasks
    v  a node's report and a placement among 10,000 volumes, compared with 100 volumes

The real store, orchestrator, allocator and scheduler run in one process. The agents are simulated,
and the Raft log is only a function call (`cluster.py`). a, b, c, d and f are measured in four
ways:

    decide    the scheduler's decisions alone: which node for each task
    schedule  all tasks from PENDING to ASSIGNED through the store, with encoding for the log
    bare      as `schedule`, but without the encoding, as in SwarmKit's own benchmark
    create    from the API's "create service" to the last task ASSIGNED, by several control loops

Each measurement runs in its own process, so that none is affected by the memory of another.
`--quick` uses a tenth of most numbers. docs/performance.md has results.

`--whole [SIZE]...` measures the whole product instead, at the sizes of a small company and at ten
times these (`whole.py`). A SIZE is a dimension such as `stacks`, or one row such as `stacks-50`.
The exit code is 1 if a row misses a goal of `goals.py`.
"""

import argparse
import asyncio
import itertools
import subprocess
import sys
from collections.abc import Awaitable, Callable, Sequence

import uvloop

from bench.scale import churn as living
from bench.scale import scheduling as placing
from bench.scale import volumes
from bench.scale.cluster import template
from bench.scale.scheduling import Load, Row
from common.host.memory_tuning import freeze_gc

Measure = Callable[[], Awaitable[Row | Sequence[Row]]]


def cases(part: int) -> dict[str, dict[str, Measure]]:
    """Return functions that measure, by the letter of the case and the part to measure.

    `part` makes the cases smaller: most numbers of services, tasks and nodes are divided by it.
    """

    def placed(case: str, load: Load) -> dict[str, Measure]:
        return {
            "decide": lambda: placing.decide(case, load),
            "schedule": lambda: placing.schedule(case, load),
            "bare": lambda: placing.bare(case, load),
            "create": lambda: placing.create(case, load),
        }

    many, nodes = 100_000 // part, 1_000
    choosy = Load(
        1, many, nodes, lambda: template(constraints=("node.labels.disk==ssd",), spread=_RACK)
    )
    return {
        "a": placed("a", Load(1, many, nodes)),
        "b": placed("b", Load(many, 1, nodes)),
        "c": placed("c", Load(1, many, many)),
        "d": placed("d", Load(10, many, 10_000 // part)),
        "e": {"more": lambda: placing.one_more("e", 5_000 // part, 20, 1000)},
        "f": placed("f", choosy),
        "g": {"steady": lambda: living.steady("g", 10_000 // part, 1000 // part, 100, 30.0)},
        "h": {
            "many": lambda: living.node_loss("h", nodes, 100, 1000 // part),
            "one": lambda: living.node_loss("h", nodes, 1, many // 10),
        },
        "i": {
            "1": lambda: living.rolling_update("i", many // 100, nodes, 1),
            "100": lambda: living.rolling_update("i", many // 10, nodes, 100),
        },
        "l": {"list": lambda: living.lists("l", many)},
        "v": {"changes": lambda: volumes.changes("v", 10_000 // part)},
    }


_RACK = ("node.labels.rack",)


def show(row: Row) -> None:
    cost = row.cost
    each = cost.wall_s / max(row.tasks, 1) * 1e6
    print(
        f"{row.case} {row.what:<26}{cost.wall_s:>9.2f} s{cost.cpu_s:>9.2f} s CPU"
        f"{cost.memory >> 20:>7} MiB{each:>9.1f} us each   {row.note}",
        flush=True,
    )


def measure(one: Measure) -> None:
    async def run() -> None:
        freeze_gc()  # exclude existing objects from garbage collection, as the daemon does
        rows = await one()
        for row in [rows] if isinstance(rows, Row) else rows:
            show(row)

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(run())


def measure_whole(parser: argparse.ArgumentParser, wanted: list[str], here: str) -> None:
    # Imported here, so that the other cases do not have the whole product in their memory.
    from bench.scale import goals, whole
    from bench.scale.sizes import SIZES

    if here:
        whole.print_row(here)
        return
    rows = [[name for name in SIZES if one in (name, name.partition("-")[0])] for one in wanted]
    if not all(rows):
        parser.error(f"{wanted[rows.index([])]} is not one of {', '.join(SIZES)}")
    whole.print_header()
    printed = {}
    for name in itertools.chain.from_iterable(rows or [list(SIZES)]):
        command = [sys.executable, "-m", "bench.scale", "--whole", "--here", name]
        ended = subprocess.run(command, check=False, stdout=subprocess.PIPE, text=True)
        print(ended.stdout, end="", flush=True)
        if ended.returncode:
            sys.exit(f"measurement {name} failed")
        printed[name] = ended.stdout
    if missed := list(goals.misses(printed, list(whole.OPERATIONS))):
        sys.exit("\n".join(missed))


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="bench.scale",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--quick", action="store_true", help="use a tenth of most numbers")
    parser.add_argument("--whole", action="store_true", help="run real daemons with all loops")
    parser.add_argument("--here", default="", help="make only this measurement, in this process")
    parser.add_argument("cases", nargs="*", help="letters, or one measurement such as a.decide")
    args = parser.parse_args()
    if args.whole:
        measure_whole(parser, args.cases, args.here)
        return
    known = cases(10 if args.quick else 1)
    if args.here:
        letter, _, kind = args.here.partition(".")
        measure(known[letter][kind])
        return
    for name in args.cases or known:
        letter, _, only = name.partition(".")
        for kind in [only] if only else known[letter]:
            command = [sys.executable, "-m", "bench.scale", "--here", f"{letter}.{kind}"]
            if subprocess.run(command + ["--quick"] * args.quick, check=False).returncode:
                sys.exit(f"measurement {letter}.{kind} failed")


if __name__ == "__main__":
    main()
