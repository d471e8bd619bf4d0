"""Compares today's CPU time with that of a release: `python -m bench.regression [PART]...`.

    scale     some cases of `bench.scale`
    whole     some sizes of `bench.scale --whole`: the leader's time for all operations
    growth    today's `bench.scale --whole` alone: some dimensions have to meet its goals
    store     `bench.store` with 10,000 services
    main-job  starts, updates and lists tasks on three lab machines; needs root
    release   deploys changed lines as `bench.release` does; needs root, haproxy and sshd

Both versions run at once on one core, and so take turns in the kernel's time slices. `scale`,
`whole` and `store` call the inside of the code, so each version runs its own copy of them. The exit
code is 1 if the median turn takes more than 1.15 times the CPU time of the release, or if `growth`
misses a goal. Among 50 stacks, an idle minute and a drain have lower limits beside 0.8.0.
"""

import argparse
import compileall
import contextlib
import multiprocessing
import os
import re
import resource
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench.lab_service import NETWORK, LabService, cpu_time
from bench.release import shoal_site
from bench.scale import goals
from common.release_versions import is_older
from lab import release
from lab.cluster import Cluster
from lab.machine import Machine
from lab.namespaces import LabError
from lab.scenario import SERVICE, Scenario
from tests.support.finders.arguments import release_code

LIMIT = 1.15
# The goals among 50 stacks: an idle minute of 300 ms where 0.8.0 takes 908, and a drain of 1 s
# where it takes 5.9. They are ratios, because the times themselves follow the speed of the host.
GOALS_RELEASE = "0.8.0"
GOALS = {"stacks-50, idle minute": 300 / 908, "stacks-50, drain": 1 / 5.9}
TURNS = 3
SCALE_CASES = {
    "100,000 tasks of one service": "a.create",
    "10,000 services": "b.create --quick",
    "update of 10,000 tasks": "i.100",
}
WHOLE_SIZES = ("stacks-5", "stacks-50", "volumes-500")
WHOLE_SINCE = "0.8.0"
# A release can be so much slower at these sizes that a comparison would hide a new loss.
GROWTH_SIZES = ("stacks", "volumes", "routes", "chain", "largest-service")
STORE = """
import asyncio, time
from bench import store

store.ROUNDS = 10_000  # so that filling the store is the smaller part
began = time.process_time()
asyncio.run(store.measure(10_000))
print(time.process_time() - began)
"""
IDLE_MINUTES = 5  # averaged for a goal, because one minute's ratio varies by 10 %
# Prints an empty line before each operation and each idle minute, and waits for one.
WHOLE = """
import sys
from bench.scale import whole

def in_step(operate, times):
    async def wait_and_operate(operations):
        for _ in range(times):
            print(file=sys.__stdout__, flush=True)
            sys.__stdin__.readline()
            await operate(operations)
    return wait_and_operate

for name, each in whole.OPERATIONS.items():
    whole.OPERATIONS[name] = in_step(each, int(sys.argv[2]) if name == "idle minute" else 1)
print(*whole.OPERATIONS, sep=";")
whole.print_row(sys.argv[1])
"""
SHOAL = "from cli.start import main; main()"

Figures = dict[str, float]  # what was measured -> seconds of CPU time
Meet = Callable[[], object]  # waits until the other version has come as far
Measure = Callable[[Path, Meet], Figures]  # takes the directory of a version's code


class Comparison(NamedTuple):
    """One figure of both versions, in one turn."""

    what: str
    before: float
    now: float

    @property
    def ratio(self) -> float:
        return self.now / self.before

    def is_slower(self, version: str) -> bool:
        """Whether the ratio is over its limit, if `before` is the time of `version`."""
        return self.ratio > (GOALS.get(self.what, LIMIT) if version == GOALS_RELEASE else LIMIT)


