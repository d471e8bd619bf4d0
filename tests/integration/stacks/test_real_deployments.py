"""Deploys the shop and Gitea as CI would: with the role `deploy`, a route and HTTPS.

Each goes through good and failed deployments, a rollback and one-off commands, while visitors come
to all nodes. No request may fail, and each exit code must be true. `pytest -s` shows the commands.
"""

import collections
import contextlib
import itertools
import json
import os
import shlex
import shutil
import ssl
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from lab import stand_ins
from lab.api import patience, wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.namespaces import LabError
from lab.pebble import Pebble
from lab.routes import Client
from tests.support.lab.projects import GITEA, Gitea, Project, Shop, gitea_image
from tests.support.lab.shop import SHOAL, item
from tests.support.paths import ROOT

pytestmark = [
    pytest.mark.root,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not shutil.which("pebble"), reason="Debian's pebble is missing"),
]

WAIT_S = 120


class Visitors:
    """Visits a project at each machine, by HTTPS with a checked certificate. Repeats no request."""

    def __init__(self, pebble: Pebble, cluster: Cluster, project: Project) -> None:
        self.requests: list[str] = []
        self.failures: list[str] = []
        self.versions: dict[int, int] = {}  # by the number of the visit
        self._project = project
        self._tls = ssl.create_default_context(cadata=pebble.root())
        self._clients = {Client(cluster, one.ip): threading.Lock() for one in cluster.machines}
        self._numbers = itertools.count()

    def ask(self, path: str, put: str = "", client: Client | None = None) -> str:
        """Return a page. Raises LabError."""
        client = client or next(iter(self._clients))
        answer = client.get(self._project.host + path, tls=self._tls, put=put)
        self.requests.append(path)
        if answer.status not in (200, 201):
            raise LabError(f"{time.strftime('%X')} {path}: {answer.status} {answer.text[:200]}")
        return answer.text

    @contextlib.contextmanager
    def coming(self) -> Iterator[None]:
        for client in self._clients:
            wait_until(lambda c=client: bool(self.ask("/", client=c)), "HTTPS answers", WAIT_S)
        self.requests.clear()
        end = threading.Event()
        with ThreadPoolExecutor(len(self._clients)) as threads:
            visiting = [threads.submit(self._visit_often, one, end) for one in self._clients]
            try:
                yield
            finally:
                end.set()
        for one in visiting:
            one.result()

    @contextlib.contextmanager
    def held(self) -> Iterator[None]:
        """Let no request be open within this context."""
        with contextlib.ExitStack() as stack:
            for lock in self._clients.values():
                stack.enter_context(lock)
            yield

    def expect(self, version: int) -> None:
        """Check that no request has failed so far, and that only `version` answers now."""
        first = next(self._numbers)

        def seen() -> list[int]:
            return [each for number, each in dict(self.versions).items() if number > first]

        wait_until(lambda: len(seen()) >= 12 or bool(self.failures), "visitors come", WAIT_S)
        assert self.failures == []
        assert set(seen()) == {version}

    def _visit_often(self, client: Client, end: threading.Event) -> None:
        def ask(path: str, put: str = "") -> str:
            return self.ask(path, put, client)

        while not end.wait(0.1):
            with self._clients[client]:
                number = next(self._numbers)
                try:
                    self.versions[number] = self._project.visit(ask, number)
                except LabError as error:
                    self.failures.append(str(error))


