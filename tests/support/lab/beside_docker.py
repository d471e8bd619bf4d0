"""Runs dockerd beside shoald on lab machines, for the tests of `shoal migrate`."""

import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

import pytest
from pyroute2 import netns

from lab.api import Api, patience, wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.namespaces import LabError
from tests.support.paths import ROOT

_SWARM_PORT = 2378  # Shoal has 2377
# dockerd gets its own directories at the paths that no setting changes, and no name server.
_PREPARE = """\
mount -t tmpfs docker-run /run && mkdir /run/lock /run/netns
[ ! -d /etc/docker ] || mount -t tmpfs docker-etc /etc/docker
echo nameserver 127.0.0.1 >"$1/resolv.conf" && mount --bind "$1/resolv.conf" /etc/resolv.conf
"""
_CONTAINERD = """\
version = 2
root = "{root}"
disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]
debug.level = "warn"
"""
# Runs `shoal`, and kills it just after the Nth request that changes something.
_KILLED = """\
import os, sys
from cli import main
from cli.client.client import Client
left, send = int(sys.argv.pop(1)), Client.open
def counted(self, method, path, **more):
    global left
    answer = send(self, method, path, **more)
    is_helper = b"migrate-helper" in (more.get("body") or b"") or method == "DELETE"
    if method != "GET" and not is_helper and "dryRun" not in (more.get("query") or {}):
        if not (left := left - 1):
            os.kill(os.getpid(), 9)
    return answer
Client.open = counted
main.main()
"""


def has_routing_mesh() -> bool:
    """Whether the kernel has IPVS, without which Docker has no ingress ports and no virtual IPs."""
    return Path("/proc/net/ip_vs").exists()


def _start(machine: Machine, argv: list[str]) -> None:
    with (machine.directory / "docker.log").open("ab") as log:
        command = machine.enter(["setsid", "--fork", *argv])
        subprocess.run(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, check=True)


