"""Runs `examples/shop` on a lab cluster, with customers who order all the time."""

import http.client
import json
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import yaml
from pyroute2 import netns

from lab.api import patience, wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.namespaces import LabError
from tests.support.paths import ROOT

COMPOSE_FILE = ROOT / "examples/shop/compose.yaml"
BACKUP_JOB = ROOT / "tests/data/shop-backup-job/compose.yaml"
SHOAL = (sys.executable, "-m", "cli.main")
REPLICAS = {"web": 2, "app": 3, "worker": 1, "db": 1, "redis": 1}
OPEN_MAX = 60  # orders without an answer
BUILT = ("migrate", "worker", "app")


def for_docker(image: str) -> dict[str, Any]:
    """Return the compose file and BACKUP_JOB for `docker stack deploy`, with `image` for the build.

    That command has no conditions in `depends_on`, so the migration is a job that is repeated until
    the database answers.
    """
    tree: dict[str, Any] = yaml.safe_load(COMPOSE_FILE.read_text())
    job = yaml.safe_load(BACKUP_JOB.read_text())
    tree["services"]["db"] |= job["services"]["db"]
    tree["services"]["backup"] = job["services"]["backup"]
    tree["configs"] |= job["configs"]
    for name in BUILT:
        service = tree["services"][name]
        del service["build"], service["depends_on"]
        service["image"] = image
    del tree["services"]["migrate"]["restart"]
    again = {"condition": "on-failure", "delay": "1s"}
    tree["services"]["migrate"]["deploy"] = {"mode": "replicated-job", "restart_policy": again}
    for config in tree["configs"].values():
        config["file"] = str(COMPOSE_FILE.parent / config["file"])
    return tree


class Customers:
    """Sends orders from outside the cluster to all machines in turn, within this context.

    Orders are numbered from 0. None is repeated.
    """

    def __init__(self, cluster: Cluster, port: int) -> None:
        self.sent = 0
        self.acknowledged: set[int] = set()
        self.failed: dict[int, str] = {}
        self._cluster = cluster
        self._port = port
        self._end = threading.Event()
        self._threads = ThreadPoolExecutor(OPEN_MAX + 2, initializer=self._go_outside)

    def __enter__(self) -> "Customers":
        self._ordering = self._threads.submit(self._order_often)
        return self

    def __exit__(self, *_: object) -> None:
        self._end.set()
        self._ordering.result()
        self._threads.shutdown()

    def get(self, machine: Machine, path: str) -> Any:
        """Return a page of the shop. Raises LabError."""
        return self._threads.submit(self._request, machine, "GET", path, None, 200).result()

    def put(self, machine: Machine, path: str, body: str) -> None:
        """Upload something. Raises LabError."""
        self._threads.submit(self._request, machine, "PUT", path, body, 201).result()

    def wait_served(self) -> None:
        """Wait until a new order is acknowledged at each machine."""
        first, count = self.sent, len(self._cluster.machines)
        wait_until(
            lambda: len({n % count for n in set(self.acknowledged) if n >= first}) == count,
            "each machine takes orders",
            60,
        )

    def wait_answered(self) -> None:
        """Wait until each order that was sent so far is acknowledged or has failed."""
        sent = set(range(self.sent))
        wait_until(lambda: sent <= {*self.acknowledged, *self.failed}, "all have an answer", 60)

    @property
    def _open(self) -> int:
        return self.sent - len(self.acknowledged) - len(self.failed)

    def _go_outside(self) -> None:
        init = self._cluster.switch.init
        assert init is not None
        with open(f"/proc/{init.pid}/ns/net") as namespace:
            netns.setns(namespace.fileno())

    def _order_often(self) -> None:
        # Orders that wait slow the next ones down, so that they do not overload a busy computer.
        while not self._end.wait(0.1 * min(1 + self._open, 5)):
            if self._open < OPEN_MAX:
                self.sent += 1
                self._threads.submit(self._order, self.sent - 1)

    def _order(self, number: int) -> None:
        machine = self._cluster.machines[number % len(self._cluster.machines)]
        try:
            self._request(machine, "PUT", f"/orders/{number}", item(number), 201)
        except LabError as error:
            self.failed[number] = str(error)
        else:
            self.acknowledged.add(number)

    def _request(
        self, machine: Machine, method: str, path: str, body: str | None, status: int
    ) -> Any:
        connection = http.client.HTTPConnection(machine.ip, self._port, timeout=30 * patience())
        try:
            connection.request(method, path, body)
            answer = connection.getresponse()
            if answer.status != status:
                raise LabError(f"{machine.name}: HTTP status {answer.status}")
            return json.loads(answer.read())
        except (OSError, http.client.HTTPException) as error:
            raise LabError(f"{machine.name}: {error!r}") from error
        finally:
            connection.close()


