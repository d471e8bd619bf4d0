"""Moves a stack and a compose project from a real dockerd to Shoal, and back.

`make migrate-test` has the longer runs: examples/shop, kills at each step, and the routing mesh.
"""

from pathlib import Path

import pytest

from lab import images
from lab.api import wait_until
from lab.cluster import Cluster
from tests.migrate.swarm_stack import STACK
from tests.support.lab.beside_docker import Both, Requests

pytestmark = [pytest.mark.root, pytest.mark.timeout(900)]

PROJECT = """
services:
  web:
    image: web:1
    ports: ["8080:80"]
    restart: always
  notes:
    image: web:1
    volumes: ["notes:/notes"]
volumes: {notes: }
"""


@pytest.fixture(scope="module")
def both(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Both:
    made = Both(cluster, 2)
    made.load(images.web_archive(tmp_path_factory.mktemp("images"), 1))
    return made


def test_a_compose_project_keeps_its_files_and_loses_no_request(both: Both, tmp_path: Path) -> None:
    (file := tmp_path / "compose.yaml").write_text(PROJECT)

    def up(service: str, *options: str) -> None:
        """Run a container with the labels that `docker compose up` gives it."""
        own = {"project": "blog", "service": service, "project.config_files": file}
        own["oneoff"] = "False"
        given = (f"--label=com.docker.compose.{name}={text}" for name, text in own.items())
        name = f"--name=blog-{service}-1"
        both.cli("run", "-d", "--pull=never", "--no-healthcheck", name, *given, *options, "web:1")

    up("web", "-p", "8080:80", "--restart=always", "--hostname=docker")
    up("notes", "-v", "blog_notes:/notes")
    both.cli("exec", "blog-notes-1", "touch", "/notes/first")
    assert "blog_notes of m1 was not taken over" in both.migrate("plan", code=1)
    assert "web:1, as it runs now, was not taken over" in both.migrate("move", "blog", code=1)
    both.cluster.each(lambda machine: both.migrate("node", on=machine))

    def in_shoal(*command: str) -> str:
        return both.shoal("service", "exec", "blog_notes", *command)

    with Requests(both.cluster, 8080, [both.first]) as requests:
        wait_until(lambda: bool(requests.answers), "Docker answers", 60)
        early = len(requests.failed)
        both.migrate("move", "blog")
        assert "docker" not in requests.fresh()
        assert in_shoal("sh", "-c", "ls /notes; touch /notes/second").split() == ["first"]
        assert "blog-" not in both.cli("ps", "--format={{.Names}}")
        both.cli("volume", "prune", "--force")
        both.migrate("back", "blog")
        assert "docker" in requests.fresh()
    assert requests.failed[early:] == []
    assert both.cli("exec", "blog-notes-1", "ls", "/notes").split() == ["first", "second"]
    assert both.docker.get("/containers/blog-web-1/json")["HostConfig"]["RestartPolicy"] == {
        "Name": "always",
        "MaximumRetryCount": 0,
    }
    both.shoal("volume", "rm", "blog_notes")
    assert both.cli("exec", "blog-notes-1", "ls", "/notes").split() == ["first", "second"]


@pytest.mark.release_check
def test_a_database_moves_with_its_files_or_not_at_all(both: Both) -> None:
    home = both.cluster.machine("m2")
    both.form_swarm()
    both.cli("node", "update", "--label-add=disk=ssd", "m2")
    both.cli("secret", "create", "pw", "-", data="herring")
    both.cli("stack", "deploy", "--resolve-image=never", "-c", "-", "app", data=STACK)
    starts = home.directory / "docker/volumes/app_data/_data/starts"

    def wait_starts(count: int) -> None:
        wait_until(lambda: starts.exists() and len(starts.read_text().split()) >= count, "db", 90)
        assert starts.read_text().split() == ["herring"] * count

    wait_starts(1)
    both.wait_in_docker({"app_db": 1})
    both.shoal("volume", "create", "app_data", on=home)  # as a trial of Shoal would leave it
    assert "Shoal has other files" in both.migrate("node", on=home, code=1)
    assert "app_data of m2 is not the same" in both.migrate("move", "app", code=1)
    assert both.first.api.get("/services") == both.first.api.get("/secrets") == []
    both.shoal("volume", "rm", "app_data", on=home)
    both.migrate("node", on=home)

    both.migrate("move", "app")
    wait_starts(2)
    homes = both.first.api.get("/shoal/volume-homes")
    assert [(h["Node"], h["Policy"]) for h in homes if h["Volume"] == "app_data"] == [
        ("m2", "home")
    ]
    both.migrate("back", "app")
    wait_starts(3)
    assert both.first.api.get("/services") == both.first.api.get("/secrets") == []
