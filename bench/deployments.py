"""Deploys services again and again in a lab and shows what grows: `python -m bench.deployments`.

Each service is on an overlay network, and publishes a port. It is created, gets another image, is
scaled up, and is scaled down. These are four deployments. Then the service is removed. Every tenth
service has a network, a config and a secret of its own.

After every `--step` deployments, when no container is left, the program prints the resources that
each machine and its daemon use. At the end, it prints how much each number grows in 1,000
deployments. The first half of the deployments does not count, because it fills caches: a leader
remembers 4,096 changes.
"""

import argparse
import base64
import itertools
import json
import os
import statistics
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec

from lab import cgroups, images
from lab.api import ApiError, wait_until
from lab.cluster import Cluster
from lab.machine import Machine

PREFIX = "shoal-bench-deploy"
NETWORK = "shared"
PORT = 20_000  # the lowest published port
DEADLINE_S = 300
SNAPSHOT_ENTRIES = 500  # managers save a snapshot after this number of log entries
POLL_S = 1.0  # seconds between two checks of the cluster
OWN_SHARE = 10  # every tenth service has its own network, config and secret
EACH = 4  # number of deployments of one service
SHIM = "runtime/shim/run.py"


class Held(msgspec.Struct, frozen=True, kw_only=True):
    """The resources that one machine and its daemon use while there is no container."""

    daemon_kb: int  # private memory of the daemon
    shim_kb: int
    descriptors: int  # open file descriptors of the daemon and the shim
    threads: int
    processes: int
    mounts: int
    cgroups: int
    links: int  # network interfaces
    rules: int  # number of lines of all nftables tables
    neighbours: int  # permanent neighbour entries, and forwarding entries
    routes: int  # routes, and rules that select routing tables
    conntrack: int
    state_files: int
    state_kb: int
    run_files: int


COLUMNS = [field.name for field in msgspec.structs.fields(Held)]


def growth(samples: Sequence[tuple[int, float]], per: int = 1_000) -> float:
    """Return how much a value grows in `per` deployments.

    Each sample is a number of deployments, and the value after them. The result is the median slope
    between two samples (Theil-Sen estimator), which single outliers hardly change.
    """
    pairs = itertools.combinations(samples, 2)
    slopes = [(b - a) / (later - earlier) for (earlier, a), (later, b) in pairs]
    return per * statistics.median(slopes) if slopes else 0.0


def settled(samples: Sequence[tuple[int, Held]]) -> Sequence[tuple[int, Held]]:
    """Return the samples of the second half of all deployments."""
    return [one for one in samples if 2 * one[0] >= samples[-1][0]] if samples else []


def held(machine: Machine) -> Held:
    """Count the resources that `machine` uses."""
    daemon = machine.daemon
    assert daemon is not None, f"the daemon of {machine.name} does not run"
    found = {process.pid: _command(process.pid) for process in machine.processes.values()}
    shims = [pid for pid, command in found.items() if SHIM in command]
    pids = [daemon.pid, *shims]
    state, run = _files(machine.state_dir), _files(machine.run_dir)
    return Held(
        daemon_kb=_private_kb(daemon.pid),
        shim_kb=sum(map(_private_kb, shims)),
        descriptors=sum(len(os.listdir(f"/proc/{pid}/fd")) for pid in pids),
        threads=sum(len(os.listdir(f"/proc/{pid}/task")) for pid in pids),
        processes=len(found),
        mounts=sum(_lines(Path(f"/proc/{pid}/mountinfo").read_text()) for pid in pids),
        cgroups=len(cgroups.present(machine.cgroup_parent)),
        links=_lines(_output(machine, "ip", "-o", "link")),
        rules=_lines(_output(machine, "nft", "list", "ruleset")),
        neighbours=_lines(_output(machine, "ip", "neigh", "show", "nud", "permanent"))
        + _lines(_output(machine, "bridge", "fdb")),
        routes=_lines(_output(machine, "ip", "route", "show", "table", "all"))
        + _lines(_output(machine, "ip", "rule")),
        conntrack=int(_output(machine, "cat", "/proc/sys/net/netfilter/nf_conntrack_count")),
        state_files=len(state),
        state_kb=sum(state) // 1000,
        run_files=len(run),
    )


