"""Lets a machine with 1 GB and a disk of 4 GB run out of both, beside PostgreSQL and a site.

Docker Compose plays each row at the same time on an equal machine, if dockerd 25 or later is on
PATH. Needs root. Exits with 1 if Shoal breaks a promise, or if a row could not be played.
"""

import argparse
import contextlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import textwrap
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

from bench.docker_swarm import DockerCluster
from bench.small import costs, probes, promises, stacks
from bench.small.promises import Record
from bench.small.rows import ROWS, Row, new_stack_name
from bench.small.site import ComposeSite, Site
from lab.cluster import Cluster
from lab.machine import DaemonEnded
from lab.namespaces import LabError
from lab.size import GB, Size
from tests.support.lab.docker_cli import NEWEST
from worker.runtime.cgroups.machine_memory import machine_memory

T = TypeVar("T")
SHOAL, COMPOSE = "Shoal", "Compose"
# A quarter of the usual inodes, so that using them up takes less time
SIZE = Size(memory=GB, disk=4 * GB, inodes=65536)
COSTS = {
    "guards": (f"the CPU time of the guards with {costs.TASKS} tasks", costs.guards),
    "manager": ("the memory of a manager with a route", costs.manager),
}
_COLUMNS = "  {:<9}{:>15}{:>9}{:>16}{:>9}{:>10}{:>9}{:>9}  {}"
_HEADINGS = ("failed requests", "slowest", "failed commits", "slowest", "restarts", "leader")


def main() -> None:
    args = _parse_arguments()
    prefix = f"small-{os.getpid()}"
    failed = []
    for number in range(1, args.runs + 1):
        if args.runs > 1:
            print(f"\nRun {number} of {args.runs}")
        if names := [name for name in args.rows if name in ROWS]:
            failed += _play_rows(prefix, names, args)
        for name, (title, measure) in COSTS.items():
            if name in args.rows:
                print(f"{name}: {title}", flush=True)
                failed += [] if measure(prefix, SIZE) else [name]
    print(f"\nload average {os.getloadavg()[1]:.1f} on {os.cpu_count()} cores")
    print(f"Failed: {' '.join(failed)}" if failed else "Shoal kept each promise.")
    sys.exit(1 if failed else 0)


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.small", description=__doc__)
    names = [*ROWS, *COSTS]
    add = parser.add_argument
    add("rows", nargs="*", metavar="ROW", help=f"{', '.join(names)} (default: all but releases)")
    add("--runs", type=int, default=1, help="play the rows this often, each time on new machines")
    add("--alone", action="store_true", help="leave out Compose")
    add("--managers", type=int, choices=(1, 3), default=3, help="default: 3")
    add("--verbose", action="store_true", help="print the output of commands")
    add("--logs", type=Path, metavar="DIRECTORY", help="keep the daemons' logs")
    add("--images", type=Path, metavar="DIRECTORY", help="load the archives there; build none")
    add(
        "--whole-machine",
        action="store_true",
        help="set no limit, and use up the memory of this computer, a virtual one of `lab.vm`",
    )
    args = parser.parse_args()
    if unknown := set(args.rows) - set(names):
        parser.error(f"no row {min(unknown)!r}; there are: {', '.join(names)}")
    too_large = {name for name, row in ROWS.items() if row.machines > args.managers}
    if too_large & set(args.rows):
        parser.error(f"the row {min(too_large)} needs --managers 3")
    args.rows = args.rows or [name for name in names if name not in {"releases", *too_large}]
    if args.runs < 1:
        parser.error("--runs: give 1 or more")
    if args.whole_machine and not (os.environ.get("SHOAL_LAB_VM") and machine_memory() <= GB):
        parser.error("--whole-machine is only for the virtual machine of `make vm-small`")
    if os.geteuid() != 0:
        parser.error("lab machines need root")
    return args


def _has_compose() -> bool:
    if shutil.which("dockerd") and NEWEST.exists():
        version = subprocess.check_output(["dockerd", "--version"], text=True)
        if int(re.findall(r"\d+", version)[0]) >= 25:
            return True
    print("No Compose: it needs dockerd 25 or later, and tests/support/install/newest_docker.sh")
    return False


