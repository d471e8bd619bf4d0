"""Tests that the containers of a compose project keep their files, and survive kills."""

import contextlib
import itertools
from pathlib import Path
from typing import Any

import pytest

from cli.daemon.client import Client
from cli.migrate import compose
from cli.migrate.state import Cluster, Json, World
from tests.unit.cli.migrate.clusters import Killed

FILE = """
services:
  db:
    build: .
    environment: {MODE: "${MIGRATE_MODE:-test}"}
    volumes: ["data:/data"]
    depends_on: {init: {condition: service_completed_successfully}}
  init: {image: busybox}
volumes: {data: }
"""
ALWAYS = {"Name": "always", "MaximumRetryCount": 0}


class Docker(Client):
    """Has the container of the service db."""

    def __init__(self, directory: Path) -> None:
        super().__init__("unix:///docker")
        (directory / "compose.yaml").write_text(FILE)
        own = {"project": "blog", "service": "db", "project.working_dir": str(directory)}
        own["project.config_files"] = "compose.yaml"
        self.changes_left = -1
        self.db: Json = {
            "Id": "1",
            "Name": "/blog-db-1",
            "Created": "",
            "State": {"Running": True, "Restarting": False, "ExitCode": 0, "Error": ""},
            "HostConfig": {"RestartPolicy": ALWAYS},
            "Config": {
                "Image": "blog-db",
                "Env": ["MODE=test"],
                "Labels": {f"com.docker.compose.{name}": text for name, text in own.items()},
            },
            "Mounts": [],
        }
        self.mount("blog_data", "/data", directory)

    def mount(self, name: str, target: str, source: Path) -> None:
        mount = {"Type": "volume", "Name": name, "Source": str(source), "RW": True}
        self.db["Mounts"].append(mount | {"Destination": target})

    def call(self, method: str, path: str, *, body: Any = None, query: Any = None, **_: Any) -> Any:
        if method == "GET":
            return [{"Id": "1"}] if path == "/containers/json" else self.db
        if self.changes_left == 0:
            raise Killed
        self.changes_left -= 1
        match path.rpartition("/")[2]:
            case "rename":
                self.db["Name"] = f"/{query['name']}"
            case "update":
                self.db["HostConfig"] = body
            case verb:
                self.db["State"]["Running"] = verb == "start"
        return None

    def world(self) -> World:
        empty = Cluster({}, ())
        return compose.Projects(self, "m1").added_to(World(empty, empty, {}, {}))


def test_a_service_gets_the_image_of_its_container_and_waits_for_nothing_that_is_left_out(
    tmp_path: Path,
) -> None:
    world = Docker(tmp_path).world()
    assert world.problems == {"blog": []}
    spec = world.old["blog_db"].spec
    assert spec["TaskTemplate"]["ContainerSpec"]["Image"] == "blog-db"
    assert spec["Labels"] == {"com.docker.stack.namespace": "blog"}


def test_other_files_or_variables_than_in_the_compose_file_are_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    docker = Docker(tmp_path)
    monkeypatch.setenv("MIGRATE_MODE", "other")
    docker.db["Mounts"][0]["Name"] = "older_data"
    docker.mount("a" * 64, "/full", tmp_path)
    docker.mount("b" * 64, "/empty", tmp_path / "empty")
    other, anonymous, variable = docker.world().problems["blog"]
    assert "has older_data at /data, unlike its compose file" in other
    assert "anonymous volume: in the compose file, mount a volume at /full" in anonymous
    assert "variable MODE would get another value" in variable


def test_a_container_does_not_start_again_if_the_file_names_other_data_now(tmp_path: Path) -> None:
    docker = Docker(tmp_path)
    compose.stop(docker, docker.db)
    (tmp_path / "compose.yaml").write_text(FILE.replace("data:/data", "/srv/db:/data"))
    [problem] = docker.world().problems["blog"]
    assert "has blog_data at /data, unlike its compose file" in problem


@pytest.mark.parametrize(("stops", "starts"), list(itertools.product(range(1, 4), range(3))))
def test_a_container_gets_its_name_and_policy_back_after_kills(
    tmp_path: Path, stops: int, starts: int
) -> None:
    docker = Docker(tmp_path)
    for change, docker.changes_left in ((compose.stop, stops), (compose.start, starts)):
        with contextlib.suppress(Killed):
            change(docker, dict(docker.db))
        old = docker.world().old["blog_db"]
        assert old.record is not None
        assert old.is_stopped == (stops == 3 and (change is compose.stop or not starts))
    docker.changes_left = -1
    compose.start(docker, dict(docker.db))
    assert (docker.db["Name"], docker.db["HostConfig"]["RestartPolicy"]) == ("/blog-db-1", ALWAYS)
    assert docker.db["State"]["Running"]
