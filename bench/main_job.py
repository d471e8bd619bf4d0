"""Measures typical operations on three lab machines: `python -m bench.main_job [--peer docker]`.

Needs root. `--peer docker` also measures Docker Swarm, and needs Debian's `docker.io`. Docker Swarm
runs on three machines of the same kind, and gets the same requests through the same API. Its
services get no requests, because Swarm's load balancer needs IPVS, which not every kernel has.
"""

import argparse
import os
import shutil
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from bench.docker_swarm import DockerCluster, DockerVirtualCluster
from lab import images
from lab.api import Api, patience, wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.scenario import PORT, REPLICAS, SERVICE, Scenario
from lab.vm_machine import VirtualMachine
from lab.vms import VirtualCluster, be_patient

RUNS = 3  # repetitions of the first measurements; the median is shown
REQUESTS = 100  # sent before the update that has requests
STARTS = 20  # number of single containers to start
NETWORK = "bench"
_FIVE_AT_A_TIME = {"Parallelism": 5, "Order": "stop-first", "Monitor": 0}
# Prints how much memory the daemons of Shoal or Docker use. Other programs of the machine are not
# included.
_READ_MEMORY = (
    "for pid in $(pgrep 'shoal|dockerd|containerd'); do cat /proc/$pid/smaps_rollup; done"
)


class Goal(msgspec.Struct, frozen=True):
    """A row of the table, with its goal."""

    what: str
    unit: str
    most: float


GOALS = (
    Goal("30 replicas on an overlay running", "s", 2),
    Goal("20 replicas updated, 5 at a time, stop-first", "s", 5),
    Goal("… with requests before and meanwhile", "s", 5),
    Goal("… requests that failed", "", 1),
    Goal("… CPU time of all daemons", "s", 3),
    Goal("one container, API call to running", "ms", 40),
    Goal("memory of a manager's daemons (PSS)", "MB", 80),
    Goal("leader's machine dies, next write", "s", 2),
    Goal("a machine dies, its tasks replaced", "s", 6),
)


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="bench.main_job",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--peer", choices=["docker"], help="measure Docker Swarm, too")
    parser.add_argument(
        "--vms", action="store_true", help="on virtual machines with the package (`make package`)"
    )
    args = parser.parse_args()
    if args.vms:
        be_patient()
    elif args.peer and shutil.which("dockerd") is None:
        parser.error("no dockerd here; to compare with it: apt-get install docker.io")
    own, peer = (VirtualCluster, DockerVirtualCluster) if args.vms else (Cluster, DockerCluster)
    clusters = {"Shoal": own("shoal-bench")}
    if args.peer:
        clusters["Docker Swarm"] = peer("docker-bench")
    print(f"{'':<46}{'goal':>9}" + "".join(f"{name:>14}" for name in clusters))
    # Emulated machines take minutes for one run.
    runs = 1 if patience() > 1 else RUNS
    figures = {name: _measure(cluster, runs) for name, cluster in clusters.items()}
    for row in zip(GOALS, *figures.values(), strict=True):
        _show(*row)


def _show(goal: Goal, own: float | None, peer: float | None = None) -> None:
    if own is None:
        return
    text = f"{goal.what:<46}{f'< {goal.most:g} {goal.unit}':>9}"
    digits = 2 if goal.unit == "s" else 0
    for figure in (own, peer):
        if figure is not None:
            text += f"{f'{figure:.{digits}f} {goal.unit}':>14}"
    print(text + (f"{own / peer:>8.2f} of it" if peer else ""), flush=True)


def _measure(cluster: Cluster, runs: int) -> list[float | None]:
    """Return the values for `GOALS`; None for those that cannot be measured on this cluster."""
    cluster.down()
    try:
        cluster.up(3)
        story = Scenario(cluster, lambda line: None)
        story.load_images()
        cluster.machines[0].api.post("/networks/create", {"Name": NETWORK, "Driver": "overlay"})
        return [
            statistics.median(_replicas_running(story, 30) for _ in range(runs)),
            statistics.median(_update(story) for _ in range(runs)),
            *(_updates_with_requests(story, runs) if type(cluster) is Cluster else [None] * 3),
            statistics.median(_start_container(cluster.machines[0]) for _ in range(STARTS)) * 1000,
            statistics.mean(map(_memory, cluster.machines)),
            *_failures(story),
        ]
    finally:
        cluster.down()


def _create(story: Scenario, replicas: int, **more: object) -> None:
    """Create the service, and wait until all its tasks run."""
    container = {"Image": images.web_name(1), "Healthcheck": {"Test": ["NONE"]}}
    spec = {
        "Name": SERVICE,
        "TaskTemplate": {"ContainerSpec": container, "Networks": [{"Target": NETWORK}]},
        "Mode": {"Replicated": {"Replicas": replicas}},
        **more,
    }
    api = story.manager.api
    api.post("/services/create", spec)
    _wait_running(api, replicas, images.web_name(1))


