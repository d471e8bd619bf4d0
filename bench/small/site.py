"""The shop on a small machine, under Shoal or under Docker Compose."""

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from bench.small import stacks
from bench.small.postgres import Session
from lab.api import patience, wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.namespaces import LabError
from lab.routes import Answer, Client
from lab.size import MB
from tests.support.lab.docker_cli import NEWEST, NEWEST_PLUGINS

POLL_S = 0.25
_AVAILABLE = "from worker.runtime.cgroups.machine_memory import *; print(available_memory())"


class Result(NamedTuple):
    """The exit code of a command, and all its output."""

    code: int
    output: str

    def check(self) -> str:
        """Return the output. Raises LabError if the command has failed."""
        if self.code:
            raise LabError(f"a command failed: {' '.join(self.output.splitlines()[-3:])}")
        return self.output


class Site:
    """Managers, of which `home` leads and runs everything. The others are paused."""

    is_shoal = True

    def __init__(self, cluster: Cluster, machines: int, archives: Sequence[Path]) -> None:
        self.cluster = cluster
        self._machines = machines
        self._archives = archives
        self.is_intact = False  # whether the next row can use the machines
        self._stacks: set[str] = set()

    @property
    def home(self) -> Machine:
        return self.cluster.machines[0]

    def restore(self) -> None:
        """Remove what a row has deployed, or start anew. Then wait until the shop works."""
        if not self.is_intact:
            self._create()
        self.is_intact = False
        self._start()
        while self._stacks:
            self._remove(self._stacks.pop())
        wait_until(lambda: self.ask("shop").status == 200, "the shop answers", 120, POLL_S)

    def _create(self) -> None:
        self.cluster.down()
        self.cluster.prepare(self._machines)
        self._start()
        self.cluster.load(*self._archives)
        self.deploy("shop", stacks.shop(self.directory("shop"))).check()
        self._stacks.clear()
        with contextlib.closing(self.connect()) as session:
            session.query(stacks.FIRST_ROWS)
            session.query("CHECKPOINT")

    def directory(self, stack: str) -> Path:
        directory = self.cluster.directory / "projects" / stack
        directory.mkdir(parents=True, exist_ok=True)
        return directory

    def deploy(self, stack: str, project: dict[str, Any], *, detach: bool = False) -> Result:
        """Deploy a compose file. Visitors can `ask` its service `web`."""
        self._stacks.add(stack)
        file = self.directory(stack) / "compose.yaml"
        for name, service in project["services"].items():
            self._adapt(service, stack if name == "web" else "")
        file.write_text(json.dumps(project))
        return self._deploy(stack, file, detach)

    def ask(self, stack: str) -> Answer:
        return Client(self.cluster, self.home.ip).get(f"{stack}.test")

    def connect(self) -> Session:
        """Return a new session with the database. Raises OSError and LabError."""
        return Session.open(Client(self.cluster, self.home.ip, stacks.DATABASE_PORT).connect(""))

    def run(self, *words: str) -> Result:
        """Run the command `shoal`, or `docker`."""
        return self._run([sys.executable, "-m", "cli.main", *words])

    def available_mb(self, machine: Machine) -> int:
        return int(machine.exec(sys.executable, "-c", _AVAILABLE)) // MB

    def tasks(self, service: str) -> list[dict[str, Any]]:
        """Return the tasks of a service that are meant to run."""
        filters = {"service": [service], "desired-state": ["running"]}
        return list(self.home.api.get("/tasks", filters=filters))

    def set_others(self, availability: str) -> None:
        for machine in self.cluster.machines[1:]:
            node = self.home.api.get(f"/nodes/{machine.name}")
            if node["Spec"]["Availability"] != availability:
                self.run("node", "update", f"--availability={availability}", machine.name).check()

    @contextlib.contextmanager
    def disk_with_room(self, room: int) -> Iterator[None]:
        """Take all but `room` bytes of the disk with old data, so that filling it is quick."""
        space = os.statvfs(self.home.state_dir)
        path = self.home.state_dir / "old-data"
        try:
            with path.open("wb") as file:
                os.posix_fallocate(file.fileno(), 0, max(space.f_bavail * space.f_frsize - room, 1))
            yield
        finally:
            path.unlink(missing_ok=True)

    def _start(self) -> None:
        self.cluster.up(len(self.cluster.machines))
        self.set_others("pause")

    def _adapt(self, service: stacks.Service, site: str) -> None:
        if site:
            service["deploy"] = {"labels": {"shoal.route": f"{site}.test:8000"}}

    def _deploy(self, stack: str, file: Path, detach: bool) -> Result:
        flags = ["--detach"] if detach else []
        return self.run("stack", "deploy", "--resolve-image=never", f"-f{file}", *flags, stack)

    def _remove(self, stack: str) -> None:
        self.run("stack", "rm", stack)  # fails if the row's deployment was refused
        self._remove_volumes(stack)

    def _remove_volumes(self, stack: str) -> None:
        def are_gone() -> bool:
            containers = [
                name
                for machine in self.cluster.machines
                for container in machine.api.get("/containers/json", all=1)
                for name in container["Names"]
            ]
            if any(name.startswith(f"/{stack}_") for name in containers):
                return False
            for volume in self.home.api.get("/volumes")["Volumes"] or ():
                if volume["Name"].startswith(f"{stack}_"):
                    self.home.api.delete(f"/volumes/{volume['Name']}", force=True)
            return True

        wait_until(are_gone, f"the containers and volumes of {stack} are gone", 60, POLL_S)

    def _run(self, argv: Sequence[str], **variables: str) -> Result:
        host = self.home.host
        done = subprocess.run(
            ["timeout", "--verbose", f"{180 * patience():g}", *argv],
            env={**os.environ, "SHOAL_HOST": host, "DOCKER_HOST": host, **variables},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        return Result(done.returncode, done.stdout)


class ComposeSite(Site):
    """The same files under Docker Compose, with a published port in place of each route."""

    is_shoal = False

    def ask(self, stack: str) -> Answer:
        return Client(self.cluster, self.home.ip, stacks.PORTS[stack]).get(f"{stack}.test")

    def run(self, *words: str) -> Result:
        config = self.cluster.directory / "docker"
        if not config.exists():
            (config / "cli-plugins").mkdir(parents=True)
            (config / "cli-plugins/docker-compose").symlink_to(NEWEST_PLUGINS / "docker-compose")
        return self._run([str(NEWEST), *words], DOCKER_CONFIG=str(config), DOCKER_BUILDKIT="0")

    def _start(self) -> None:
        self.cluster.boot(1)

    def _adapt(self, service: stacks.Service, site: str) -> None:
        service.setdefault("restart", "always")
        if site:
            service["ports"] = [f"{stacks.PORTS[site]}:8000"]

    def _deploy(self, stack: str, file: Path, detach: bool) -> Result:
        flag = "--detach" if detach else "--wait"
        return self.run("compose", f"-p{stack}", f"-f{file}", "up", "--build", flag)

    def _remove(self, stack: str) -> None:
        self.run("compose", f"-p{stack}", "down", "--volumes").check()
        self.run("container", "prune", "--force").check()  # a failed build leaves its container