def _output(machine: Machine, *argv: str) -> str:
    return machine.run(argv).stdout.decode(errors="replace")


def _lines(text: str) -> int:
    return len(text.splitlines())


def _command(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode()
    except OSError:
        return ""


def _private_kb(pid: int) -> int:
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith("Private_"))


def _files(directory: Path) -> list[int]:
    """Return the size of each file and directory under `directory`."""
    sizes = []
    for path in directory.rglob("*"):
        try:
            sizes.append(path.lstat().st_size)
        except FileNotFoundError:
            continue
    return sizes


class Deployments:
    """Deploys services on one cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._api = cluster.machines[0].api

    def run(self, numbers: Sequence[int]) -> None:
        """Create, update, scale and remove the service web-N for each N in `numbers`.

        Raises LabError.
        """
        specs = [self._spec(number) for number in numbers]
        for spec in specs:
            self._api.post("/services/create", spec)
        self._wait_running(len(specs))
        for spec in specs:
            spec["TaskTemplate"]["ContainerSpec"]["Image"] = images.web_name(2)
        self._update(specs, 1)
        for replicas in (2, 1):
            for spec in specs:
                spec["Mode"]["Replicated"]["Replicas"] = replicas
            self._update(specs, replicas)
        for spec in specs:
            self._api.delete(f"/services/{spec['Name']}")
        self._wait_idle()
        for number in numbers:
            if number % OWN_SHARE == 0:
                for kind in ("networks", "configs", "secrets"):
                    self._api.delete(f"/{kind}/{_name(number)}")

    def _spec(self, number: int) -> dict[str, Any]:
        name = _name(number)
        has_own = number % OWN_SHARE == 0
        container = {
            "Image": images.web_name(1), "Command": ["sleep"], "Args": ["100000"],
            "StopSignal": "SIGKILL", "Healthcheck": {"Test": ["NONE"]},
        }  # fmt: skip
        if has_own:
            self._api.post("/networks/create", {"Name": name, "Driver": "overlay"})
            container |= self._own_files(name)
        network = {"Target": name if has_own else NETWORK}
        port = {"TargetPort": 80, "PublishedPort": PORT + number % 1000}
        return {
            "Name": name,
            "TaskTemplate": {"ContainerSpec": container, "Networks": [network]},
            "Mode": {"Replicated": {"Replicas": 1}},
            "UpdateConfig": {"Parallelism": 0, "Monitor": 0},
            "EndpointSpec": {"Ports": [port]},
        }

    def _own_files(self, name: str) -> dict[str, Any]:
        data = base64.b64encode(name.encode()).decode()
        owner = {"Name": name, "UID": "0", "GID": "0", "Mode": 0o444}
        found = {}
        for kind in ("config", "secret"):
            made = self._api.post(f"/{kind}s/create", {"Name": name, "Data": data})["ID"]
            title = kind.capitalize()
            found[f"{title}s"] = [{f"{title}ID": made, f"{title}Name": name, "File": owner}]
        return found

    def _update(self, specs: Sequence[dict[str, Any]], replicas: int) -> None:
        versions = {
            service["Spec"]["Name"]: service["Version"]["Index"]
            for service in self._api.get("/services")
        }
        for spec in specs:
            name = spec["Name"]
            try:
                self._api.post(f"/services/{name}/update", spec, version=versions[name])
            except ApiError as error:
                if error.status != 503:
                    raise
                print(f"{name}: {error}", flush=True)
                time.sleep(POLL_S)
                version = self._api.get(f"/services/{name}")["Version"]["Index"]
                self._api.post(f"/services/{name}/update", spec, version=version)
        self._wait_running(replicas * len(specs))

    def _wait_running(self, tasks: int) -> None:
        """Wait until `tasks` tasks run, and no service is being updated."""

        def are() -> bool:
            services = self._api.get("/services", status=True)
            running = [service["ServiceStatus"]["RunningTasks"] for service in services]
            updating = [service.get("UpdateStatus", {}).get("State") for service in services]
            return sum(running) == tasks and "updating" not in updating

        wait_until(are, f"{tasks} tasks run", DEADLINE_S, POLL_S)

    def _wait_idle(self) -> None:
        """Wait until no container is left."""

        def empty() -> bool:
            machines = self._cluster.machines
            return not any(machine.api.get("/containers/json", all=1) for machine in machines)

        wait_until(empty, "no container is left", DEADLINE_S, POLL_S)
        time.sleep(3)  # unused networks are removed after a moment


def _name(number: int) -> str:
    return f"web-{number}"


def soak(cluster: Cluster, count: int, step: int) -> Iterator[tuple[int, list[Held]]]:
    """Yield the resource use of all machines: at the start, and after every `step` deployments."""
    work = Deployments(cluster)
    yield 0, [held(machine) for machine in cluster.machines]
    for done in range(0, count, step):
        work.run(range(done // EACH, (done + step) // EACH))
        yield done + step, [held(machine) for machine in cluster.machines]


def _snapshot_often(manager: Machine) -> None:
    """Make the managers save snapshots often, to keep their Raft log short.

    Otherwise, the log would grow to 10,000 entries, and use more and more memory.
    """
    swarm = manager.api.get("/swarm")
    swarm["Spec"]["Raft"]["SnapshotInterval"] = SNAPSHOT_ENTRIES
    manager.api.post("/swarm/update", swarm["Spec"], version=swarm["Version"]["Index"])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("--prefix", default=PREFIX, help="name of the lab")
    add = parser.add_argument
    add("--machines", type=int, default=2, help="number of machines (default: 2)")
    add("--deployments", type=int, default=2_000, help="number of deployments (default: 2000)")
    add("--step", type=int, default=200, help="deployments between two lines (default: 200)")
    add("--seconds", type=float, default=900, help="begin no step after this time (default: 900)")
    options = parser.parse_args()
    if options.step < 1 or options.step % EACH:
        parser.error(f"--step must be a multiple of {EACH}, the number of deployments of a service")
    cluster = Cluster(options.prefix)
    cluster.down()
    samples: list[tuple[int, list[Held]]] = []
    began = time.monotonic()
    try:
        cluster.up(options.machines, 1, deadline_s=DEADLINE_S)
        cluster.load(*(images.web_archive(cluster.directory / "images", each) for each in (1, 2)))
        _snapshot_often(cluster.machines[0])
        network = {"Name": NETWORK, "Driver": "overlay"}
        cluster.machines[0].api.post("/networks/create", network)
        print(f"{'deployed':>8} {'':4}" + "".join(f"{name:>13}" for name in COLUMNS))
        for done, found in soak(cluster, options.deployments, options.step):
            samples.append((done, found))
            for machine, one in zip(cluster.machines, found, strict=True):
                values = "".join(f"{getattr(one, name):>13}" for name in COLUMNS)
                print(f"{done:>8} {machine.name:4}{values}", flush=True)
            if time.monotonic() - began > options.seconds:
                break
        for number, machine in enumerate(cluster.machines):
            chosen = settled([(done, found[number]) for done, found in samples])
            grown = {
                name: round(growth([(done, getattr(one, name)) for done, one in chosen]), 1)
                for name in COLUMNS
            }
            print(
                json.dumps({"machine": machine.name, "deployments": samples[-1][0], "grows": grown})
            )
    finally:
        cluster.down()
    return 0


if __name__ == "__main__":
    if os.geteuid():
        sys.exit("bench.deployments makes namespaces: run it as root")
    sys.exit(main())
