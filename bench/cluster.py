"""Starts and updates a service on many real daemons: `python -m bench.cluster [--machines 100]`.

Needs root, and 70 MB of memory for each machine. Three machines are managers. The service has ten
replicas for each machine, an overlay network and a published port. A tenth of it is updated at a
time: first without requests, then with them. All machines share this computer's CPUs, so compare
the CPU time for one task between two sizes. Workers get a lower priority: with an equal share, the
leader and the kernel's threads would have a hundredth of the CPUs.

Exits with 1 if a request failed, a confirmation was missed, or a log has a traceback.
"""

import argparse
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from bench.lab_service import NETWORK, PUBLISHED, LabService, cpu_time, memory
from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.scenario import PORT, Scenario

MANAGERS = 3
REQUESTS = 300  # sent before the second update
_WORKER_NICE = 15
_MISSED = "did not confirm"
_TRACEBACK = "Traceback (most recent call last)"


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="bench.cluster",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--machines", type=int, default=10, help="4 to 200 (default: 10)")
    add("--replicas", type=int, help="10 to 2,000 (default: ten for each machine)")
    add("--deadline", type=float, default=600, help="seconds for each step (default: 600)")
    add("--keep", action="store_true", help="leave the lab `cluster-bench` running, with its logs")
    args = parser.parse_args()
    replicas = 10 * args.machines if args.replicas is None else args.replicas
    if not (MANAGERS < args.machines <= 200 and 10 <= replicas <= 2000):
        parser.error(f"{args.machines} machines, {replicas} replicas: give 4 to 200, 10 to 2,000")
    cluster = Cluster("cluster-bench")

    def up() -> bool:
        cluster.up(args.machines, MANAGERS)
        return True

    cluster.down()
    try:
        # While so many daemons start, a join may run out of time. The next call continues.
        wait_until(up, "all machines have joined", args.deadline)
        for machine in cluster.machines[MANAGERS:]:
            _lower_priority(machine)
        _show("machines, replicas", f"{args.machines}, {replicas}")
        return 1 if _measure(cluster, replicas, args.deadline) else 0
    finally:
        if not args.keep:
            cluster.down()


def _lower_priority(machine: Machine) -> None:
    for process in machine.processes.values():
        with suppress(FileNotFoundError, ProcessLookupError):
            for thread in os.listdir(f"/proc/{process.pid}/task"):
                os.setpriority(os.PRIO_PROCESS, int(thread), _WORKER_NICE)
            # With autogroups, a nice value counts only within the process's session.
            Path(f"/proc/{process.pid}/autogroup").write_text(str(_WORKER_NICE))


def _measure(cluster: Cluster, replicas: int, deadline_s: float) -> int:
    """Print the figures, and return the number of faults."""
    story = Scenario(cluster, lambda line: None)
    story.load_images()
    ipam = {"Config": [{"Subnet": "10.64.0.0/19"}]}
    story.manager.api.post("/networks/create", {"Name": NETWORK, "Driver": "overlay", "IPAM": ipam})
    service = LabService(story, replicas, deadline_s)
    leader, worker = cluster.leader(), cluster.machines[-1]
    empty = {"the leader": memory(leader), "a worker": memory(worker)}

    def step(what: str, do: Callable[[], float]) -> float:
        before, of_leader = cpu_time(cluster.machines), cpu_time([leader])
        seconds = do()
        each_ms = (cpu_time(cluster.machines) - before) / replicas * 1000
        leader_ms = (cpu_time([leader]) - of_leader) / replicas * 1000
        _show(what, f"{seconds:.2f} s")
        _show("… CPU time for one task: all daemons, leader", f"{each_ms:.0f}, {leader_ms:.1f} ms")
        whole, kernel = (part / replicas * 1000 for part in service.cost[:2])
        _show("… the same: this computer, its kernel", f"{whole:.0f}, {kernel:.0f} ms")
        for (whose, was), machine in zip(empty.items(), (leader, worker), strict=True):
            growth = memory(machine) - was
            _show(f"… memory of {whose}: empty, growth", f"{was:.0f}, {growth:.1f} MB")
        return seconds

    step("all replicas run", lambda: service.create(replicas // 10, EndpointSpec=PUBLISHED))
    quiet_s = step("update", service.update)
    wait_until(lambda: not story.ask_port(worker, REQUESTS).failed, "all tasks answer", deadline_s)
    url = f"http://{worker.ip}:{PORT}/"
    with story.load(cluster.switch, url, workers=1, options=("--pause", "0.02")) as load:
        busy_s = step("update with requests before and meanwhile", service.update)
    _show("… compared with the update without", f"{busy_s / quiet_s:.2f}")
    _show("… requests: answered, failed", f"{load.answers.answered}, {load.answers.failed}")
    logs = "".join(machine.log.read_text(errors="replace") for machine in cluster.machines)
    _show("stops without all confirmations", str(logs.count(_MISSED)))
    _show("tracebacks in the logs", str(logs.count(_TRACEBACK)))
    if cluster.leader() is not leader:
        print("Another manager leads now, so the leader's figures are those of a follower.")
    return load.answers.failed + logs.count(_MISSED) + logs.count(_TRACEBACK)


def _show(what: str, figures: str) -> None:
    print(f"{what:<48}{figures:>16}", flush=True)


if __name__ == "__main__":
    if os.geteuid():
        sys.exit("bench.cluster makes namespaces: run it as root")
    sys.exit(main())
