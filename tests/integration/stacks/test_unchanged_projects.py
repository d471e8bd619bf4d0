"""Runs PostgreSQL, Gitea, nginx and Prometheus from an unchanged Compose project, over ssh://.

After each step, visitors check over HTTPS that the project's files are in use and no data is lost.
"""

import base64
import contextlib
import http.client
import json
import re
import shutil
import ssl
from pathlib import Path

import pytest

from lab import routes
from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.namespaces import LabError
from lab.pebble import Pebble
from tests.support.backups.backup_servers import sftp_server
from tests.support.lab import forge_images
from tests.support.lab.projects import GITEA
from tests.support.lab.ssh_lab import Laptop, rent, small_package
from tests.support.paths import ROOT

pytestmark = [
    pytest.mark.root,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(not GITEA.exists(), reason="Gitea is missing: run `make conda-programs`"),
]

HOST = "forge.test"
USER, PASSWORD = "developer", "a-long-password"
# The pages that show a mounted file, and files of a read-only and of a writable directory.
EDITED = {
    "nginx.conf": "/version",
    "html/index.html": "/",
    "prometheus/prometheus.yml": "/prometheus/api/v1/status/config",
}
# What `docker compose up` leaves in a checkout.
LOCAL_DATA = {
    "pgdata/PG_VERSION": "9\n",
    "pgdata/from-the-laptop": "rows",
    "gitea/gitea/conf/app.ini": "[database]\nHOST = laptop\n",
}


class Team:
    """Types commands on a laptop, for the cluster of `manager`."""

    def __init__(self, laptop: Laptop, manager: Machine) -> None:
        self.laptop, self.manager = laptop, manager

    def shoal(self, *words: str, directory: Path | None = None, code: int = 0) -> str:
        host = f"ssh://root@{self.manager.ip}"
        said = self.laptop.shoal("-H", host, *words, directory=directory, code=code)
        print(f"$ shoal {' '.join(words)}\n{said}")  # noqa: T201
        return said

    def create_cluster(self, machines: list[Machine], *flags: str) -> None:
        logins = (f"root@{machine.ip}" for machine in machines)
        self.laptop.shoal("node", "add", "--new-cluster", "--package=shoal.deb", *flags, *logins)
        self.manager = machines[0]

    def check_out(self, name: str) -> Path:
        return shutil.copytree(ROOT / "tests/data/forge", self.laptop.home / name)

    def deploy(self, checkout: Path, version: int, *flags: str, code: int = 0) -> str:
        for file in map(checkout.joinpath, EDITED):
            file.write_text(re.sub(r"version-\d", f"version-{version}", file.read_text()))
        options = "--resolve-image=never", "-f", "compose.yaml", "-f", "shoal.yaml"
        return self.shoal(
            "stack", "deploy", *options, *flags, "forge", directory=checkout, code=code
        )

    def tasks(self, *services: str) -> set[str]:
        names = [f"forge_{one}" for one in services or ("proxy", "gitea", "db", "prometheus")]
        wanted = {"service": names, "desired-state": ["running"]}
        return {task["ID"] for task in self.manager.api.get("/tasks", filters=wanted)}


class Visitors:
    """Create data, and remember all that the programs have acknowledged."""

    def __init__(self, cluster: Cluster, root_certificate: str) -> None:
        self._cluster = cluster
        self._tls = ssl.create_default_context(cadata=root_certificate)
        self._pages: dict[str, str] = {}

    def check(self, machines: list[Machine], version: int) -> None:
        """Check the version of the files and all earlier data, and add more."""
        for machine in machines:
            for path in EDITED.values():
                # Prometheus has no health check, so it may still be reading its data.
                wait_until(lambda m=machine, p=path: self._ask(m, p), f"{path} answers", 120, 0.2)
                assert f"version-{version}" in self._ask(machine, path), path
        for path, text in self._pages.items():
            assert self._ask(machines[0], path) == text, path
        for path in (self._add_repository(machines[-1]), self._find_sample(machines[-1], version)):
            self._pages[path] = self._ask(machines[0], path)

    def _add_repository(self, machine: Machine) -> str:
        """Return a page that needs rows of ./pgdata, and objects of git in ./gitea."""
        name = f"repository-{len(self._pages)}"
        self._ask(machine, "/git/api/v1/user/repos", {"name": name, "auto_init": True})
        path = f"/git/api/v1/repos/{USER}/{name}/raw/README.md"
        assert name in self._ask(machine, path)
        return path

    def _find_sample(self, machine: Machine, version: int) -> str:
        """Return a page that shows a sample of ./metrics."""
        query = f"/prometheus/api/v1/query?query=up%7Bjob=%22version-{version}%22%7D%5B1m%5D"

        def series() -> list[dict]:
            return json.loads(self._ask(machine, query))["data"]["result"]

        wait_until(series, "Prometheus has scraped itself", 120, 0.5)
        return f"{query}&time={series()[0]['values'][-1][0]}"

    def _ask(self, machine: Machine, path: str, post: dict | None = None) -> str:
        headers = {"Content-Type": "application/json"}
        if post:
            login = base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()
            headers["Authorization"] = f"Basic {login}"
        with contextlib.closing(http.client.HTTPConnection(HOST)) as connection:
            try:
                client = routes.Client(self._cluster, machine.ip)
                connection.sock = client.connect(HOST, tls=self._tls)
                connection.request(
                    "POST" if post else "GET", path, post and json.dumps(post), headers
                )
                answer = connection.getresponse()
                text = answer.read().decode()
            except OSError as error:
                raise LabError(f"{machine.name}: {path}: {error!r}") from error
        if answer.status not in (200, 201):
            raise LabError(f"{machine.name}: {path}: HTTP status {answer.status}: {text}")
        return text