def _remove(story: Scenario) -> None:
    story.manager.api.delete(f"/services/{SERVICE}")
    machines = story.cluster.machines

    def gone() -> bool:
        return not any(machine.api.get("/containers/json", all=1) for machine in machines)

    wait_until(gone, "the containers are gone", 60)


def _timed(do: Callable[[], object]) -> float:
    began = time.monotonic()
    do()
    return time.monotonic() - began


def _replicas_running(story: Scenario, count: int) -> float:
    seconds = _timed(lambda: _create(story, count))
    _remove(story)
    return seconds


def _update(story: Scenario) -> float:
    _create(story, 20, UpdateConfig=_FIVE_AT_A_TIME)
    seconds = _timed(lambda: _replace_tasks(story))
    _remove(story)
    return seconds


def _replace_tasks(story: Scenario) -> None:
    api = story.manager.api
    service = api.get(f"/services/{SERVICE}")
    spec, version = service["Spec"], service["Version"]["Index"]
    spec["TaskTemplate"]["ContainerSpec"]["Image"] = images.web_name(2)
    api.post(f"/services/{SERVICE}/update", spec, version=version)
    _wait_running(api, 20, images.web_name(2))


def _wait_running(api: Api, count: int, image: str) -> None:
    """Wait until `count` tasks run with `image`. Unlike `Scenario`, start no program to ask."""

    def done() -> bool:
        tasks = api.get("/tasks", filters={"service": [SERVICE], "desired-state": ["running"]})
        running = (task for task in tasks if task["Status"]["State"] == "running")
        return sum(task["Spec"]["ContainerSpec"]["Image"] == image for task in running) == count

    wait_until(done, f"{count} tasks run", 60, 0.02)


def _updates_with_requests(story: Scenario, runs: int) -> tuple[float, float, float]:
    """Return the median duration, all failed requests, and the daemons' median CPU time."""
    seconds, failed, cpu = zip(*(_update_with_requests(story) for _ in range(runs)), strict=True)
    return statistics.median(seconds), sum(failed), statistics.median(cpu)


def _update_with_requests(story: Scenario) -> tuple[float, int, float]:
    ports = [{"Protocol": "tcp", "PublishedPort": PORT, "TargetPort": 80}]
    _create(story, 20, UpdateConfig=_FIVE_AT_A_TIME, EndpointSpec={"Ports": ports})
    machines = story.cluster.machines
    entry, client = machines[0], machines[-1]
    wait_until(lambda: not story.ask_port(entry, REQUESTS).failed, "all tasks answer", 60)
    url = f"http://{entry.ip}:{PORT}/"
    with story.load(client, url, workers=1, options=("--pause", "0.02")) as load:
        before = sum(map(_cpu_time, machines))
        seconds = _timed(lambda: _replace_tasks(story))
        cpu = sum(map(_cpu_time, machines)) - before
    _remove(story)
    return seconds, load.answers.failed, cpu


def _cpu_time(machine: Machine) -> float:
    """Return the seconds of user and system CPU time that the daemon has used."""
    daemon = machine.daemon
    assert daemon is not None
    fields = Path(f"/proc/{daemon.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _start_container(machine: Machine) -> float:
    image, health = images.web_name(1), {"Test": ["NONE"]}
    body = {"Image": image, "Cmd": ["sleep", "1000"], "Healthcheck": health}
    began = time.monotonic()
    created = machine.api.post("/containers/create", body)["Id"]
    machine.api.post(f"/containers/{created}/start")
    seconds = time.monotonic() - began
    machine.api.delete(f"/containers/{created}", force=1)
    return seconds


def _failures(story: Scenario) -> tuple[float, float]:
    """Cut the power of the leader's machine, and later the network of another machine.

    Return two times in seconds: from the power cut until a write succeeds, and from the network cut
    until the tasks run on other machines.
    """
    _create(story, REPLICAS)
    dead, until_write = story.kill_leader()
    story.wait_replaced(dead)
    story.bring_back(dead)
    story.cluster.wait_ready(3)
    _remove(story)
    # Create the service again, because its tasks must run on all three machines.
    _create(story, REPLICAS)
    leader = story.cluster.leader()
    victim = next(machine for machine in story.cluster.machines if machine is not leader)
    return until_write, story.cut(victim)


def _memory(machine: Machine) -> float:
    """Return the memory that the daemons of `machine` use, in megabytes.

    The machine has no containers. Shared pages are divided among the processes.
    """
    if isinstance(machine, VirtualMachine):
        return _pss(machine.exec("sh", "-c", _READ_MEMORY))
    init = machine.init
    assert init is not None
    pids = (process.pid for process in machine.processes.values() if process.pid != init.pid)
    return sum(_pss(Path(f"/proc/{pid}/smaps_rollup").read_text()) for pid in pids)


def _pss(text: str) -> float:
    """Return the total of the lines `Pss:` in megabytes."""
    found = (line.split() for line in text.splitlines())
    return sum(int(words[1]) for words in found if words and words[0] == "Pss:") / 1000


if __name__ == "__main__":
    if os.geteuid():
        sys.exit("bench.main_job makes namespaces: run it as root")
    main()
