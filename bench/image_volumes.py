"""Measures releases of an image with many files in its VOLUME: `python -m bench.image_volumes`.

Needs root and busybox-static. Two services take turns on one lab machine. One keeps its volume, to
which nothing is written. The other has `shoal.volumes: anywhere`, so each task gets a plain copy.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from bench.lab_service import cpu_time
from bench.stack_cp import memory_mb
from lab import images
from lab.cluster import Cluster
from lab.machine import Machine
from lab.size import Size

LABELS = {"plain": {"shoal.volumes": "anywhere"}, "kept": {}}
FILES_PER_DIRECTORY = 10
CALM_S, CALM_SHARE = 1.0, 0.05  # the daemon's work has ended if it needs so little of a core


class Cost(NamedTuple):
    wall_s: float  # until the command returns
    cpu_s: float  # of the daemon, until it is calm again
    peak_mb: float


def archives(directory: Path, count: int, size: int) -> Iterator[Path]:
    """Yield the images app:1 and app:2, which differ in one file of their VOLUME."""
    files = {}
    for number in range(count):
        package, part = divmod(number // FILES_PER_DIRECTORY, FILES_PER_DIRECTORY)
        path = f"app/vendor/package-{package}/part-{part}/module-{number}.php"
        files[path] = images.File(f"{number:{size}}".encode())
    shared = [images.base_layer(), images.layer(files)]
    config = {"Cmd": ["/bin/entry"], "Volumes": {"/app": {}}}
    for version in (1, 2):
        own = images.web_programs(version) | {"app/version": images.File(b"%d" % version)}
        layers = [*shared, images.layer(own)]
        yield images.archive(directory / f"app-{version}.tar", f"app:{version}", layers, config)


def shoal(machine: Machine, *words: str, given: str = "") -> None:
    command = [sys.executable, "-m", "cli.main", *words]
    done = subprocess.run(
        command, env=machine.shell_environment(), input=given, capture_output=True, text=True
    )
    if done.returncode:
        raise SystemExit(done.stdout + done.stderr + machine.log_tail())


def wait_calm(machine: Machine) -> None:
    while True:
        before_s = cpu_time([machine])
        time.sleep(CALM_S)
        if cpu_time([machine]) - before_s < CALM_S * CALM_SHARE:
            return


def release(machine: Machine, stack: str, version: int) -> Cost:
    order = {"order": "start-first", "monitor": "1ms"}
    app = {"image": f"app:{version}", "deploy": {"labels": LABELS[stack], "update_config": order}}
    file = json.dumps({"services": {"app": app}})
    assert machine.daemon is not None
    pid = machine.daemon.pid
    Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets the peak
    began_s, before_s = time.monotonic(), cpu_time([machine])
    shoal(machine, "stack", "deploy", "--resolve-image", "never", "-f", "-", stack, given=file)
    wall_s = time.monotonic() - began_s
    wait_calm(machine)
    return Cost(wall_s, cpu_time([machine]) - before_s, memory_mb(pid, "VmHWM"))


def summarize(title: str, costs: list[Cost]) -> Cost:
    wall_s, cpu_s, peak_mb = zip(*costs, strict=True)
    cost = Cost(statistics.median(wall_s), statistics.median(cpu_s), max(peak_mb))
    print(f"{title}: {cost.wall_s:.1f} s, {cost.cpu_s:.2f} s of CPU, at most {cost.peak_mb:.0f} MB")
    return cost


def measure(machine: Machine, turns: int, idle_s: int) -> None:
    # Each release then deletes one plain copy, as it does once the history is full.
    shoal(machine, "swarm", "update", "--task-history-limit", "1")
    for stack in LABELS:
        summarize(f"first start, {stack}", [release(machine, stack, 1)])
    costs: dict[str, list[Cost]] = {stack: [] for stack in LABELS}
    for turn in range(turns):
        for stack, earlier in costs.items():
            earlier.append(release(machine, stack, 2 - turn % 2))
    plain, kept = (summarize(f"release, {stack}", costs[stack]) for stack in LABELS)
    print(f"ratio: {kept.wall_s / plain.wall_s:.2f}; of CPU time: {kept.cpu_s / plain.cpu_s:.2f}")
    before_s = cpu_time([machine])
    time.sleep(idle_s)
    share = (cpu_time([machine]) - before_s) / idle_s
    assert machine.daemon is not None
    print(f"idle: {share:.1%} of a core, {memory_mb(machine.daemon.pid, 'VmRSS'):.0f} MB")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=20_000)
    parser.add_argument("--bytes", type=int, default=2000, help="of each file")
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--idle", type=int, default=10, metavar="SECONDS")
    parser.add_argument("--memory", type=int, default=0, metavar="MB", help="of the machine")
    options = parser.parse_args()
    cluster = Cluster("bench-image-volumes", size=Size(memory=options.memory << 20))
    cluster.down()
    try:
        cluster.up(1)
        for archive in archives(cluster.directory, options.files, options.bytes):
            shoal(cluster.machines[0], "load", "-i", str(archive))
            archive.unlink()
        measure(cluster.machines[0], options.turns, options.idle)
    finally:
        cluster.down()
    print(f"load average {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")


if __name__ == "__main__":
    main()
