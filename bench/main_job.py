"""Measures typical operations on three lab machines: `python -m bench.main_job [--peer NAME]…`.

Needs root. Each peer runs on three machines of the same kind, and is found by PATH. `docker` needs
`dockerd`, and gets the same calls through the same API. `nomad` does less (see `bench/nomad.py`).
The peers' services get no requests: Nomad has no load balancer, and that of Swarm needs IPVS, which
not every kernel has. Shoal's update with requests is compared with their update without. Nomad's
tasks have no network to share, so its one update also stands for that beside another service.

The table is printed again with each new column. Exits with 1 if a request failed, or if a peer
could not be measured.
"""

import argparse
import os
import shutil
import statistics
import sys
import time
from collections.abc import Callable

import msgspec

from bench.docker_swarm import DockerCluster, DockerVirtualCluster
from bench.lab_service import NETWORK, PUBLISHED, LabService, cpu_time, memory
from bench.nomad import NomadCluster
from lab import images
from lab.api import patience, wait_until
from lab.cluster import Cluster
from lab.machine import DaemonEnded, Machine
from lab.namespaces import LabError
from lab.scenario import PORT, REPLICAS, Scenario
from lab.vms.cluster import VirtualCluster, be_patient

RUNS = 3  # repetitions of the first measurements; the median is shown
REQUESTS = 300  # sent before the update that has requests
STARTS = 20  # number of single containers to start
_CORES = os.cpu_count() or 1
# peer -> its program, and how to get it
_PROGRAMS = {
    "docker": ("dockerd", "apt-get install docker.io"),
    "nomad": ("nomad", "micromamba create -p DIR -c conda-forge nomad, and add DIR/bin to PATH"),
}


class Goal(msgspec.Struct, frozen=True):
    """A row of the table, with its goal."""

    what: str
    unit: str
    most: float


START = Goal("30 replicas on an overlay running", "s", 2)
UPDATE = Goal("20 replicas updated, 5 at a time, stop-first", "s", 5)
START_KERNEL = Goal("… CPU time of the kernel for it, per core", "s", 0.5)
# Even daemons that needed no user CPU time would take this long.
START_FLOOR = Goal("… and of the shim and the containers", "s", 0.6)
UPDATE_KERNEL = Goal("… CPU time of the kernel for it, per core", "s", 1)
BESIDE = Goal("… beside another service on its network", "s", 5)
BESIDE_SLOWER = Goal("… compared with the same alone", "x", 1.1)
BUSY_UPDATE = Goal("… with a port, and requests before and meanwhile", "s", 5)
SLOWER = Goal("… compared with the same without requests", "x", 1.1)
FAILED = Goal("… requests that failed", "", 1)
CPU = Goal("… CPU time of all daemons", "s", 3)
CONTAINER = Goal("one container, API call to running", "ms", 40)
MEMORY = Goal("memory of a manager's daemons (PSS)", "MB", 89)
NEW_MEMORY = Goal("… before its first task", "MB", 79)
NEXT_WRITE = Goal("leader's machine dies, next write", "s", 2)
REPLACED = Goal("a machine dies, its tasks replaced", "s", 16)  # 10 s are the default loss grace
GOALS = (
    START,
    START_KERNEL,
    START_FLOOR,
    UPDATE,
    UPDATE_KERNEL,
    BESIDE,
    BESIDE_SLOWER,
    BUSY_UPDATE,
    SLOWER,
    FAILED,
    CPU,
    CONTAINER,
    MEMORY,
    NEW_MEMORY,
    NEXT_WRITE,
    REPLACED,
)

Figures = dict[Goal, float]


def main() -> int:
    args = _arguments()
    if args.vms:
        be_patient()
    # Emulated machines take minutes for one run.
    runs = args.runs or (1 if patience() > 1 else RUNS)
    own, docker = (VirtualCluster, DockerVirtualCluster) if args.vms else (Cluster, DockerCluster)
    measures: dict[str, Callable[[], tuple[str, Figures]]] = {
        "shoal": lambda: _measure(own("shoal-bench"), runs),
        "docker": lambda: _measure(docker("docker-bench"), runs),
        "nomad": lambda: _measure_nomad(NomadCluster("nomad-bench"), runs),
    }
    version, figures = measures["shoal"]()
    columns = {f"Shoal {version}": figures}
    _show(columns)
    for peer in args.peer:
        try:
            version, found = measures[peer]()
        except (LabError, DaemonEnded) as error:  # the other columns are still worth printing
            print(f"cannot measure {peer}: {error}", file=sys.stderr)
        else:
            columns[f"{peer.capitalize()} {version}"] = (
                dict.fromkeys((BESIDE, BUSY_UPDATE), found[UPDATE]) | found
            )
            print()
            _show(columns)
    return 1 if figures.get(FAILED) or len(columns) <= len(args.peer) else 0


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="bench.main_job",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--peer", choices=list(_PROGRAMS), action="append", default=[], help="measure it, too")
    add("--runs", type=int, choices=range(1, 10), metavar="1…9", help=f"default: {RUNS}")
    add("--vms", action="store_true", help="on virtual machines with the package (`make package`)")
    args = parser.parse_args()
    args.peer = list(dict.fromkeys(args.peer))
    if args.vms and "nomad" in args.peer:
        parser.error("Nomad runs only on lab machines; leave out --vms")
    for program, remedy in (_PROGRAMS[peer] for peer in args.peer):
        if not args.vms and shutil.which(program) is None:
            parser.error(f"no {program} here; to compare with it: {remedy}")
    return args


