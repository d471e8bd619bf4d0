"""Starts far more containers at once than a computer can handle: `python -m bench.overload`.

The lab machines share this computer's processors. The tasks of one service all start together, each
with a health check every 50 ms until it is healthy. In the end, all tasks must run, and the
managers must not have declared any node down, because all nodes are alive.

After that, one machine is disconnected, and the managers must notice this within a minute. With
`--power-cut`, all machines are first switched off and on.

The program shows the number of running tasks every few seconds, and prints a JSON object at the
end. The exit code is 0 if all of these conditions are met.
"""

import argparse
import json
import re
import sys
import time
from typing import Any

import msgspec

from lab import images
from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.namespaces import LabError
from lab.scenario import SERVICE, Scenario

PREFIX = "shoal-bench-overload"
SUBNET = "10.50.0.0/20"
POLL_S = 2.0  # seconds between two checks of the cluster
CALM_S = 10.0  # all tasks must run for this many seconds
UP_TRIES = 5
DEAD_S = 60.0  # highest number of seconds until a disconnected machine is noticed
_DOWN = re.compile(r'nodes are down: ([^"]*?)(?: and (\d+) more)?"')


class Result(msgspec.Struct, kw_only=True):
    """The result of one run of this benchmark."""

    machines: int
    replicas: int
    # Seconds until all tasks ran; None if the time limit was exceeded.
    converged_s: float | None = None
    running: int = 0  # number of running tasks at the end
    most_down: int = 0  # highest number of nodes that were down at the same time
    called_down: int = 0  # how many times the leader declared a node down that still ran
    tasks: int = 0  # number of tasks that the API lists at the end, including replaced ones
    dead_s: float | None = None  # seconds until a disconnected machine was declared down
    # Seconds from a power cut of all machines until all tasks ran again.
    again_s: float | None = None

    @property
    def good(self) -> bool:
        return self.converged_s is not None and not self.called_down


def create(cluster: Cluster, replicas: int) -> None:
    """Start `replicas` tasks on a network that is large enough for them."""
    story = Scenario(cluster, lambda _: None)
    manager = cluster.machines[0]
    story.shoal(manager, "network", "create", "--driver", "overlay", "--subnet", SUBNET, "app")
    story.shoal(
        manager, "service", "create", "--name", SERVICE, "--replicas", str(replicas),
        "--network", "app", "--detach", images.web_name(1),
    )  # fmt: skip


def watch(cluster: Cluster, replicas: int, seconds: float) -> Result:
    """Watch the cluster until all tasks have run for `CALM_S`, but for `seconds` at most."""
    manager, began = cluster.machines[0], time.monotonic()
    result = Result(machines=len(cluster.machines), replicas=replicas)
    all_since: float | None = None
    while (now := time.monotonic() - began) < seconds:
        try:
            running, down = _counts(manager)
        except LabError as error:
            print(f"{now:6.1f} s  {error}", flush=True)
            time.sleep(POLL_S)
            continue
        print(f"{now:6.1f} s  {running:5} run, {down:3} nodes down", flush=True)
        result.running, result.most_down = running, max(result.most_down, down)
        all_since = (all_since or now) if running == replicas and not down else None
        if all_since is not None and now - all_since >= CALM_S:
            result.converged_s = round(all_since, 1)
            break
        time.sleep(POLL_S)
    result.called_down = sum(map(_called_down, cluster.machines))
    result.tasks = len(manager.api.get("/tasks", deadline_s=120))
    return result


def dead_machine(cluster: Cluster) -> float:
    """Disconnect the last machine. Return the seconds until its node is declared down."""
    victim, manager = cluster.machines[-1], cluster.machines[0]
    victim.cut()
    began = time.monotonic()

    def is_down() -> bool:
        nodes = manager.api.get("/nodes", filters={"name": [victim.name]})
        return bool(nodes[0]["Status"]["State"] == "down")

    wait_until(is_down, f"{victim.name} is down", DEAD_S, 0.05)
    return round(time.monotonic() - began, 1)


def power_cut(cluster: Cluster, replicas: int, seconds: float) -> float:
    """Switch all machines off and on. Return the seconds until all containers are healthy again."""
    cluster.each(lambda machine: machine.kill())
    began = time.monotonic()
    cluster.each(lambda machine: machine.start_daemon(deadline_s=seconds))

    def healthy() -> bool:
        found = [
            len(machine.api.get("/containers/json", filters={"health": ["healthy"]}))
            for machine in cluster.machines
        ]
        print(f"{time.monotonic() - began:6.1f} s  {sum(found):5} healthy containers", flush=True)
        return sum(found) >= replicas  # some tasks may run twice for a moment

    wait_until(healthy, "all containers are healthy again", seconds, POLL_S)
    return round(time.monotonic() - began, 1)


def _counts(manager: Machine) -> tuple[int, int]:
    """Return the number of running tasks, and the number of nodes that are down."""
    services: list[dict[str, Any]] = manager.api.get("/services", status=True)
    nodes = manager.api.get("/nodes")
    down = sum(node["Status"]["State"] == "down" for node in nodes)
    return services[0]["ServiceStatus"]["RunningTasks"], down


def _called_down(machine: Machine) -> int:
    """Return how often the log of `machine` reports that a node is down."""
    count = 0
    for line in machine.log.read_text(errors="replace").splitlines():
        if found := _DOWN.search(line):
            count += len(found[1].split()) + int(found[2] or 0)
    return count


def _up(cluster: Cluster, machines: int, managers: int) -> None:
    """Start all machines. If a call takes too long, as on a busy computer, try again."""
    for _ in range(UP_TRIES - 1):
        try:
            cluster.up(machines, managers, deadline_s=300)
        except LabError as error:
            print(f"trying again: {error}", flush=True)
        else:
            return
    cluster.up(machines, managers, deadline_s=300)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--prefix", default=PREFIX, help="name of the lab")
    add = parser.add_argument
    add("--machines", type=int, default=30, help="number of machines (default: 30)")
    add("--managers", type=int, default=3, help="number of managers (default: 3)")
    add("--replicas", type=int, default=450, help="number of tasks (default: 450)")
    add("--seconds", type=float, default=600, help="time until all tasks must run (default: 600)")
    add("--power-cut", action="store_true", help="also switch all machines off and on")
    options = parser.parse_args()
    cluster = Cluster(options.prefix)
    cluster.down()
    try:
        _up(cluster, options.machines, options.managers)
        cluster.load(images.web_archive(cluster.directory / "images", 1))
        create(cluster, options.replicas)
        result = watch(cluster, options.replicas, options.seconds)
        if result.good and options.power_cut:
            again_s = power_cut(cluster, options.replicas, options.seconds)
            print(json.dumps(msgspec.to_builtins(result)), flush=True)
            result = watch(cluster, options.replicas, options.seconds)
            result.again_s = again_s
        if result.good:
            result.dead_s = dead_machine(cluster)
        print(json.dumps(msgspec.to_builtins(result)))
        return 0 if result.good else 1
    finally:
        cluster.down()


if __name__ == "__main__":
    sys.exit(main())
