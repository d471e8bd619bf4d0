"""Tests harmless settings that Docker accepts, and `network disconnect --force`."""

import sys
from pathlib import Path

import pytest

from lab import images
from lab.api import wait_until
from lab.cluster import Cluster
from tests.support.lab.docker_cli import CLIENTS, Docker

pytestmark = [pytest.mark.root, pytest.mark.skipif(not CLIENTS, reason="docker is missing")]

_STACK = """
version: "3.8"
services:
  web:
    image: box:1
    deploy:
      replicas: 0
      update_config: &both {failure_action: rollback}
      rollback_config: *both
"""


@pytest.fixture(scope="module")
def docker(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Docker:
    home = tmp_path_factory.mktemp("home")
    cluster.up(2, managers=1)
    cluster.load(images.busybox(home / "box.tar", name="box:1"))
    return Docker(CLIENTS[0], cluster.machines[0], home)


def test_node_ls_and_version_show_the_same_engine_version(docker: Docker) -> None:
    listed = docker("node", "ls", "--format", "{{.EngineVersion}}").split()
    assert listed == [docker("version", "--format", "{{.Server.Version}}")] * 2


def test_max_snapshots_is_stored_and_info_warns_of_it(docker: Docker) -> None:
    for count in (2, 0):
        docker("swarm", "update", "--max-snapshots", str(count))
        assert docker.machine.api.get("/swarm")["Spec"]["Raft"]["KeepOldSnapshots"] == count
        assert ("--max-snapshots" in docker("info", "--format", "{{.Warnings}}")) is bool(count)


def test_a_reservation_above_the_limit_gets_a_warning(docker: Docker) -> None:
    flags = ["--limit-memory=16m", "--reserve-memory=32m", "--limit-cpu=0.1", "--reserve-cpu=0.2"]
    done = docker.run(
        "service", "create", "-d", "--no-resolve-image", "--replicas=0", *flags, "box:1"
    )
    assert done.returncode == 0, done.stderr
    assert "reserves more memory" in done.stderr
    assert "reserves more CPU time" in done.stderr


def test_one_block_serves_for_updates_and_rollbacks(docker: Docker, tmp_path: Path) -> None:
    (file := tmp_path / "stack.yaml").write_text(_STACK)
    shoal = Docker(str(Path(sys.executable).with_name("shoal")), docker.machine, tmp_path)
    done = shoal.run("stack", "deploy", "-d", "--resolve-image=never", "-c", str(file), "shop")
    assert done.returncode == 0, done.stderr
    assert "a failed rollback of shop_web pauses" in done.stderr


def test_force_disconnects_a_container_whose_node_is_down(
    docker: Docker, cluster: Cluster, tmp_path: Path
) -> None:
    docker("network", "create", "-d", "overlay", "--attachable", "net")
    worker = Docker(docker.program, cluster.machines[1], tmp_path)
    worker("run", "-d", "--pull=never", "--name=far", "--network=net", "box:1", "sleep", "1000")
    assert "disconnect it there" in docker.refused("network", "disconnect", "-f", "net", "far")
    worker.machine.kill()
    state = ("node", "inspect", "--format", "{{.Status.State}}", "m2")
    wait_until(lambda: docker(*state) == "down", "m2 is down", 120)
    assert "in use by container far" in docker.refused("network", "rm", "net")
    assert "No such container" in docker.refused("network", "disconnect", "net", "far")
    assert "endpoint other not" in docker.refused("network", "disconnect", "-f", "net", "other")
    docker("network", "disconnect", "-f", "net", "far")
    docker("network", "rm", "net")