def _show(columns: dict[str, Figures]) -> None:
    """Print the table. The first column is Shoal's; the others also say how far it is ahead."""
    (name, own), *peers = columns.items()
    print(f"{'':<50}{'goal':>9}{name:>14}" + "".join(f"{peer:>24}" for peer, _ in peers))
    for goal in (goal for goal in GOALS if goal in own):
        line = f"{goal.what:<50}{f'< {goal.most:g} {goal.unit}':>9}{_text(goal, own):>14}"
        for _, peer in peers:
            is_compared = goal in peer and goal.unit != "x"
            ahead = f" ({peer[goal] / own[goal]:4.1f} times)" if is_compared else ""
            line += f"{_text(goal, peer) + ahead:>24}"
        print(line.rstrip(), flush=True)


def _text(goal: Goal, figures: Figures) -> str:
    digits = 2 if goal.unit in ("s", "x") else 0
    return f"{figures[goal]:.{digits}f} {goal.unit}" if goal in figures else ""


def _median(runs: int, measure: Callable[[], float]) -> float:
    return statistics.median(measure() for _ in range(runs))


def _medians(runs: list[Figures]) -> Figures:
    return {goal: statistics.median(run[goal] for run in runs) for goal in runs[0]}


def _measure(cluster: Cluster, runs: int) -> tuple[str, Figures]:
    """Return the version of Shoal or Docker, and the figures that this cluster allows."""
    cluster.down()
    try:
        cluster.up(3)
        story, first = Scenario(cluster, lambda line: None), cluster.machines[0]
        story.load_images()
        first.api.post("/networks/create", {"Name": NETWORK, "Driver": "overlay"})
        versions = {one["Name"]: one["Version"] for one in first.api.get("/version")["Components"]}
        figures = {
            NEW_MEMORY: statistics.mean(map(memory, cluster.machines)),
            **_medians([_start(story) for _ in range(runs)]),
            **_updates(story, runs),
            **(_updates_with_requests(story, runs) if type(cluster) is Cluster else {}),
            CONTAINER: _median(STARTS, lambda: _start_container(first)) * 1000,
            MEMORY: statistics.mean(map(memory, cluster.machines)),
        }
        figures[NEXT_WRITE], figures[REPLACED] = _failures(story)
        return versions.get("Shoal", versions["Engine"]).partition("+")[0], figures
    finally:
        cluster.down()


def _measure_nomad(cluster: NomadCluster, runs: int) -> tuple[str, Figures]:
    def last_of(replicas: int, *versions: int) -> float:
        seconds = [cluster.run(replicas, version) for version in versions]
        cluster.remove()
        return seconds[-1]

    cluster.down()
    try:
        version = cluster.start()
        figures = {
            START: _median(runs, lambda: last_of(30, 1)),
            UPDATE: _median(runs, lambda: last_of(20, 1, 2)),
            MEMORY: statistics.mean(map(memory, cluster.machines)),
        }
        figures[NEXT_WRITE], figures[REPLACED] = cluster.failures(REPLICAS)
        return version, figures
    finally:
        cluster.down()


def _start(story: Scenario) -> Figures:
    daemons = story.cluster.machines if type(story.cluster) is Cluster else []
    service = LabService(story, 30, daemons=daemons)
    figures = {START: service.create(), START_KERNEL: service.cost.kernel / _CORES}
    if daemons:
        figures[START_FLOOR] = service.cost.rest / _CORES
    service.remove()
    return figures


def _update(story: Scenario, **more: object) -> Figures:
    service = LabService(story, 20)
    service.create(5, **more)
    figures = {UPDATE: service.update(), UPDATE_KERNEL: service.cost.kernel / _CORES}
    service.remove()
    return figures


def _updates(story: Scenario, runs: int) -> Figures:
    """Update the service alone and beside another in turns, so that both meet the same noise."""
    figures = _medians([_update(story) | {BESIDE: _update_beside(story)} for _ in range(runs)])
    return figures | {BESIDE_SLOWER: figures[BESIDE] / figures[UPDATE]}


def _update_beside(story: Scenario) -> float:
    service = LabService(story, 20)
    service.add_neighbour()
    service.create()
    seconds = service.update()
    service.remove()
    return seconds


def _updates_with_requests(story: Scenario, runs: int) -> Figures:
    pairs = [
        (_update(story, EndpointSpec=PUBLISHED)[UPDATE], *_busy_update(story)) for _ in range(runs)
    ]
    quiet, busy, failed, cpu = zip(*pairs, strict=True)
    median = statistics.median
    slower = median(busy) / median(quiet)
    return {BUSY_UPDATE: median(busy), SLOWER: slower, FAILED: sum(failed), CPU: median(cpu)}


def _busy_update(story: Scenario) -> tuple[float, int, float]:
    service = LabService(story, 20)
    service.create(EndpointSpec=PUBLISHED)
    machines = story.cluster.machines
    entry, client = machines[0], machines[-1]
    wait_until(lambda: not story.ask_port(entry, REQUESTS).failed, "all tasks answer", 60)
    url = f"http://{entry.ip}:{PORT}/"
    with story.load(client, url, workers=1, options=("--pause", "0.02")) as load:
        before = cpu_time(machines)
        seconds = service.update()
        cpu = cpu_time(machines) - before
    service.remove()
    return seconds, load.answers.failed, cpu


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
    service = LabService(story, REPLICAS)
    service.create()
    dead, until_write = story.kill_leader()
    story.wait_replaced(dead)
    story.bring_back(dead)
    story.cluster.wait_ready(3)
    service.remove()
    # Create the service again, because its tasks must run on all three machines.
    service.create()
    leader = story.cluster.leader()
    victim = next(machine for machine in story.cluster.machines if machine is not leader)
    return until_write, story.cut(victim)


if __name__ == "__main__":
    if os.geteuid():
        sys.exit("bench.main_job makes namespaces: run it as root")
    sys.exit(main())