def load_images(cluster: Cluster, machines: list[Machine]) -> None:
    """A lab has no registry, so the daemons start before `node add`, and load the images."""
    cluster.each(lambda one: one.exec(f"{one.directory}/bin/systemctl", "start"), machines)
    cluster.load(*forge_images.archives())


@pytest.mark.release_check
def test_edits_a_second_checkout_a_rollback_and_a_recovery_lose_nothing(cluster, tmp_path):
    cluster.prepare(5, 1)
    old, new, laptop = cluster.machines[:3], cluster.machines[3:], Laptop(cluster)
    small_package(laptop.home / "shoal.deb")
    cluster.each(lambda machine: rent(machine, laptop))
    load_images(cluster, old)
    team = Team(laptop, old[0])
    team.create_cluster(old)
    first, second = team.check_out("forge"), team.check_out("elsewhere/other name")
    assert {machine.exec("ls", "-A", str(laptop.home)) for machine in old} == {""}

    pebble = Pebble(cluster=cluster, directory=tmp_path, lifetime_s=86400)
    with pebble.running():
        pebble.point(HOST, *(machine.ip for machine in old))
        authority = "--authority", pebble.url, "--authority-ca", pebble.ca_file
        team.shoal("certificate", "enable", "--accept-terms", *authority)
        team.deploy(first, version=1)
        sign_up = (
            f"gitea admin user create --username {USER} --password {PASSWORD} --email a@{HOST}"
        )
        team.shoal("service", "exec", "--user=git", "forge_gitea", *sign_up.split())
        visitors = Visitors(cluster, pebble.root())
        visitors.check(old, version=1)

    unaffected = team.tasks("db", "gitea")
    team.deploy(first, version=2)
    visitors.check(old, version=2)
    assert team.tasks("db", "gitea") == unaffected

    _use_a_second_checkout(team, second)
    visitors.check(old, version=3)

    team.shoal("stack", "rollback", "forge")
    visitors.check(old, version=2)

    with sftp_server(tmp_path / "sftp", cluster.switch) as server:
        team.shoal("backup", "enable", *server.arguments, "--kit", "kit")
        for machine in old:
            machine.kill()
            shutil.rmtree(machine.state_dir)
        shutil.rmtree(first)
        shutil.rmtree(second)
        load_images(cluster, new)
        team.create_cluster(new, "--restore=kit")
        visitors.check(new, version=2)

        # The restored volume still tells the project's files from the application's.
        team.deploy(team.check_out("after the recovery"), version=4)
        visitors.check(new, version=4)
    for machine in cluster.machines:
        assert "Traceback" not in machine.log.read_text()


def _use_a_second_checkout(team: Team, checkout: Path) -> None:
    """It belongs to another user, whose umask is 077, and who also runs the project locally."""
    for path in (checkout, *checkout.rglob("*")):
        shutil.chown(path, 501, 20)
        path.chmod(0o700 if path.is_dir() else 0o600)
    before = team.tasks()
    team.deploy(checkout, version=2)
    assert team.tasks() == before

    settings = "service", "exec", "forge_gitea", "md5sum", "/data/gitea/conf/app.ini"
    written = team.shoal(*settings)
    for name, text in LOCAL_DATA.items():
        (checkout / name).parent.mkdir(parents=True, exist_ok=True)
        (checkout / name).write_text(text)
    assert "app.ini is not in git" in team.deploy(checkout, 3, code=1)
    team.deploy(checkout, 3, "--keep-files")
    assert team.shoal(*settings) == written
    assert "laptop" not in team.shoal(
        "service", "exec", "forge_db", "ls", "/var/lib/postgresql/data"
    )
