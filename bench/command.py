"""Measures the CPU time of the command `shoal`, compared with `docker`: `python -m bench.command`.

Installs this checkout with pip in a new virtual environment, because an editable installation
starts differently. Needs root, for a lab of one machine. The commands take turns, so that other
work on the machine slows all of them alike.
"""

import argparse
import os
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from lab.cluster import Cluster

PROJECT = Path(__file__).resolve().parents[1]
RUNS = 31
SERVICES = 10


def install(venv: Path) -> Path:
    """Install the wheel with the pinned dependencies. Return the path of `shoal`."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", venv], check=True)
    pip = [sys.executable, "-m", "pip", "--python", str(venv / "bin/python"), "install", "--quiet"]
    subprocess.run([*pip, "--requirement", PROJECT / "package/requirements.txt"], check=True)
    subprocess.run([*pip, "--no-deps", PROJECT], check=True)
    return venv / "bin/shoal"


def cpu_time(command: list[str], host: str) -> float:
    """Run `command`, and return its CPU time in seconds."""
    environment = os.environ | {"SHOAL_HOST": host, "DOCKER_HOST": host}
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(command, env=environment, stdout=subprocess.DEVNULL, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def measure(programs: list[str], host: str) -> None:
    for words in (["--help"], ["service", "ls"]):
        rounds = [[cpu_time([one, *words], host) for one in programs] for _ in range(RUNS)]
        for program, times in zip(programs, zip(*rounds, strict=True), strict=True):
            median, least = statistics.median(times) * 1000, min(times) * 1000
            print(f"{program} {' '.join(words)}: median {median:.0f} ms, least {least:.0f} ms")


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench.command", description=__doc__)
    parser.add_argument("shoal", nargs="*", help="installed programs to measure instead")
    programs: list[str] = parser.parse_args().shoal
    cluster = Cluster(f"command{os.getpid()}")
    with tempfile.TemporaryDirectory() as directory:
        programs = programs or [str(install(Path(directory)))]
        try:
            cluster.up(1)
            (machine,) = cluster.machines
            for number in range(SERVICES):
                spec = {
                    "Name": f"web{number}",
                    "TaskTemplate": {"ContainerSpec": {"Image": "web:1"}},
                    "Mode": {"Replicated": {"Replicas": 0}},
                }
                machine.api.post("/services/create", spec)
            measure([*programs, *filter(None, [shutil.which("docker")])], machine.host)
        finally:
            cluster.down()


if __name__ == "__main__":
    main()
