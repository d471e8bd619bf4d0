"""Upgrades the machines of a cluster from one release to another, while a service is in use."""

import contextlib
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from lab import images, release
from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.namespaces import Namespaces
from lab.scenario import CLIENT, PORT, SERVICE, RunningLoad, Scenario

PRESENT = "present"  # stands for the current code, in place of a version number
_NETWORK = "app"
_START = "start"  # label of the daemon, with a new value at each start


class Upgrade(Scenario):
    """The steps of an upgrade. Each machine can run its own release.

    A release is a key of `release.COMMITS`, or `present` for the current code.
    """

    def __init__(self, cluster: Cluster, releases: Path | None = None) -> None:
        """`releases` is the directory for the code of old releases."""
        super().__init__(cluster, lambda line: None)
        self._releases = releases or cluster.directory / "releases"

    def up(self, version: str, machines: int, managers: int) -> None:
        """Start a cluster in which all machines run the code of `version`."""
        self.cluster.prepare(machines, managers)
        first, *others = self.cluster.machines
        # Start the first machine alone, so that Python compiles the code only once.
        self.start(first, version)
        self.cluster.each(lambda machine: self.start(machine, version), others)
        self.cluster.up(machines, managers)

    def start(self, machine: Machine, version: str) -> None:
        """Install a release on `machine`, and start the daemon if it does not run."""
        machine.settings["labels"] = {_START: str(time.monotonic_ns())}
        machine.start_daemon(code=self.install(machine, version))

    def install(self, machine: Machine, version: str) -> Path:
        """Replace the code on `machine`. A running daemon is not restarted."""
        code = release.PRESENT
        if version != PRESENT:
            code = release.extract(version, self._releases / version)
        return release.install(machine, code)

    def change(self, machine: Machine, version: str) -> None:
        """Install a release, restart the daemon, and wait until its node is ready."""
        self.install(machine, version)
        machine.stop_daemon()
        self.start(machine, version)
        self.wait_back(machine)

    def finish(self) -> None:
        """Let the cluster work as the release of its managers at once."""
        self.shoal(self.manager, "swarm", "update", "--upgrade", "finish")
        api = self.manager.api
        wait_until(lambda: "still works as" not in str(api.get("/info")), "the upgrade ends", 30)

    def wait_back(self, machine: Machine) -> None:
        """Wait until the managers know about the daemon's last start, and its node is ready."""
        wait_until(lambda: self._is_back(machine), f"{machine.name} is ready again", 60)

    def _is_back(self, machine: Machine) -> bool:
        node_id = machine.api.get("/info", deadline_s=5)["Swarm"]["NodeID"]
        nodes = {node["ID"]: node for node in self.cluster.nodes()}
        if node_id not in nodes or nodes[node_id]["Status"]["State"] != "ready":
            return False
        if nodes[node_id]["Description"]["Engine"].get("Labels") != machine.settings["labels"]:
            return False  # the managers' data is older than the daemon's start
        manager = nodes[node_id].get("ManagerStatus") or {"Reachability": "reachable"}
        return bool(manager["Reachability"] == "reachable")  # only managers have this status

    def join(self, role: str, version: str, via: Machine) -> Machine:
        """Join one more machine to the cluster of `via`, with the code of `version`."""
        self.cluster.prepare(len(self.cluster.machines) + 1)
        machine = self.cluster.machines[-1]
        self.start(machine, version)
        self.cluster.join(machine, role, via)
        return machine

    def managers(self) -> list[Machine]:
        """Return the machines whose nodes are managers."""
        return [
            self.cluster.machine(node["Description"]["Hostname"])
            for node in self.cluster.nodes()
            if node["Spec"]["Role"] == "manager"
        ]

    def documented_order(self) -> list[Machine]:
        """Return all machines in the order in which the docs upgrade them.

        The order is: managers that do not lead, the leader, workers.
        """
        leader, managers = self.cluster.leader(), self.managers()
        return sorted(
            self.cluster.machines,
            key=lambda machine: (machine not in managers, machine is leader),
        )

    def serve(self, replicas: int) -> None:
        """Run a service with health checks and a published port, and a client on its network."""
        self.cluster.load(images.web_archive(self.cluster.directory, 1))
        create = ("service", "create", "--no-resolve-image", "--detach", "--network", _NETWORK)
        self.shoal(self.manager, "network", "create", "--driver", "overlay", _NETWORK)
        self.shoal(
            self.manager, *create, "--name", SERVICE, "--replicas", str(replicas),
            "--publish", f"{PORT}:80", "--health-cmd", images.HEALTH_COMMAND,
            "--health-interval", "1s", images.web_name(1),
        )  # fmt: skip
        self.shoal(
            self.manager, *create, "--name", CLIENT, "--entrypoint", "sleep", "--no-healthcheck",
            "--stop-signal", "SIGKILL", images.web_name(1), "100000",
        )  # fmt: skip
        self.wait_running(replicas)
        self.wait_running(1, CLIENT)

    @contextlib.contextmanager
    def requests(self, entries: Iterable[Machine]) -> Iterator[dict[str, RunningLoad]]:
        """Send requests within this context, and yield the results by target.

        The targets are the published port of each machine in `entries`, and the service's virtual
        IP. The requests to the ports come from outside the cluster, those to the virtual IP from
        the client container.
        """
        host, inside = self.inside_client()
        targets: dict[str, tuple[Namespaces, str, tuple[str, ...]]] = {
            one.name: (self.cluster.switch, f"http://{one.ip}:{PORT}/", ()) for one in entries
        }
        targets["virtual IP"] = (host, self.virtual_ip(), inside)
        options = ("--pause", "0.02")
        with contextlib.ExitStack() as stack:
            yield {
                name: stack.enter_context(
                    self.load(source, url, workers=1, within=within, options=options)
                )
                for name, (source, url, within) in targets.items()
            }

    def tasks(self) -> set[tuple[str, str, str, int]]:
        """Return the id, state, container and process of each task in the cluster."""
        found: list[dict[str, Any]] = self.manager.api.get("/tasks")
        containers = [task["Status"].get("ContainerStatus") or {} for task in found]
        return {
            (task["ID"], task["Status"]["State"], one.get("ContainerID", ""), one.get("PID", 0))
            for task, one in zip(found, containers, strict=True)
        }

    def lost_nodes(self) -> list[str]:
        """Return the lines of the managers' logs that report nodes as down."""
        return [
            f"{machine.name}: {line}"
            for machine in self.cluster.machines
            for line in machine.log.read_text(errors="replace").splitlines()
            if "nodes are down" in line
        ]