class Both:
    """A lab whose machines are nodes of Shoal, and also run Docker. m1 manages both."""

    def __init__(self, cluster: Cluster, machines: int, *, containerd_store: bool = False) -> None:
        if shutil.which("dockerd") is None:
            pytest.skip("dockerd is not installed: apt-get install docker.io")
        self.cluster = cluster
        self._store = (
            "--feature=containerd-snapshotter=true"
            if containerd_store
            else "--storage-driver=overlay2"
        )
        cluster.prepare(machines, 1)
        cluster.each(self._start_docker)
        cluster.up(machines, 1)
        self.first = cluster.machines[0]
        self.docker = self.docker_of(self.first)

    def docker_of(self, machine: Machine) -> Api:
        return Api(machine.directory / "docker.sock")

    def _start_docker(self, machine: Machine) -> None:
        machine.boot()
        home = machine.directory
        machine.exec("sh", "-ec", _PREPARE, "sh", str(home))
        # dockerd would wait only 15 s for its containerd, too little on an emulated machine.
        (home / "containerd.toml").write_text(_CONTAINERD.format(root=home / "containerd"))
        _start(machine, ["containerd", "--config", str(home / "containerd.toml")])
        wait_until(lambda: bool(machine.exec("ctr", "version")), "containerd answers", 90)
        argv = [
            "env", "DOCKER_SERVICE_PREFER_OFFLINE_IMAGE=1",
            "dockerd", "--host", f"unix://{self.docker_of(machine).path}", "--log-level", "warn",
            "--data-root", str(home / "docker"), "--cgroup-parent", f"/{machine.cgroup_parent}/d",
            "--exec-opt", "native.cgroupdriver=cgroupfs", self._store,
            "--containerd", "/run/containerd/containerd.sock",
        ]  # fmt: skip
        _start(machine, argv)
        try:
            wait_until(lambda: self.docker_of(machine).get("/_ping") == "OK", "dockerd answers", 90)
        except LabError as error:
            raise LabError(f"{error}\n{(home / 'docker.log').read_text()[-3000:]}") from error

    def form_swarm(self) -> None:
        listen = {"ListenAddr": f"0.0.0.0:{_SWARM_PORT}"}
        self.docker.post("/swarm/init", listen | {"AdvertiseAddr": self.first.ip})
        token = self.docker.get("/swarm")["JoinTokens"]["Worker"]
        join = listen | {"RemoteAddrs": [f"{self.first.ip}:{_SWARM_PORT}"], "JoinToken": token}
        for machine in self.cluster.machines[1:]:
            self.docker_of(machine).post("/swarm/join", join | {"AdvertiseAddr": machine.ip})

        def states() -> list[str]:
            return [node["Status"]["State"] for node in self.docker.get("/nodes")]

        wait_until(lambda: states() == ["ready"] * len(self.cluster.machines), "a swarm", 60)

    def load(self, *archives: Path) -> None:
        """Load images into Docker only."""
        for archive in archives:
            self.cluster.each(lambda machine, it=archive: self.docker_of(machine).load(it))

    def cli(self, *arguments: str, on: Machine | None = None, data: str = "") -> str:
        """Run the docker command against Docker."""
        host = f"unix://{self.docker_of(on or self.first).path}"
        return self._run(on, ["docker", "--host", host, *arguments], data, (0,))[1]

    def shoal(self, *arguments: str, on: Machine | None = None, code: int = 0) -> str:
        return self._run(on, [sys.executable, "-m", "cli.main", *arguments], "", (code,))[1]

    def migrate(self, verb: str, *more: str, on: Machine | None = None, code: int = 0) -> str:
        return self.shoal(*self._migrate(verb, on), *more, on=on, code=code)

    def migrate_with_kills(self, verb: str, stack: str) -> int:
        """Kill the command after each change, and repeat it. Return the number of kills."""
        command = [sys.executable, "-c", _KILLED, "1", *self._migrate(verb, None), stack]
        killed = (-signal.SIGKILL, 128 + signal.SIGKILL)
        for kills in range(60):
            if self._run(None, command, "", (0, *killed))[0] == 0:
                return kills
        raise AssertionError(f"{verb} does not end")

    def _migrate(self, verb: str, on: Machine | None) -> list[str]:
        socket = str(self.docker_of(on or self.first).path)
        limit = [f"--timeout={120 * patience():.0f}s"] if verb in ("move", "back") else []
        return ["migrate", verb, "--docker", socket, *limit]

    def _run(
        self, on: Machine | None, argv: list[str], data: str, codes: tuple[int, ...]
    ) -> tuple[int, str]:
        machine = on or self.first
        done = subprocess.run(
            machine.enter(argv, ROOT),
            env={"PATH": os.environ["PATH"], "SHOAL_HOST": machine.host, "HOME": "/run"},
            input=data,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=400 * patience(),
            check=False,
        )
        print(f"{machine.name}# {' '.join(argv[3:])[:150]}\n{done.stdout}", end="")  # noqa: T201
        assert done.returncode in codes, done.stdout
        return done.returncode, done.stdout

    def running(self, api: Api, service: str) -> list[dict[str, Any]]:
        """Return the running tasks of a service in either cluster; none if it is missing."""
        ids = [each["ID"] for each in api.get("/services") if each["Spec"]["Name"] == service]
        tasks = (task for task in api.get("/tasks") if task.get("ServiceID") in ids)
        return [task for task in tasks if task["Status"]["State"] == "running"]

    def wait_in_docker(self, replicas: dict[str, int]) -> None:
        for name, count in replicas.items():
            wait_until(
                lambda n=name, c=count: len(self.running(self.docker, n)) == c,
                f"{name} runs in Docker",
                120,
                0.3,
            )


class Requests:
    """Asks for a page at the machines in turn, from outside the cluster, within this context."""

    def __init__(self, cluster: Cluster, port: int, machines: list[Machine]) -> None:
        self.answers: list[str] = []
        self.failed: list[str] = []
        self.in_a_row = 0  # answers since the last failure
        self._cluster = cluster
        self._targets = [(machine.ip, port) for machine in machines]
        self._end = threading.Event()
        self._thread = threading.Thread(target=self._ask_often)

    def __enter__(self) -> "Requests":
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._end.set()
        self._thread.join()

    def fresh(self) -> str:
        """Return the answer to a request that is sent after this call."""
        count = len(self.answers) + 1 + len(self._targets)
        wait_until(lambda: len(self.answers) >= count, f"an answer, not {self.failed[-1:]}", 60)
        return self.answers[-1]

    def _ask_often(self) -> None:
        init = self._cluster.switch.init
        assert init is not None
        with open(f"/proc/{init.pid}/ns/net") as namespace:
            netns.setns(namespace.fileno())
        while not self._end.wait(0.03 * patience()):
            ip, port = self._targets[(len(self.answers) + len(self.failed)) % len(self._targets)]
            connection = HTTPConnection(ip, port, timeout=30 * patience())
            try:
                connection.request("GET", "/")
                self.answers.append(connection.getresponse().read().decode().strip())
            except (OSError, HTTPException) as error:
                self.failed.append(f"{time.strftime('%X')} {ip}: {error!r}")
                self.in_a_row = 0
            else:
                self.in_a_row += 1
            finally:
                connection.close()
