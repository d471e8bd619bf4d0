"""Pulls a service's image from a private registry that runs on one of the machines."""

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from common.model.extension_labels import STACK
from lab import leaks
from lab.api import wait_until
from lab.cluster import Cluster
from tests.integration.machine_network import is_open
from tests.support import registry as registries
from tests.support.lab.docker_cli import CLIENTS, Docker
from tests.support.registry import TestImage, layer
from worker.images.store import manifest as manifests

pytestmark = [
    pytest.mark.root,
    pytest.mark.timeout(120),
    pytest.mark.skipif(registries.BINARY is None, reason="docker-registry is missing"),
]
PORT = 5000


@pytest.fixture
def machines(lab_allowed: None) -> Iterator[Cluster]:
    prefix = "t-registry"
    before = leaks.snapshot(prefix)
    cluster = Cluster(prefix, settings={"insecure_registries": ["192.168.231.0/24"]})
    cluster.down()
    try:
        cluster.up(3, managers=1)
        yield cluster
    finally:
        cluster.down()
    assert leaks.difference(before, leaks.snapshot(prefix)) == []


@pytest.fixture
def docker(machines: Cluster, tmp_path: Path) -> Docker:
    if not CLIENTS:
        pytest.skip("the docker command is not installed")
    return Docker(CLIENTS[0], machines.machines[0], tmp_path)


@pytest.fixture
def repository(machines: Cluster, tmp_path: Path) -> Iterator[str]:
    """Push an image to a private registry on the first machine, and return its name."""
    busybox = shutil.which("busybox")
    assert busybox
    image = TestImage(
        layer({"bin/sleep": Path(busybox).read_bytes()}, mode=0o755),
        layer({"etc/motd": b"second layer"}),
        architecture=manifests.parse_platform().architecture,
        Cmd=["/bin/sleep", "1000"],
        StopSignal="SIGKILL",
    )
    with registries.running(tmp_path, password=True) as filling:
        filling.push(image, "team/sleeper", "1")
    first = machines.machines[0]
    address = f"{first.ip}:{PORT}"
    config = json.loads((tmp_path / "config.yml").read_text())
    config["http"]["addr"] = address
    config["log"]["accesslog"]["disabled"] = False
    (tmp_path / "config.yml").write_text(json.dumps(config))
    argv = first.enter([str(registries.BINARY), "serve", str(tmp_path / "config.yml")])
    with (tmp_path / "access.log").open("wb") as log:
        process = subprocess.Popen(argv, stdout=log, stderr=subprocess.DEVNULL)
    try:
        wait_until(lambda: is_open(first, PORT), "the registry answers", 20)
        yield f"{address}/team/sleeper"
    finally:
        process.terminate()
        process.wait()