class Pipeline:
    """Runs `shoal` outside the cluster, in a project's directory, against the manager `via`."""

    def __init__(self, cluster: Cluster, project: Project) -> None:
        self.cluster = cluster
        self.project = project
        self.via = cluster.machines[0]
        self._access = project.directory.with_name("access")
        role = "--role=deploy", f"--stack={project.name}", f"--out={self._access}"
        self.shoal("access", "add", f"ci-{project.name}", *role, admin=True)
        wait_until(lambda: self._run(("stack", "ls")).returncode == 0, "CI is let in", WAIT_S)

    def shoal(self, *words: str, code: int = 0, given: str = "", admin: bool = False) -> str:
        """Run a command that must end with `code`, and return its output."""
        done = self._run(words, given, admin)
        print(f"$ shoal {shlex.join(words)}\n{done.stdout}[exit code {done.returncode}]")  # noqa: T201
        assert done.returncode == code, done.stdout
        return done.stdout

    def deploy(self, message: str, *, code: int = 0, admin: bool = False) -> str:
        files = (f"--file={file}" for file in self.project.files)
        options = "--resolve-image=never", *files, "-m", message
        return self.shoal("stack", "deploy", *options, self.project.name, code=code, admin=admin)

    def deployments(self) -> list[dict[str, Any]]:
        """Return the deployments, newest first."""
        return self.via.api.get(f"/shoal/stacks/{self.project.name}/deployments")["Deployments"]

    def running(self, service: str) -> dict[str, dict[str, Any]]:
        tasks = self.via.api.get("/tasks", filters={"service": [f"{self.project.name}_{service}"]})
        return {task["ID"]: task for task in tasks if task["Status"]["State"] == "running"}

    def _run(
        self, words: tuple[str, ...], given: str = "", admin: bool = False
    ) -> subprocess.CompletedProcess[str]:
        variables = self.project.variables | {
            "PATH": os.environ["PATH"],
            "HOME": str(self.project.directory.parent),
            "PYTHONPATH": str(ROOT),
            "DOCKER_HOST": self.via.host if admin else f"tcp://{self.via.ip}:2376",
        }
        if not admin:
            variables |= {"DOCKER_TLS_VERIFY": "1", "DOCKER_CERT_PATH": str(self._access)}
        return subprocess.run(
            self.cluster.switch.enter([*SHOAL, *words], self.project.directory),
            env=variables,
            input=given,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=300 * patience(),
            check=False,
        )


@pytest.fixture(scope="module")
def pebble(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pebble]:
    cluster.up(3)
    cluster.load(*stand_ins.shop())
    made = Pebble(cluster=cluster, directory=tmp_path_factory.mktemp("pebble"), lifetime_s=86400)
    with made.running():
        for name in (Shop.name, Gitea.name):
            made.point(f"{name}.test", *(machine.ip for machine in cluster.machines))
        authority = "--authority", made.url, "--authority-ca", made.ca_file
        enable = *SHOAL, "-H", cluster.machines[0].host, "certificate", "enable", "--accept-terms"
        subprocess.run([*enable, *authority], cwd=ROOT, check=True)
        yield made
    for machine in cluster.machines:
        assert "Traceback" not in machine.log.read_text()


@pytest.mark.release_check
def test_the_shop(cluster: Cluster, pebble: Pebble, tmp_path) -> None:
    ci = Pipeline(cluster, Shop(tmp_path))
    for name in ("shop_db_password", "shop_redis_password"):
        label = "--label=shoal.open_to=shop"
        ci.shoal("secret", "create", label, name, "-", given=f"the {name}", admin=True)
    # Only an admin may add the service `backup`, which mounts a directory of the nodes.
    ci.deploy("Open the shop", admin=True)
    ci.via = next(machine for machine in cluster.machines if machine is not cluster.leader())
    with deployments(ci, pebble) as visitors:
        ask = "from storage import sql; print(sql(input()))"
        applied = "SELECT string_agg(name, ' ' ORDER BY name) FROM migrations"
        said = ci.shoal("stack", "run", "shop", "app", "python", "-c", ask, given=applied)
        assert "003_channel 004_price" in said  # a rollback leaves the data as it is
        ci.shoal("stack", "run", "shop", "app", "python", "-c", "raise SystemExit(3)", code=3)
        orders = {str(number): item(number) for number in dict(visitors.versions)}
        assert orders.items() <= json.loads(visitors.ask("/orders")).items()
        wait_until(
            lambda: orders.keys() <= set(json.loads(visitors.ask("/confirmed"))),
            "the worker has confirmed the orders",
            WAIT_S,
        )


@pytest.mark.skipif(
    not GITEA.exists(), reason="Gitea is missing: tests/support/install/gitea.sh, with micromamba"
)
@pytest.mark.release_check
def test_gitea(cluster: Cluster, pebble: Pebble, tmp_path) -> None:
    cluster.load(gitea_image())
    ci = Pipeline(cluster, Gitea(tmp_path))
    ci.deploy("Install Gitea")
    ci.via = cluster.leader()  # so this pipeline also loses its connection
    with deployments(ci, pebble) as visitors:
        user = "--username=tester", "--email=tester@gitea.test", "--random-password"
        create = "stack", "run", "gitea", "web", "gitea", "admin", "user", "create", *user
        ci.shoal(*create)
        assert "tester" in visitors.ask("/explore/users")
        assert "already exists" in ci.shoal(*create, code=1)


