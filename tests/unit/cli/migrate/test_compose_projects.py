"""Tests that the containers of a compose project keep their files, and survive kills."""

import contextlib
import copy
import itertools
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from cli.client.client import Client
from cli.migrate import compose_projects, prechecks, specs, steps
from cli.migrate.state import ClusterInventory, Json, MigrationState, ShoalService
from tests.unit.cli.migrate.clusters import Killed

FILE = """
services:
  db:
    build: .
    environment: ["MODE=${MIGRATE_MODE:-test}", MIGRATE_DATA]
    volumes: ["data:/data"]
    depends_on: {init: {condition: service_completed_successfully}}
  init: {image: busybox}
volumes: {data: }
"""
ALWAYS = {"Name": "always", "MaximumRetryCount": 0}


class Shoal(Client):
    def __init__(self) -> None:
        super().__init__("unix:///shoal")
        self.images: dict[str, Json] = {
            name: {"Id": "sha256:1"} for name in ("sha256:1", "blog-db")
        }

    def call(self, method: str, path: str, **_: Any) -> Any:
        return self.images.get(path.removeprefix("/images/").removesuffix("/json"))


class Docker(Client):
    """Has the container of the service db."""

    def __init__(self, directory: Path) -> None:
        super().__init__("unix:///docker")
        (directory / "compose.yaml").write_text(FILE)
        own = {"project": "blog", "service": "db", "project.working_dir": str(directory)}
        own["project.config_files"] = "compose.yaml"
        own["oneoff"] = "False"
        self.changes_left = -1
        self.shoal = Shoal()
        self.others: list[Json] = []
        self.db: Json = {
            "Id": "1",
            "Name": "/blog-db-1",
            "Created": "",
            "Image": "sha256:1",
            "State": {"Running": True, "Restarting": False, "ExitCode": 0, "Error": ""},
            "HostConfig": {"RestartPolicy": ALWAYS},
            "Config": {
                "Image": "blog-db",
                "Env": ["MODE=test", "PATH=/bin"],
                "Labels": {f"com.docker.compose.{name}": text for name, text in own.items()},
            },
            "Mounts": [],
        }
        self.mount("blog_data", "/data", directory)

    def mount(self, name: str, target: str, source: Path) -> None:
        mount = {"Type": "volume", "Name": name, "Source": str(source), "RW": True}
        self.db["Mounts"].append(mount | {"Destination": target})

    def call(self, method: str, path: str, *, body: Any = None, query: Any = None, **_: Any) -> Any:
        if path.startswith("/images/"):
            return {"Id": "sha256:1", "Config": {"Env": ["PATH=/bin"]}}
        if method == "GET":
            found = {f"/containers/{one['Id']}/json": one for one in (self.db, *self.others)}
            return found.get(path) or [{"Id": one["Id"]} for one in found.values()]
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

    def world(self) -> MigrationState:
        empty = ClusterInventory({}, ())
        return compose_projects.ComposeProjects(self, self.shoal, "m1").add_to_state(
            MigrationState(empty, empty, {}, {})
        )


def test_a_service_gets_the_image_of_its_container_and_waits_for_nothing_that_is_left_out(
    tmp_path: Path,
) -> None:
    world = Docker(tmp_path).world()
    assert world.problems == {"blog": []}
    assert world.old["blog_db"].mismatches == ()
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
    other, anonymous, variable = prechecks.move_blockers(docker.world(), ["blog"])
    assert "has older_data at /data, unlike its compose file" in other
    assert "anonymous volume: in the compose file, mount a volume at /full" in anonymous
    assert "variable MODE would get another value" in variable


@pytest.mark.parametrize("is_stopped", [False, True])
@pytest.mark.parametrize("text", ["MIGRATE_DATA=/data/pg", "REMOVED=1", "PATH=/opt"])
def test_no_variable_of_a_container_is_dropped(tmp_path: Path, text: str, is_stopped: bool) -> None:
    docker = Docker(tmp_path)
    docker.db["Config"]["Env"].append(text)
    if is_stopped:  # by a move that was cut off
        compose_projects.stop_container(docker, docker.db)
    [problem] = prechecks.move_blockers(docker.world(), ["blog"])
    assert f"variable {text.partition('=')[0]} would get another value" in problem
    assert not any(
        "variable" in line for line in prechecks.move_back_blockers(docker.world(), ["blog"])
    )


@pytest.mark.parametrize("service", ["db", "init"])
@pytest.mark.parametrize(
    ("policy", "code", "wakes"),
    [("always", 0, 1), ("on-failure", 137, 1), ("on-failure", 0, 0), ("unless-stopped", 137, 0)],
)
def test_a_stopped_container_that_would_start_with_the_next_boot_is_refused(
    tmp_path: Path, service: str, policy: str, code: int, wakes: int
) -> None:
    docker = Docker(tmp_path)
    other: Json = copy.deepcopy(docker.db) | {"Id": "2", "Name": "/other"}
    other["Config"]["Labels"]["com.docker.compose.service"] = service
    other["State"] |= {"Running": False, "ExitCode": code}
    other["HostConfig"]["RestartPolicy"]["Name"] = policy
    docker.others.append(other)
    found = list(prechecks.move_blockers(docker.world(), ["blog"]))
    assert ["docker update --restart=no other" in line for line in found] == [True] * wakes