def item(number: int) -> str:
    """Return what the order with this number is for."""
    return f"{number} herrings"


class Shop:
    """The stack `name`, managed with the command `program` through the machine in `via`."""

    def __init__(
        self, cluster: Cluster, program: tuple[str, ...], name: str, port: int, home: Path
    ) -> None:
        self.cluster = cluster
        self.name = name
        self.port = port
        self.via = cluster.machines[0]
        self._program = program
        self._file = COMPOSE_FILE if program == SHOAL else home / "docker.yaml"
        backups = cluster.directory / f"backups-{home.name}"
        backups.mkdir()  # all lab machines see it, as if it were on a file server
        self._variables = {
            "PATH": os.environ["PATH"],
            "HOME": str(home),
            "SHOP_PORT": str(port),
            "BACKUP_DIR": str(backups),
        }

    def run(self, *arguments: str, data: str = "") -> str:
        """Run the chosen command, which must succeed, and return its output."""
        return self._run((*self._program, *arguments), data, (0,))

    def shoal(self, *arguments: str, codes: tuple[int, ...] = (0,)) -> str:
        """Run `shoal`, for what the docker command cannot do."""
        return self._run((*SHOAL, *arguments), "", codes)

    def deploy(
        self, *, detach: bool = False, files: tuple[Path, ...] = (), **variables: str
    ) -> None:
        """Deploy the compose file with these and the earlier variables, and wait for the result."""
        self._variables |= variables
        if not self._file.exists():
            self.shoal("build", "-t", "app", str(COMPOSE_FILE.parent / "app"))
            image = self.shoal("image", "share", "app").strip()
            self._file.write_text(yaml.safe_dump(for_docker(image)))
        # Docker's command would watch one service after the other for 5 seconds.
        wait = "--detach=true" if detach or self._program != SHOAL else "--detach=false"
        options = "--resolve-image", "never", wait, "-c", str(self._file)
        files = (BACKUP_JOB, *files) if self._program == SHOAL else files
        more = (f"--compose-file={file}" for file in files)
        self.run("stack", "deploy", *options, *more, self.name)
        self.wait_converged()

    def service(self, name: str) -> str:
        """Return the full name of a service or volume of the compose file."""
        return f"{self.name}_{name}"

    def tasks(self, service: str, **filters: list[str]) -> list[dict[str, Any]]:
        return self.via.api.get("/tasks", filters={"service": [self.service(service)], **filters})

    def machine_of(self, task: dict[str, Any]) -> Machine:
        return self.cluster.machine(
            self.via.api.get(f"/nodes/{task['NodeID']}")["Description"]["Hostname"]
        )

    def running(self, service: str) -> list[dict[str, Any]]:
        return [task for task in self.tasks(service) if task["Status"]["State"] == "running"]

    def place(self, service: str) -> Machine:
        """Return the machine of the only running task of `service`."""
        [task] = self.running(service)
        return self.machine_of(task)

    def wait_converged(self, *services: str) -> None:
        """Wait until the services (default: all) run their present spec, and no other task."""

        def converged(service: str) -> bool:
            wanted = self.tasks(service, **{"desired-state": ["running"], "_up-to-date": ["true"]})
            running = {task["ID"] for task in self.running(service)}
            return len(running) == REPLICAS[service] and running == {task["ID"] for task in wanted}

        for service in services or REPLICAS:
            wait_until(lambda one=service: converged(one), f"{service} has converged", 120, 0.1)

    def wait_node(self, machine: Machine, state: str) -> None:
        wait_until(
            lambda: self.via.api.get(f"/nodes/{machine.name}")["Status"]["State"] == state,
            f"{machine.name} is {state}",
            90,
            0.1,
        )

    def _run(self, command: tuple[str, ...], data: str, codes: tuple[int, ...]) -> str:
        done = subprocess.run(
            command,
            cwd=ROOT,
            env=self._variables | {"DOCKER_HOST": self.via.host},
            input=data,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=180 * patience(),
            check=False,
        )
        print(f"$ {' '.join(command)}\n{done.stdout}")  # noqa: T201
        assert done.returncode in codes, done.stdout
        return done.stdout