def test_all_nodes_pull_a_private_image_with_the_login_of_the_service(
    docker: Docker, repository: str, tmp_path: Path
) -> None:
    """A service with a private image needs a login for the registry.

    Without it, the tasks are REJECTED, and their error gives the reason. A new login alone does not
    replace running tasks. Nodes get most layers from other nodes.
    """
    host, api = repository.partition("/")[0], docker.machine.api

    def states(of: str) -> list[str]:
        tasks = api.get("/tasks", filters={"service": ["sleeper"], "desired-state": [of]})
        return [task["Status"]["State"] for task in tasks]

    assert "incorrect username or password" in docker.refused(
        "login", host, "-u", registries.USER, "-p", "wrong"
    )
    docker(
        "service", "create", "-d", "--name", "sleeper", "--mode", "global",
        "--restart-delay", "300ms", "--no-resolve-image", f"{repository}:1",
    )  # fmt: skip
    wait_until(lambda: "rejected" in states("shutdown"), "the image is denied", 60)
    tasks = api.get("/tasks", filters={"service": ["sleeper"], "desired-state": ["shutdown"]})
    assert f"pull access denied for {repository}" in tasks[0]["Status"]["Err"]

    said = docker("login", host, "-u", registries.USER, "-p", registries.PASSWORD)
    assert "Login Succeeded" in said
    remedy = "shoal service update --with-registry-auth sleeper"
    wait_until(lambda: remedy in str(api.get("/shoal/problems")), "why names the remedy", 60)
    docker(*remedy.split()[1:], "--detach")
    wait_until(lambda: states("running").count("running") == 3, "it runs on all three", 60)
    blobs = re.findall(r'"GET /v2/team/sleeper/blobs/(\S+) HTTP/1.1" 200', _log(tmp_path))
    assert len(blobs) < 9, "two layers and a configuration each, were nothing shared"
    docker("tag", f"{repository}:1", f"{host}/team/copy:2")
    pushed = docker("push", f"{host}/team/copy:2")
    assert "Mounted from team/sleeper" in pushed
    assert re.search(r"^2: digest: sha256:[0-9a-f]{64} size: [0-9]+$", pushed, re.MULTILINE)
    for shown in (("service", "inspect", "sleeper"), ("events", "--since", "1h", "--until", "0s")):
        assert registries.PASSWORD not in docker(*shown)
    shoal = Docker(str(Path(sys.executable).with_name("shoal")), docker.machine, tmp_path)
    flags = ("-d", "--replicas", "0", "--with-registry-auth", f"{repository}:1")
    made = [client("service", "create", *flags) for client in (docker, shoal)]
    pinned = [api.get(f"/services/{id}")["Spec"]["TaskTemplate"] for id in made]
    assert pinned[0]["ContainerSpec"]["Image"] == pinned[1]["ContainerSpec"]["Image"]
    assert "@sha256:" in pinned[0]["ContainerSpec"]["Image"]
    assert pinned[0]["Placement"] == pinned[1]["Placement"]

    # The nodes keep the image when its services are gone, but not for a stack without a login.
    docker("service", "rm", "sleeper", *made)
    shoal("access", "add", "ci", "--role=deploy", "--stack=shop", f"--out={tmp_path}/ci")
    create = [
        "env", f"DOCKER_HOST=tcp://{docker.machine.ip}:2376",
        "DOCKER_TLS_VERIFY=1", f"DOCKER_CERT_PATH={tmp_path}/ci", shoal.program, "service",
        "create", "-d", "--name=shop_web", f"--label={STACK}=shop", "--no-resolve-image",
        f"{repository}:1",
    ]  # fmt: skip
    wait_until(lambda: not api.get("/tasks"), "the services are gone", 60)
    subprocess.run(docker.machine.enter(create), env=shoal.env, check=True)

    def statuses() -> str:
        return str([one["Status"] for one in api.get("/tasks", filters={"service": ["shop_web"]})])

    wait_until(lambda: "has not proved its right" in statuses(), "its task is refused", 60)
    assert "'running'" not in statuses()
    docker("service", "update", "--detach", "--with-registry-auth", "shop_web")
    wait_until(lambda: "'running'" in statuses(), "it runs with a login", 60)


@pytest.mark.release_check
def test_a_service_outlives_its_node_while_the_registry_hangs(
    machines: Cluster, docker: Docker, repository: str, tmp_path: Path
) -> None:
    first, *others = machines.machines
    shoal = Docker(str(Path(sys.executable).with_name("shoal")), first, tmp_path)

    def nodes_running(service: str) -> list[str]:
        tasks = first.api.get(
            "/tasks", filters={"service": [service], "desired-state": ["running"]}
        )
        names = {node["ID"]: node["Description"]["Hostname"] for node in machines.nodes(first)}
        return [names[task["NodeID"]] for task in tasks if task["Status"]["State"] == "running"]

    docker("login", repository.partition("/")[0], "-u", registries.USER, "-p", registries.PASSWORD)
    shoal(
        "service", "create", "-d", "--name=web", "--with-registry-auth", "--restart-delay=0s",
        f"--constraint=node.hostname!={first.name}", f"{repository}:1",
    )  # fmt: skip
    wait_until(lambda: nodes_running("web"), "it runs", 60)
    lost, holder = sorted(others, key=lambda machine: machine.name not in nodes_running("web"))
    image = first.api.get("/services/web")["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"]
    drop = f"chain input {{ type filter hook input priority -10; tcp dport {PORT} drop; }}"
    first.exec("nft", f"table inet outage {{ {drop}; }}")
    wait_until(lambda: holder.api.get("/images/json"), "a second node has the image", 60)
    assert not first.api.get("/images/json"), "the service cannot run there"

    lost.kill()
    wait_until(lambda: nodes_running("web") == [holder.name], "the successor runs", 60)

    # A task on a node without a copy gets the whole image from another service's node.
    shoal(
        "service", "create", "-d", "--name=worker", "--no-resolve-image",
        f"--constraint=node.hostname=={first.name}", image,
    )  # fmt: skip
    wait_until(lambda: nodes_running("worker") == [first.name], "it runs without a login", 30)
    assert not is_open(first, PORT)


def _log(directory: Path) -> str:
    return (directory / "access.log").read_text(errors="replace")