@contextlib.contextmanager
def deployments(ci: Pipeline, pebble: Pebble) -> Iterator[Visitors]:
    """Go through the deployments. The visitors stay until the end of this context."""
    project, visitors = ci.project, Visitors(pebble, ci.cluster, ci.project)
    try:
        with visitors.coming():
            visitors.expect(1)
            deploy_while_the_leader_changes(ci)
            visitors.expect(2)
            fail_to_migrate(ci, visitors)
            visitors.expect(2)
            crash(ci)
            visitors.expect(2)
            ci.shoal("stack", "rollback", project.name)
            visitors.expect(2)
            yield visitors
            visitors.expect(2)
    finally:
        counts = dict(collections.Counter(visitors.versions.values()))
        figures = f"{len(visitors.requests)} requests, {len(visitors.failures)} failed"
        print(f"{project.name}: {figures}; visits by version: {counts}", *visitors.failures)  # noqa: T201
    assert visitors.failures == []
    assert counts.keys() == {1, 2}
    states = [one["State"] for one in reversed(ci.deployments())]
    assert states == ["succeeded", "succeeded", "failed", "failed", "succeeded"]
    ci.shoal("stack", "history", project.name)
    wait_until(lambda: "o problems" in ci.shoal("why"), "all is well", WAIT_S, 2)
    ci.shoal("stack", "rm", project.name)


def deploy_while_the_leader_changes(ci: Pipeline) -> None:
    # Only the leader is to change. With the default heartbeat, its restart would race against the
    # three seconds after which its node is down, and with it a database that has no replica.
    ci.shoal("swarm", "update", "--dispatcher-heartbeat=10s", admin=True)
    ci.project.set_version(2)
    ci.project.improve()
    leader = ci.cluster.leader()
    with ThreadPoolExecutor(1) as thread:
        deploying = thread.submit(ci.deploy, "Add a feature")
        wait_until(lambda: deploying.done() or len(ci.deployments()) == 2, "it has begun", 300)
        assert ci.deployments()[0]["State"] == "running"
        replace_leader(ci.cluster, leader)
        deploying.result()


def replace_leader(cluster: Cluster, leader: Machine) -> None:
    leader.kill_daemon()
    wait_until(lambda: cluster.leader() is not leader, "another manager leads", WAIT_S)
    leader.start_daemon()


def fail_to_migrate(ci: Pipeline, visitors: Visitors) -> None:
    """The running version keeps its tasks, gets lost ones back, and can be scaled."""
    project = ci.project

    def has_no_old_task() -> bool:
        tasks = (
            task for name in (project.app, *project.killed) for task in ci.running(name).values()
        )
        return all(task["DesiredState"] == "running" for task in tasks)

    # A deployment ends before its old tasks have stopped, and these must not be counted below.
    wait_until(has_no_old_task, "the old tasks have stopped", WAIT_S)
    before = ci.running(project.app).keys()
    project.set_version(3)
    project.break_migration()
    assert project.migration_error in ci.deploy("Change the database", code=1)
    assert ci.running(project.app).keys() == before
    assert "o problems" not in ci.shoal("why")
    for service in project.killed:
        kill_a_task(ci, visitors, service)
    ci.shoal("service", "scale", f"{project.name}_{project.app}={len(before) + 1}")
    assert len(ci.running(project.app)) == len(before) + 1


def kill_a_task(ci: Pipeline, visitors: Visitors, service: str) -> None:
    before = ci.running(service)
    task = next(iter(before.values()))
    node = ci.via.api.get(f"/nodes/{task['NodeID']}")["Description"]["Hostname"]
    container = task["Status"]["ContainerStatus"]["ContainerID"]
    with visitors.held():  # nothing can save a request that the killed process has taken
        ci.cluster.machine(node).api.post(f"/containers/{container}/kill")

    def is_replaced() -> bool:
        now = ci.running(service)
        return task["ID"] not in now and len(now) == len(before)

    try:
        wait_until(is_replaced, f"the task of {service} is replaced", WAIT_S)
    finally:  # for the report of a failure
        ci.shoal("service", "ps", "--no-trunc", f"{ci.project.name}_{service}")


def crash(ci: Pipeline) -> None:
    ci.project.set_version(4)
    ci.project.mend_migration()
    ci.project.break_start()
    assert ci.project.crash_error in ci.deploy("Mend the migration", code=1)