def test_a_container_does_not_start_again_if_the_file_names_other_data_now(tmp_path: Path) -> None:
    docker = Docker(tmp_path)
    compose_projects.stop_container(docker, docker.db)
    (tmp_path / "compose.yaml").write_text(FILE.replace("data:/data", "/srv/db:/data"))
    [problem] = docker.world().problems["blog"]
    assert "has blog_data at /data, unlike its compose file" in problem


@pytest.mark.parametrize(("stops", "starts"), list(itertools.product(range(1, 4), range(3))))
def test_a_container_gets_its_name_and_policy_back_after_kills(
    tmp_path: Path, stops: int, starts: int
) -> None:
    docker = Docker(tmp_path)
    for change, docker.changes_left in (
        (compose_projects.stop_container, stops),
        (compose_projects.start_container, starts),
    ):
        with contextlib.suppress(Killed):
            change(docker, dict(docker.db))
        old = docker.world().old["blog_db"]
        assert old.record is not None
        assert old.is_stopped == (
            stops == 3 and (change is compose_projects.stop_container or not starts)
        )
    docker.changes_left = -1
    compose_projects.start_container(docker, dict(docker.db))
    assert (docker.db["Name"], docker.db["HostConfig"]["RestartPolicy"]) == ("/blog-db-1", ALWAYS)
    assert docker.db["State"]["Running"]


def test_a_container_that_only_has_an_image_of_the_project_is_no_replica(tmp_path: Path) -> None:
    docker = Docker(tmp_path)
    other: Json = copy.deepcopy(docker.db) | {"Id": "2", "Name": "/by-hand"}
    other["Config"]["Labels"] = {
        compose_projects.PROJECT: "blog",
        "com.docker.compose.service": "db",
    }
    docker.others.append(other)
    assert docker.world().old["blog_db"].containers == (docker.db,)


def test_a_move_does_not_start_an_image_that_was_pulled_or_built_later(tmp_path: Path) -> None:
    docker = Docker(tmp_path)
    docker.db["Image"] = "sha256:0"
    [problem] = prechecks.move_blockers(docker.world(), ["blog"])
    assert "`docker tag sha256:0 blog-db`" in problem


def test_a_read_only_mount_must_be_in_the_compose_file(tmp_path: Path) -> None:
    docker = Docker(tmp_path)
    (tmp_path / "key").write_text("x")
    text = FILE.replace("  db:\n", "  db:\n    secrets: [key]\n    configs: [site]\n", 1)
    files = "\nsecrets: {key: {file: key}}\nconfigs: {site: {file: key}}\n"
    (tmp_path / "compose.yaml").write_text(text + files)
    for target in ("/run/secrets/key", "/site", "/certs"):
        mount = {"Type": "bind", "Source": "/srv/x", "Destination": target, "RW": False}
        docker.db["Mounts"].append(mount)
    [problem] = prechecks.move_blockers(docker.world(), ["blog"])
    assert "has /srv/x at /certs, unlike its compose file" in problem


@pytest.mark.parametrize("name", ["postgres", "docker.io/library/postgres:16"])
def test_a_move_does_not_pull_a_newer_version_of_a_tag(tmp_path: Path, name: str) -> None:
    docker, digest = Docker(tmp_path), f"sha256:{'a' * 64}"
    docker.db["Config"]["Image"] = name
    docker.shoal.images["sha256:1"]["RepoDigests"] = [f"x@sha256:{'b' * 64}", f"postgres@{digest}"]
    assert specs.container_spec(docker.world().old["blog_db"].spec)["Image"] == f"{name}@{digest}"


def test_a_name_that_means_another_image_in_shoal_is_not_used(tmp_path: Path) -> None:
    docker = Docker(tmp_path)
    docker.shoal.images["blog-db"] = {"Id": "sha256:2"}
    assert specs.container_spec(docker.world().old["blog_db"].spec)["Image"] == "sha256:1"


def test_a_move_needs_a_copy_of_the_image_that_runs(tmp_path: Path) -> None:
    docker = Docker(tmp_path)
    docker.shoal.images = {"blog-db": {"Id": "sha256:0"}}  # from before the last release
    [problem] = prechecks.move_blockers(docker.world(), ["blog"])
    assert "image blog-db, as it runs now, was not taken over" in problem


def test_back_does_not_run_or_wait_for_a_migration_that_has_ended(tmp_path: Path) -> None:
    docker = Docker(tmp_path)
    init: Json = copy.deepcopy(docker.db) | {"Id": "2", "Name": "/blog-init-1", "Mounts": []}
    init["Config"]["Labels"]["com.docker.compose.service"] = "init"
    init["State"]["Running"] = False
    init["HostConfig"]["RestartPolicy"]["Name"] = "no"
    docker.others.append(init)
    deployed = compose_projects._read("blog", init["Config"]["Labels"]).services["blog_init"]
    deployed["Mode"] = {"ReplicatedJob": {}}  # as a deployment makes it, because db waits for it
    world = replace(docker.world(), new={"blog_init": ShoalService("id", 1, deployed)})
    assert steps.next_steps_to_docker(world, ["blog"], ()) == [
        steps.MigrationStep(steps.StepKind.REMOVE, "blog_init")
    ]