def compare(before: Sequence[Figures], now: Sequence[Figures]) -> list[Comparison]:
    """Return each figure's turn with the median ratio. Raises ValueError if one is missing."""
    turns = [*before, *now]
    names = dict.fromkeys(name for turn in turns for name in turn)
    if not (before and now and names):
        raise ValueError("a version was not measured")
    for name in names:
        if any(turn.get(name, 0) <= 0 for turn in turns):
            raise ValueError(f"a turn has no CPU time for {name!r}")

    def median(name: str) -> Comparison:
        pairs = zip(before, now, strict=True)
        rows = [Comparison(name, old[name], new[name]) for old, new in pairs]
        return sorted(rows, key=lambda row: row.ratio)[len(rows) // 2]

    return [median(name) for name in names]


def on_one_core(measure: Measure, old: Path, turns: int) -> list[Comparison]:
    """Measure both versions at once.

    On a shared host, the same work takes a third more or less CPU time from one minute to the
    next. Processes that share a core meet the same speed.
    """
    pairs = [_turn(measure, old) for _ in range(turns)]
    return compare([before for before, _ in pairs], [now for _, now in pairs])


def _turn(measure: Measure, old: Path) -> list[Figures]:
    # Each version needs a process, because the kernel adds up the CPU time of a process's children.
    with multiprocessing.Manager() as shared, ProcessPoolExecutor(2) as processes:
        both = shared.Barrier(2)
        sides = [processes.submit(_side, measure, code, both) for code in (old, release.PRESENT)]
    for side in sides:
        error = side.exception()
        if error and not isinstance(error, threading.BrokenBarrierError):
            raise error
    return [side.result() for side in sides]


def _side(measure: Measure, code: Path, both: threading.Barrier) -> Figures:
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    try:
        both.wait()
        return measure(code, both.wait)
    except BaseException:
        both.abort()  # or the other version would wait for ever, and keep its lab
        raise


def scale(what: str, code: Path, meet: Meet) -> Figures:
    said = _python(code, "-m", "bench.scale", "--here", *SCALE_CASES[what].split())
    return {what: _cpu_s(said)}


def whole(size: str, code: Path, meet: Meet) -> Figures:
    """Both versions begin each operation together, or a short one could meet another speed."""
    with_goals = [what for what in GOALS if what.startswith(f"{size},")]
    idle_minutes = IDLE_MINUTES if with_goals else 1
    command, said = [sys.executable, "-c", WHOLE, size, str(idle_minutes)], []
    pipe = subprocess.PIPE
    with subprocess.Popen(command, cwd=code, stdin=pipe, stdout=pipe, text=True) as child:
        assert child.stdin is not None
        assert child.stdout is not None
        for line in child.stdout:
            if line.strip():
                said.append(line.strip())
            else:
                meet()
                print(file=child.stdin, flush=True)
    if child.returncode:
        raise subprocess.CalledProcessError(child.returncode, f"bench.scale --whole {size}")
    operations, row = said
    times = zip(operations.split(";"), goals.cells(row), strict=True)
    single = {f"{size}, {operation}": cpu_ms / 1000 for operation, (cpu_ms, _) in times}
    single[f"{size}, idle minute"] /= idle_minutes
    return {size: _cpu_s(row)} | {what: single[what] for what in with_goals}


def _cpu_s(said: str) -> float:
    return sum(map(float, re.findall(r"([\d.]+) s CPU", said)))


def store(code: Path, meet: Meet) -> Figures:
    return {"writes, reads and watchers": float(_python(code, "-c", STORE))}


def main_job(code: Path, meet: Meet) -> Figures:
    with _lab(code) as cluster:
        cluster.up(3)
        story, first = Scenario(cluster, lambda line: None), cluster.machines[0]
        story.load_images()
        first.api.post("/networks/create", {"Name": NETWORK, "Driver": "overlay"})
        service = LabService(story, 30)
        meet()
        before = cpu_time(cluster.machines)
        # Docker's default. Larger batches drift apart by chance, and then need up to twice as many
        # writes, which would hide the difference between the versions.
        create = partial(service.create, at_a_time=1)
        for step in (create, service.update, service.update):
            step()
            meet()
        daemons = cpu_time(cluster.machines) - before
        before = _commands_cpu_time()
        for command in ("node ls", "service ls", f"service ps {SERVICE}") * 3:
            _python(code, "-c", SHOAL, "-H", first.host, *command.split())
            meet()
        commands = _commands_cpu_time() - before
    return {"daemons: 30 tasks, two updates": daemons, "commands that list": commands}


def small_release(code: Path, meet: Meet) -> Figures:
    with _lab(code) as cluster:
        site = shoal_site(cluster, large=False)
        site.shell.environment["PYTHONPATH"] = str(code)
        site.deploy("first")
        meet()
        daemons, commands = cpu_time(cluster.machines), _commands_cpu_time()
        for line in ("second", "third"):
            site.deploy(line)
            meet()
        commands = _commands_cpu_time() - commands
        daemons = cpu_time(cluster.machines) - daemons
    return {"daemons: two changed lines": daemons, "stack deploy": commands}


PARTS: dict[str, list[Measure]] = {
    "scale": [partial(scale, what) for what in SCALE_CASES],
    "whole": [partial(whole, size) for size in WHOLE_SIZES],
    "growth": [],  # compares nothing
    "store": [store],
    "main-job": [main_job],
    "release": [small_release],
}
NEED_ROOT = ("main-job", "release")


def _python(code: Path, *arguments: str) -> str:
    """Run Python with the modules in `code`, and return its output."""
    return subprocess.check_output([sys.executable, *arguments], cwd=code, text=True)


def _commands_cpu_time() -> float:
    """Return the CPU seconds of the child processes that have ended. Daemons are no children."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


@contextlib.contextmanager
def _lab(daemon_code: Path) -> Iterator[Cluster]:
    class MachineWithCode(Machine):
        def start_daemon(self, deadline_s: float = 30, *, code: Path | None = None) -> None:
            super().start_daemon(deadline_s, code=daemon_code)

    cluster = Cluster("regression-now" if daemon_code == release.PRESENT else "regression-old")
    cluster.down()
    cluster.machine_type = MachineWithCode
    try:
        yield cluster
    finally:
        cluster.down()


def _code_with_benchmarks(version: str, directory: Path) -> Path:
    """Raises LabError if git does not have `version`."""
    code = release_code(version, directory)
    git = ["git", "-C", str(release.PRESENT), "archive", release.COMMITS[version]]
    archive = subprocess.check_output([*git, "bench", "lab", "tests/__init__.py", "tests/support"])
    subprocess.run(["tar", "-xC", code], input=archive, check=True)
    if not (code / "bench/scale/whole.py").exists():  # 0.8.0 has none of its own
        for name in ("__main__.py", "goals.py", "meter.py", "sizes.py", "whole.py"):
            shutil.copy(release.PRESENT / "bench/scale" / name, code / "bench/scale")
    # Both versions get compiled modules, or one would pay for compiling them at each start.
    for package in code.iterdir():
        for root in (code, release.PRESENT):
            compileall.compile_dir(root / package.name, quiet=2)
    return code


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="bench.regression",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--release", default=release.LAST, help="or a commit; default: %(default)s")
    parser.add_argument("parts", nargs="*", metavar="PART", help="default: all")
    parser.add_argument(
        "--turns", type=int, choices=range(1, 10), default=TURNS, metavar="1…9", help="default: 3"
    )
    args = parser.parse_args()
    lacks_whole = args.release in release.COMMITS and is_older(args.release, WHOLE_SINCE)
    args.parts = args.parts or [part for part in PARTS if part != "whole" or not lacks_whole]
    for part in args.parts:
        if part == "whole" and lacks_whole:
            parser.error(f"whole needs the commands of {WHOLE_SINCE}: name a later release")
        if part not in PARTS:
            parser.error(f"{part} is not one of {', '.join(PARTS)}")
        if part in NEED_ROOT and os.geteuid():
            parser.error(f"{part} makes namespaces: run it as root")
    return args


def main() -> None:
    args = _arguments()
    slower = []
    with tempfile.TemporaryDirectory() as directory:
        try:
            old = _code_with_benchmarks(args.release, Path(directory))
        except LabError as error:
            sys.exit(str(error))
        title = f"seconds of CPU time, median of {args.turns}"
        print(f"{title:<44}{args.release[:10]:>10}{'now':>8}{'ratio':>8}", flush=True)
        for part in args.parts:
            rows = (row for measure in PARTS[part] for row in on_one_core(measure, old, args.turns))
            for row in rows:
                line = (
                    f"{part:<10}{row.what:<34}{row.before:>10.2f}{row.now:>8.2f}{row.ratio:>8.2f}"
                )
                is_slower = row.is_slower(args.release)
                print(line + ("  over its limit" if is_slower else ""), flush=True)
                if is_slower:
                    slower.append(part)
    growth = [sys.executable, "-m", "bench.scale", "--whole", *GROWTH_SIZES]
    has_missed = "growth" in args.parts and subprocess.call(growth, cwd=release.PRESENT) != 0
    print(f"load average {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")
    if slower:
        parts = ", ".join(dict.fromkeys(slower))
        sys.exit(f"too much CPU time beside {args.release}: {parts}")
    if has_missed:
        sys.exit("growth misses a goal")


if __name__ == "__main__":
    main()
