"""Inspects a stack that really runs, and follows the overrides that need nodes."""

import json
import shutil

import pytest

from lab import images
from lab.api import wait_until
from tests.support.lab.laptop_shell import LaptopShell

pytestmark = [pytest.mark.root, pytest.mark.timeout(400)]

DEPLOY = "shoal stack deploy --resolve-image never"
COMPOSE = """
services:
  web:
    image: web:1
    ports: ["8080:80"]
    volumes: ["data:/data"]
    deploy: {update_config: {monitor: 1ms}}
  worker:
    build: worker
    deploy: {update_config: {monitor: 1ms}}
volumes: {data: }
"""
DOCKERFILE = """
FROM scratch
COPY busybox /bin/sleep
STOPSIGNAL SIGKILL
CMD ["/bin/sleep", "1000"]
"""


@pytest.fixture(scope="module")
def shell(cluster):
    shell = LaptopShell(cluster, 2)
    cluster.load(images.web_archive(cluster.directory, 1, healthcheck=False))
    (shell.home / "worker").mkdir()
    (shell.home / "worker/Dockerfile").write_text(DOCKERFILE)
    shutil.copy(shutil.which("busybox"), shell.home / "worker/busybox")
    (shell.home / "compose.yaml").write_text(COMPOSE)
    shell.run(f"{DEPLOY} shop")
    return shell


def decisions(shell, service):
    rows = json.loads(shell.run("shoal stack inspect --format json shop"))["Decisions"]
    return {row["Kind"]: row for row in rows if row["Service"] == f"shop_{service}"}


@pytest.mark.release_check
def test_what_the_cluster_has_learned_is_shown(shell):
    learned = {"awaited ports", "must answer", "size", "home", "host name"}
    wait_until(lambda: learned <= decisions(shell, "web").keys(), f"it has {learned}", 45)
    web = decisions(shell, "web")
    assert web["awaited ports"]["Value"] == "80"
    assert "8080/tcp" in web["must answer"]["Value"]


@pytest.mark.release_check
def test_a_home_can_be_moved(shell):
    home = decisions(shell, "web")["home"]
    other = "m2" if home["Value"].startswith("m1;") else "m1"
    shell.run(home["Override"].replace("NODE", other))
    assert decisions(shell, "web")["home"]["Value"].startswith(f"{other};")


@pytest.mark.release_check
def test_an_image_can_be_built_again(shell):
    assert "sources are unchanged" in shell.run(f"{DEPLOY} shop")
    override = decisions(shell, "worker")["image"]["Override"]
    assert "built in" in shell.run(f"{DEPLOY} {override} shop")


@pytest.mark.release_check
def test_a_health_check_takes_the_place_of_awaited_ports(shell):
    wait_until(lambda: "awaited ports" in decisions(shell, "web"), "its port is known", 45)
    assert decisions(shell, "web")["awaited ports"]["Override"] == "healthcheck.test: COMMAND"
    check = f"    healthcheck: {{test: {images.HEALTH_COMMAND}, interval: 1s}}\n"
    (shell.home / "compose.yaml").write_text(COMPOSE.replace("  worker:\n", f"{check}  worker:\n"))
    shell.run(f"{DEPLOY} shop")
    assert "awaited ports" not in decisions(shell, "web")
