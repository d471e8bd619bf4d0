"""Measures `shoal stack deploy` with `build:`: `python -m bench.stack_builds [--times N]`.

Needs root and busybox-static. Three managers on lab machines run a service with three replicas,
which are replaced together. Its image has 20 MB. The command talks to a manager that does not lead.

    build      `shoal build` alone, after one source file has changed
    prebuilt   a deployment that changes a variable and builds nothing, until all new tasks run
    changed    a deployment after one source file has changed, until all new tasks run
    unchanged  a deployment of unchanged sources, with --detach
"""

import argparse
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine

DOCKERFILE = """FROM scratch
COPY busybox /bin/sleep
COPY libraries /
COPY source /
STOPSIGNAL SIGKILL
CMD ["/bin/sleep", "1000"]
"""
COMPOSE = """services:
  web:
    build: web
    environment: {{RELEASE: "{}"}}
    deploy: {{replicas: 3, update_config: {{parallelism: 0, order: start-first}}}}
"""


def shoal(via: Machine, directory: Path, *arguments: str) -> float:
    """Run the command in `directory`, and return the seconds that it took."""
    began = time.monotonic()
    variables = os.environ | {"SHOAL_HOST": via.host, "PYTHONPATH": str(Path(__file__).parents[1])}
    command = [sys.executable, "-m", "cli.main", *arguments]
    subprocess.run(command, cwd=directory, env=variables, check=True, stdout=subprocess.DEVNULL)
    return time.monotonic() - began


def until_live(via: Machine, directory: Path) -> float:
    """Deploy the stack, and return the seconds until all its new tasks run."""

    def is_live() -> bool:
        tasks = via.api.get("/tasks", filters={"_up-to-date": ["true"], "service": ["bench_web"]})
        return sum(task["Status"]["State"] == "running" for task in tasks) == 3

    began = time.monotonic()
    shoal(via, directory, "stack", "deploy", "--detach", "bench")
    wait_until(is_live, "the new tasks run", 120, 0.05)
    return time.monotonic() - began


def measure(via: Machine, directory: Path, times: int) -> dict[str, list[float]]:
    """Return the seconds of each kind of run."""
    context = directory / "web"
    context.mkdir()
    shutil.copy(shutil.which("busybox") or "busybox", context / "busybox")
    (context / "libraries").write_bytes(os.urandom(18_000_000))
    (context / "Dockerfile").write_text(DOCKERFILE)
    (context / "source").write_text("first")
    (directory / "compose.yaml").write_text(COMPOSE.format("first"))
    until_live(via, directory)
    found: dict[str, list[float]] = {"build": [], "prebuilt": [], "changed": [], "unchanged": []}
    for number in range(times):
        (directory / "compose.yaml").write_text(COMPOSE.format(number))
        found["prebuilt"].append(until_live(via, directory))
        (context / "source").write_text(f"built {number}")
        found["build"].append(shoal(via, directory, "build", "web"))
        (context / "source").write_text(f"deployed {number}")
        found["changed"].append(until_live(via, directory))
        found["unchanged"].append(shoal(via, directory, "stack", "deploy", "--detach", "bench"))
    return found


def main() -> None:
    """Run all measurements, and print their medians."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--times", type=int, default=5)
    times = parser.parse_args().times
    cluster = Cluster("bench-builds")
    cluster.down()
    try:
        cluster.up(3)
        via = next(machine for machine in cluster.machines if machine is not cluster.leader())
        with tempfile.TemporaryDirectory() as directory:
            found = measure(via, Path(directory), times)
    finally:
        cluster.down()
    medians = {name: statistics.median(seconds) for name, seconds in found.items()}
    for name, seconds in medians.items():
        print(f"{name:<10}{seconds:6.2f} s{seconds / medians['build']:6.1f} times the build")
    print(f"live {medians['changed'] - medians['build']:.2f} s after the build's own time")
    print(f"load average {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")


if __name__ == "__main__":
    main()
