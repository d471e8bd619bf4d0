"""Copies images of each kind from both of Docker's image stores, and moves their services."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import images
from lab.api import wait_until
from lab.cluster import Cluster
from tests.support.lab.beside_docker import Both

pytestmark = [pytest.mark.root, pytest.mark.timeout(900)]

HOST = "127.0.0.1:5000"  # in the lab's machine
REGISTRY = "version: 0.1\nstorage: {inmemory: {}}\nhttp: {addr: '127.0.0.1:5000'}\n"


@pytest.fixture(params=["containerd", "classic"])
def both(request: pytest.FixtureRequest, cluster: Cluster, tmp_path: Path) -> Iterator[Both]:
    try:
        made = Both(cluster, 1, containerd_store=request.param == "containerd")
        (tmp_path / "registry.yml").write_text(REGISTRY)
        serve = ["setsid", "--fork", "docker-registry", "serve", str(tmp_path / "registry.yml")]
        with (tmp_path / "registry.log").open("wb") as log:
            subprocess.run(made.first.enter(serve), stdout=log, stderr=log, check=True)
        wait_until(lambda: "listening" in (tmp_path / "registry.log").read_text(), "a registry", 60)
        yield made
    finally:
        cluster.down()


def test_images_keep_their_ids_digests_and_registries(both: Both, tmp_path: Path) -> None:
    shoal, base = both.first.api, images.base_layer()

    def load(name: str) -> str:
        config = {"Cmd": ["sleep", "999"], "Env": [f"NAME={name}"], "StopSignal": "SIGKILL"}
        both.load(images.archive(tmp_path / "image.tar", name, [base], config))
        return str(both.docker.get(f"/images/{name}/json")["Id"])

    both.form_swarm()
    by_id, by_tag = load("nameless:1"), f"{HOST}/app:1"
    load("local:1")
    for name in (by_tag, f"{HOST}/pinned:1"):
        load(name)
        both.cli("push", name)
    (by_digest,) = both.docker.get(f"/images/{HOST}/pinned:1/json")["RepoDigests"]
    both.cli("rmi", by_tag, f"{HOST}/pinned:1")
    both.cli("pull", by_tag)
    both.cli("pull", by_digest)
    for name, image in (("id", by_id), ("digest", by_digest), ("tag", by_tag)):
        both.cli("service", "create", "-d", "--no-resolve-image", f"--name={name}", image)
    both.wait_in_docker({"id": 1, "digest": 1, "tag": 1})
    both.cli("tag", "local:1", "nameless:1")

    assert "images: 5 copied, 0 here already" in both.migrate("node")
    assert both.migrate("node") == "images: 0 copied, 5 here already\n"
    assert shoal.get("/images/local:1/json")["RepoDigests"] == []
    assert shoal.get(f"/images/{by_digest}/json")["RepoDigests"] == [by_digest]
    both.migrate("move", "id", "digest", "tag")

    load(f"{HOST}/app:2")
    both.cli("tag", f"{HOST}/app:2", by_tag)
    both.cli("push", by_tag)
    both.shoal("service", "update", "--force", "--no-resolve-image", "--quiet", "tag")
    assert f"NAME={HOST}/app:2" in both.shoal("service", "exec", "tag", "env")
    both.migrate("back", "id", "digest", "tag")
    both.wait_in_docker({"id": 1, "digest": 1, "tag": 1})
