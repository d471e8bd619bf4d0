"""Runs Nomad on lab machines, with a server and a client on each (conda-forge's `nomad`).

Nomad has its default timers, and runs busybox with the driver `exec`. So it does less than Shoal:
no image, network namespace, overlay, TLS or drain. It contacts nothing outside the lab.
"""

import contextlib
import http.client
import json
import shutil
import socket
import time
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Any, cast

from bench.lab_service import POLL_S
from lab import cgroups, images
from lab.api import Unreachable, wait_until
from lab.cluster import SUBNET, Cluster
from lab.machine import DaemonEnded, Machine
from lab.namespaces import LabError
from lab.netlink import with_links

MACHINES = 3
_JOB = "web"
# The first process of a task gets only the signals that it handles.
_SCRIPT = "trap 'exit 0' TERM INT; /bin/busybox sleep 100000 & wait"
# The other fingerprints would ask the metadata addresses of clouds, Consul and Vault.
_FINGERPRINTS = "arch,cgroup,cpu,host,memory,network,nomad,signal,storage"
_CGROUPS = ("nomad", "nomad.slice")  # no setting moves them below the machine's own cgroup


class NomadMachine(Machine):
    """A lab machine that runs Nomad instead of shoald."""

    def daemon_command(self) -> list[str]:
        busybox = Path(shutil.which("busybox") or "/bin/busybox").resolve()
        chroot = {str(path): str(path) for path in images.libraries(busybox)}
        servers = [str(SUBNET[number]) for number in range(1, MACHINES + 1)]
        settings = {
            "name": self.name,
            "data_dir": str(self.state_dir),
            "log_level": "WARN",
            "disable_update_check": True,
            "bind_addr": self.ip,
            "consul": {
                "auto_advertise": False,
                "server_auto_join": False,
                "client_auto_join": False,
            },
            "server": {
                "enabled": True,
                "bootstrap_expect": MACHINES,
                "server_join": {"retry_join": servers, "retry_interval": "1s"},
            },
            "client": {
                "enabled": True,
                "servers": servers,
                "network_interface": "eth0",
                "cpu_total_compute": 4000,
                "chroot_env": chroot | {str(busybox): "/bin/busybox"},
                "options": {"driver.allowlist": "exec", "fingerprint.allowlist": _FINGERPRINTS},
            },
        }
        path = self.directory / "nomad.json"
        path.write_text(json.dumps(settings))
        return ["nomad", "agent", "-config", str(path)]

    def ask(self, method: str, path: str, body: object = None, deadline_s: float = 30) -> Any:
        """Send a request to Nomad's API, and return the answer. Raises LabError."""
        connection = http.client.HTTPConnection(self.ip)
        # A socket stays in the network namespace in which it was created.
        connection.sock = with_links(self, lambda _: socket.socket())
        try:
            connection.sock.settimeout(deadline_s)
            connection.sock.connect((self.ip, 4646))
            connection.request(method, f"/v1{path}", None if body is None else json.dumps(body))
            answer = connection.getresponse()
            text = answer.read()
        except (OSError, http.client.HTTPException) as error:
            raise Unreachable(f"no answer from Nomad on {self.name}: {error}") from error
        finally:
            connection.close()
        if answer.status >= 400:
            raise LabError(f"{method} {path}: {text.decode(errors='replace')}")
        return json.loads(text) if text else None

    def _answers(self) -> bool:
        if self.daemon is None:
            raise DaemonEnded(f"{self.name}: Nomad ended at once; its log:\n{self.log_tail()}")
        return bool(self.ask("GET", "/agent/members"))


