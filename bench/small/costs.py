"""Measures what Shoal itself takes of a small machine: the guards' CPU time, a manager's memory."""

import contextlib
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from bench.containers import procs
from lab import greedy, process
from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.routes import Client
from lab.size import Size

TASKS = 100
WINDOW_S = 30.0
GUARDS_PERCENT = 0.5  # of a core
MANAGER_MB = 100
_SETTLE_S = 5.0


def guards(prefix: str, size: Size) -> bool:
    """Compare two machines with idle tasks, with and without guards. Return whether they fit."""
    with (
        _machine(f"{prefix}-on", size, resource_guards=True) as guarded,
        _machine(f"{prefix}-off", size, resource_guards=False) as unguarded,
    ):
        machines = (guarded.machines[0], unguarded.machines[0])
        with ThreadPoolExecutor() as threads:
            with_guards, without = threads.map(_idle_percent, machines)
    cost = with_guards - without
    print(f"  {with_guards:.2f} % of a core with the guards, {without:.2f} % without them")
    return _verdict(f"they cost {cost:.2f} %", f"{GUARDS_PERCENT} %", cost < GUARDS_PERCENT)


def manager(prefix: str, size: Size) -> bool:
    """Measure the daemon, the shim and the proxy with one route. Return whether they fit."""
    with _machine(f"{prefix}-on", size, resource_guards=True) as cluster:
        [machine] = cluster.machines
        _create_service(machine, ["/bin/entry"], 1, {"shoal.route": "site.test:80"})
        client = Client(cluster, machine.ip)
        wait_until(lambda: client.get("site.test").status == 200, "the route answers", 60)
        time.sleep(_SETTLE_S)
        pids = [*_own_processes(machine), *_proxy_processes(machine)]
        names = ", ".join(sorted(set(map(procs.name, pids))))
        memory = procs.memory(pids)
    print(f"  {names}: {memory.rss:.0f} MB RSS")
    return _verdict(f"{memory.pss:.0f} MB PSS", f"{MANAGER_MB} MB", memory.pss < MANAGER_MB)


@contextlib.contextmanager
def _machine(prefix: str, size: Size, *, resource_guards: bool) -> Iterator[Cluster]:
    cluster = Cluster(prefix, size=size, settings={"resource_guards": resource_guards})
    try:
        cluster.up(1)
        cluster.load(greedy.archive(cluster.directory))
        yield cluster
    finally:
        cluster.down()


def _create_service(
    machine: Machine, command: list[str], replicas: int, labels: dict[str, str]
) -> None:
    spec = {
        "Name": "site",
        "Labels": labels,
        "TaskTemplate": {"ContainerSpec": {"Image": greedy.NAME, "Command": command}},
        "Mode": {"Replicated": {"Replicas": replicas}},
    }
    machine.api.post("/services/create", spec)

    def all_run() -> bool:
        filters = {"label": ["com.docker.swarm.service.name=site"]}
        return len(machine.api.get("/containers/json", filters=filters)) == replicas

    wait_until(all_run, "all tasks run", 120, 0.5)


def _idle_percent(machine: Machine) -> float:
    _create_service(machine, ["sleep", "1d"], TASKS, {})
    time.sleep(_SETTLE_S)
    pids = _own_processes(machine)
    before_s = procs.cpu_s(pids)
    time.sleep(WINDOW_S)
    return (procs.cpu_s(pids) - before_s) / WINDOW_S * 100


def _own_processes(machine: Machine) -> list[int]:
    """Return the processes of a machine outside of containers, but not the lab's own one."""
    return [member.pid for number, member in machine.processes.items() if number != 1]


def _proxy_processes(machine: Machine) -> list[int]:
    assert machine.init is not None
    pids = [member.pid for member in process.tree(machine.init)]
    return [pid for pid in pids if procs.name(pid) == "haproxy"]


def _verdict(figure: str, goal: str, holds: bool) -> bool:
    print(f"  {figure}; the goal is less than {goal}: {'holds' if holds else 'broken'}", flush=True)
    return holds