def test_a_service_is_still_found_under_the_name_of_its_container(tmp_path: Path) -> None:
    docker = Docker(tmp_path)
    (tmp_path / "compose.yaml").write_text(FILE.replace("  db:", "  db:\n    container_name: pg"))
    assert specs.networks(docker.world().old["blog_db"].spec)[0]["Aliases"] == ["db", "pg"]


def test_a_move_waits_for_a_container_that_is_meant_to_end(tmp_path: Path) -> None:
    docker = Docker(tmp_path)
    init: Json = copy.deepcopy(docker.db) | {"Id": "2", "Name": "/blog-init-1", "Mounts": []}
    init["Config"]["Labels"]["com.docker.compose.service"] = "init"
    init["Config"]["Env"] = ["PATH=/bin"]
    init["HostConfig"]["RestartPolicy"]["Name"] = "no"
    docker.others.append(init)
    [problem] = prechecks.move_blockers(docker.world(), ["blog"])
    assert "docker wait blog-init-1" in problem
    init["State"]["Running"] = False
    assert not list(prechecks.move_blockers(docker.world(), ["blog"]))


@pytest.mark.parametrize(("line", "count"), [("", 1), ("restart: no", 0), ("restart: always", 0)])
def test_a_note_names_a_container_that_only_shoal_would_restart(
    tmp_path: Path, line: str, count: int
) -> None:
    docker = Docker(tmp_path)
    (tmp_path / "compose.yaml").write_text(FILE.replace("  db:", f"  db:\n    {line}"))
    notes = prechecks.behaviour_differences(docker.world(), ["blog"])
    assert sum("whenever it ends" in note for note in notes) == count


@pytest.mark.parametrize("is_back", [False, True])
def test_a_directory_that_only_the_file_mounts_is_refused(tmp_path: Path, is_back: bool) -> None:
    docker = Docker(tmp_path)
    if is_back:
        compose_projects.stop_container(docker, docker.db)
    text = FILE.replace('"data:/data"', '"data:/data/", "/srv/uploads:/uploads"')
    (tmp_path / "compose.yaml").write_text(text)
    found = (prechecks.move_back_blockers if is_back else prechecks.move_blockers)(
        docker.world(), ["blog"]
    )
    [problem] = (line for line in found if "compose file" in line)
    assert "lacks /srv/uploads at /uploads" in problem


@pytest.mark.parametrize(("line", "count"), [("networks: [web]", 1), ("network_mode: host", 0)])
def test_a_note_names_a_project_on_the_same_external_network(
    tmp_path: Path, line: str, count: int
) -> None:
    docker = Docker(tmp_path)
    text = FILE.replace("  db:", f"  db:\n    {line}") + "networks: {web: {external: true}}"
    (tmp_path / "compose.yaml").write_text(text)
    proxy: Json = copy.deepcopy(docker.db) | {"Id": "2", "Name": "/proxy-db-1"}
    proxy["Config"]["Labels"][compose_projects.PROJECT] = "proxy"
    docker.others.append(proxy)
    notes = prechecks.behaviour_differences(docker.world(), ["blog"])
    assert sum("does not reach proxy in Docker" in note for note in notes) == count


@pytest.mark.parametrize(
    ("network", "runs", "count"),
    [("blog_default", True, 1), ("blog_default", False, 0), ("host", True, 0)],
)
def test_a_note_names_a_container_that_stays_behind_on_a_network(
    tmp_path: Path, network: str, runs: bool, count: int
) -> None:
    docker = Docker(tmp_path)
    docker.db["NetworkSettings"] = {"Networks": {network: {}}}
    proxy: Json = copy.deepcopy(docker.db) | {"Id": "2", "Name": "/proxy", "Mounts": []}
    proxy["Config"]["Labels"], proxy["State"]["Running"] = {}, runs
    docker.others.append(proxy)
    notes = prechecks.behaviour_differences(docker.world(), ["blog"])
    assert sum("does not reach container proxy" in note for note in notes) == count


def test_a_move_does_not_await_a_sidecar_whose_owner_is_still_in_docker(tmp_path: Path) -> None:
    docker = Docker(tmp_path)
    sidecar = "  agent: {image: blog-db, network_mode: 'service:db'}\n"
    (tmp_path / "compose.yaml").write_text(FILE.replace("  init:", sidecar + "  init:"))
    agent: Json = copy.deepcopy(docker.db) | {"Id": "2", "Name": "/agent", "Mounts": []}
    agent["Config"]["Labels"]["com.docker.compose.service"] = "agent"
    docker.others.append(agent)
    world = docker.world()
    old = world.old["blog_agent"]
    assert not steps._warm_up(world.shoal, "Shoal", [old], {old.name: 1}, set())