def _play_rows(prefix: str, names: Sequence[str], args: argparse.Namespace) -> list[str]:
    """Play the rows on new machines, and return the names of those that have failed."""
    size = Size(disk=SIZE.disk, inodes=SIZE.inodes) if args.whole_machine else SIZE
    clusters = {SHOAL: Cluster(prefix, size=size)}
    if not args.alone and _has_compose():
        clusters[COMPOSE] = DockerCluster(f"{prefix}-compose", size=size)
    with contextlib.ExitStack() as stack:
        for side, cluster in clusters.items():
            stack.callback(cluster.down)
            if args.logs:
                stack.callback(_keep_logs, cluster, args.logs / side)
        if args.images:
            archives = sorted(args.images.glob("*.tar"))
        else:
            archives = stacks.archives(Path(stack.enter_context(tempfile.TemporaryDirectory())))
        sites = {SHOAL: Site(clusters[SHOAL], args.managers, archives)}
        if COMPOSE in clusters:
            sites[COMPOSE] = ComposeSite(clusters[COMPOSE], 1, archives)
        print(_COLUMNS.format("", *_HEADINGS, "promise", "killed processes"))
        return [name for name in names if not _play(name, sites, verbose=args.verbose)]


def _keep_logs(cluster: Cluster, directory: Path) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    for machine in cluster.machines:
        if machine.log.exists():
            shutil.copy(machine.log, directory / machine.name)


def _on_each(sites: dict[str, Site], work: Callable[[Site], T]) -> dict[str, T]:
    """Do `work` on all sites at once. Return the results of those where it succeeded."""
    with ThreadPoolExecutor() as threads:
        running = {side: threads.submit(work, site) for side, site in sites.items()}
    results = {}
    for side, future in running.items():
        try:
            results[side] = future.result()
        except (LabError, DaemonEnded, OSError) as error:
            print(f"  {side:<9}not measured: {error}", flush=True)
    return results


def _play(name: str, sites: dict[str, Site], *, verbose: bool) -> bool:
    """Play and print a row. Return whether Shoal was measured, and kept its promises."""
    row = ROWS[name]
    stack = new_stack_name(name)
    offenders = (f"{stack}_app", *row.victims)
    began = time.monotonic()
    print(f"{name}: {row.title}", flush=True)
    playing = {side: site for side, site in sites.items() if side == SHOAL or row.on_compose}
    records = _on_each(playing, lambda site: _record(site, row, stack))
    for side, record in records.items():
        broken = promises.broken(record, offenders)
        _print(side, record, broken, verbose=verbose)
    if verbose:
        print(f"  the row took {time.monotonic() - began:.0f} s")
    return SHOAL in records and not promises.broken(records[SHOAL], offenders)


def _record(site: Site, row: Row, stack: str) -> Record:
    site.restore()
    record = Record()
    with probes.watch(site, record):
        try:
            row.play(site, record, stack)
        except LabError as error:
            record.unmet.append(str(error))
    site.is_intact = not record.is_disruptive
    return record


def _print(side: str, record: Record, broken: list[str], *, verbose: bool) -> None:
    figures = [
        text
        for series in (record.requests, record.commits)
        for text in (f"{len(series.errors)} of {series.count}", f"{series.slowest_s:.1f} s")
    ]
    leader = {0: "", 1: "stayed"}.get(len(record.leaders), "changed")
    killed = ", ".join(f"{count} of {name}" for name, count in record.killed.most_common())
    verdict = "broken" if broken else "holds"
    print(_COLUMNS.format(side, *figures, record.database_restarts, leader, verdict, killed))
    if verbose or side == SHOAL:
        for line in [*broken, *record.notes]:
            print(f"{'':<11}{line}")
    for output in record.outputs if verbose else ():
        print(textwrap.indent(output.rstrip(), f"{'':<11}| "))
    sys.stdout.flush()


if __name__ == "__main__":
    try:
        main()
    except LabError as error:
        sys.exit(f"bench.small: {error}")