class NomadCluster(Cluster):
    """A Nomad cluster of lab machines, with one job."""

    machine_type = NomadMachine

    def start(self) -> str:
        """Start the machines, and wait until they can run tasks. Return Nomad's version."""
        if any(map(cgroups.present, _CGROUPS)):
            raise LabError("another Nomad uses the cgroup `nomad` of this computer; stop it first")
        self.boot(MACHINES)
        self._wait_ready()
        return str(self._agents[0].ask("GET", "/nodes")[0]["Version"])

    def down(self) -> None:
        existed = self.exists
        super().down()
        for name in _CGROUPS if existed else ():
            for directory in cgroups.present(name):
                with contextlib.suppress(OSError):  # another Nomad has processes in it
                    directory.rmdir()

    def run(self, replicas: int, version: int = 1) -> float:
        """Create or update the job. Return the seconds until all tasks of this version run."""
        task = {
            "Name": _JOB,
            "Driver": "exec",
            "Config": {"command": "/bin/busybox", "args": ["sh", "-c", _SCRIPT]},
            "Env": {"VERSION": str(version)},
            "Resources": {"CPU": 20, "MemoryMB": 32},
            "LogConfig": {"MaxFiles": 1, "MaxFileSizeMB": 1},
        }
        group = {
            "Name": _JOB,
            "Count": replicas,
            "Update": {"MaxParallel": 5, "HealthCheck": "task_states", "MinHealthyTime": 0},
            "Spreads": [{"Attribute": "${node.unique.id}", "Weight": 100}],
            "EphemeralDisk": {"SizeMB": 10},
            "Tasks": [task],
        }
        agent, began = self._agents[0], time.time()
        agent.ask("POST", "/jobs", {"Job": {"ID": _JOB, "TaskGroups": [group]}})
        number = agent.ask("GET", f"/job/{_JOB}")["Version"]
        ended = _last_start(agent, replicas, lambda one: one["JobVersion"] == number)

        def deployed() -> bool:
            return bool(agent.ask("GET", f"/job/{_JOB}/deployment")["Status"] == "successful")

        wait_until(deployed, "the deployment has ended", 60, POLL_S)
        return ended - began

    def remove(self) -> None:
        """Remove the job, and wait until the processes of its tasks have ended."""
        agent = self._agents[0]
        agent.ask("DELETE", f"/job/{_JOB}?purge=true")

        def gone() -> bool:
            agent.ask("PUT", "/system/gc")
            alone = all(len(machine.processes) <= 2 for machine in self.machines)  # init and Nomad
            return alone and not agent.ask("GET", "/allocations")

        wait_until(gone, "the tasks are gone", 120, 1)

    def failures(self, replicas: int) -> tuple[float, float]:
        """Return the seconds until a write succeeds without the leader's machine, and until the
        tasks of a disconnected machine run elsewhere.
        """
        self.run(replicas)
        leader = self._leader()
        victim = next(agent for agent in self._agents if agent is not leader)
        victim.cut()
        began = time.time()
        ended = _last_start(leader, replicas, lambda one: one["NodeName"] != victim.name)
        victim.heal()
        self._wait_ready()
        leader = self._leader()
        other = next(agent for agent in self._agents if agent is not leader)
        leader.kill()

        def write() -> bool:
            return bool(other.ask("PUT", "/var/written", {"Items": {"at": str(time.time())}}))

        return wait_until(write, "a write succeeds", 60, 0.01), ended - began

    @property
    def _agents(self) -> list[NomadMachine]:
        return cast(list[NomadMachine], self.machines)

    def _leader(self) -> NomadMachine:
        address = self._agents[0].ask("GET", "/status/leader").partition(":")[0]
        return next(agent for agent in self._agents if agent.ip == address)

    def _wait_ready(self) -> None:
        def ready() -> bool:
            agent = self._agents[0]
            servers = agent.ask("GET", "/operator/autopilot/health")["Servers"]
            voters = sum(server["Voter"] and server["Healthy"] for server in servers)
            nodes = [node for node in agent.ask("GET", "/nodes") if node["Status"] == "ready"]
            usable = sum((node["Drivers"].get("exec") or {}).get("Healthy", 0) for node in nodes)
            return bool(voters == usable == MACHINES)

        wait_until(ready, f"{MACHINES} servers vote, and their driver `exec` works", 120, POLL_S)


def _last_start(agent: NomadMachine, count: int, counts: Callable[[dict[str, Any]], bool]) -> float:
    """Wait until `count` allocations run that `counts` accepts. Return when the last one began."""
    starts: list[str] = []

    def done() -> bool:
        starts[:] = [
            one["TaskStates"][_JOB]["StartedAt"]
            for one in agent.ask("GET", f"/job/{_JOB}/allocations")
            if (one["DesiredStatus"], one["ClientStatus"]) == ("run", "running") and counts(one)
        ]
        return len(starts) >= count

    wait_until(done, f"{count} tasks run", 180, POLL_S)
    return max(datetime.fromisoformat(at).timestamp() for at in starts)
