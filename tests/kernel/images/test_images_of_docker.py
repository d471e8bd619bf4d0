"""Copies images as `shoal migrate node` does, from a stand-in for each of Docker's image stores.

Its answers and archives have the shape of dockerd 28.5's. tests/migrate uses the real one.
"""

import asyncio
import io
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from cli.client.client import Client
from cli.client.errors import ApiError
from cli.migrate.images import copy_images
from common.config import DaemonConfig
from common.errors import NotFound, ShoalError
from tests.kernel.images.archives import packed, pieces
from tests.support.registry import MANIFEST, TestImage, digest, index, layer
from worker.agent.task_images import tag_to_look_up
from worker.images.image_service import ImageService
from worker.images.store.manifest import parse_platform

pytestmark = pytest.mark.root

PULLED = "registry.test:5000/team/app"
CREATED = 1714979289  # of each TestImage


def blob(name: str) -> str:
    return f"blobs/{name.replace(':', '/')}"


class Docker(Client):
    def __init__(self, is_containerd: bool) -> None:
        super().__init__("unix:///docker")
        self.is_containerd = is_containerd
        self.listed: list[dict[str, Any]] = []
        self.running: list[str] = []
        self.archives: dict[str, dict[str, bytes]] = {}

    def add(self, *tags: str, is_pulled: bool = False, created: int = CREATED) -> tuple[str, str]:
        """Add an image. Return its id, and its name with a digest in the repository PULLED."""
        arch = parse_platform().architecture
        image = TestImage(layer({"f": bytes(len(self.archives))}), architecture=arch)
        whole = index((image, arch), (TestImage(), "other"))  # the other platform is not saved
        id = digest(whole) if self.is_containerd else image.id
        pinned = f"{PULLED}@{digest(whole)}"
        digests, names = [pinned] * is_pulled, list(tags)
        if self.is_containerd:
            digests = [f"{tags[-1].rpartition(':')[0]}@{id}"] if tags else digests
            names = names or digests
        self.listed.append(
            {"Id": id, "Created": created, "RepoTags": names, "RepoDigests": digests}
        )
        top = whole if self.is_containerd else image.manifest
        root: dict[str, Any] = {"mediaType": MANIFEST, "digest": digest(top), "size": len(top)}
        if self.is_containerd and is_pulled:
            root["annotations"] = {"containerd.io/distribution.source.registry.test": "team/app"}
        for name in (id, *names):
            entry = {
                "Config": blob(image.id),
                "RepoTags": [name] if name in tags else None,
                "Layers": [blob(one) for one in image.layers],
            }
            blobs = (*image.blobs.values(), image.manifest, top)
            self.archives[name] = {blob(digest(data)): data for data in blobs} | {
                "index.json": json.dumps({"schemaVersion": 2, "manifests": [root]}).encode(),
                "manifest.json": json.dumps([entry]).encode(),
            }
        return id, pinned

    def get(self, path: str, **_: object) -> Any:
        return self.listed if path == "/images/json" else [{"ImageID": id} for id in self.running]

    def open(self, method: str, path: str, **given: Any) -> Any:
        return io.BytesIO(packed(self.archives[given["query"]["names"]]))


class Shoal(Client):
    def __init__(self, runner: asyncio.Runner, images: ImageService) -> None:
        super().__init__("unix:///shoal")
        self.runner, self.images = runner, images

    def get(self, path: str, **_: object) -> Any:
        if path == "/images/json":
            return [{"Created": CREATED, "RepoTags": one.repo_tags} for one in self.images.list()]
        try:
            found = self.images.get(path.removeprefix("/images/").removesuffix("/json"))
        except NotFound as error:
            raise ApiError(404, str(error)) from error
        return {"Id": found.id, "RepoDigests": found.repo_digests}

    def open(self, method: str, path: str, **given: Any) -> Any:
        data = pieces(b"".join(given["body"]))
        try:
            self.runner.run(self.images.archives.load(data, None, given["query"]["alias"]))
        except ShoalError as error:
            return io.BytesIO(json.dumps({"error": str(error)}).encode())
        return io.BytesIO()


@pytest.fixture(params=[True, False], ids=["containerd", "classic"])
def docker(request: pytest.FixtureRequest) -> Docker:
    return Docker(request.param)


@pytest.fixture
def shoal(tmp_path: Path) -> Iterator[Shoal]:
    with asyncio.Runner() as runner:
        images = ImageService(DaemonConfig(state_dir=tmp_path))
        runner.run(images.open())
        yield Shoal(runner, images)
        runner.run(images.close())


def copied(docker: Docker, shoal: Shoal) -> list[str]:
    said: list[str] = []
    return [*copy_images(docker, shoal, said.append), *said]


def test_each_name_of_docker_finds_the_copy_which_is_made_once(
    docker: Docker, shoal: Shoal
) -> None:
    docker.add("local:1")
    docker.add(f"{PULLED}:1", "second:1", is_pulled=True)
    by_id, _ = docker.add()
    pinned_id, pinned = docker.add(is_pulled=True)
    docker.add()  # dangling and unused
    docker.running = [by_id, pinned_id]
    assert copied(docker, shoal) == ["images: 5 copied, 0 here already"]
    assert copied(docker, shoal) == ["images: 0 copied, 5 here already"]
    get = shoal.images.get
    assert get(by_id) == get(by_id[7:19]) != get(pinned) == get(pinned_id)
    asks = [
        name for name in ("local:1", f"{PULLED}:1", "second:1") if tag_to_look_up(name, get(name))
    ]
    assert asks == [f"{PULLED}:1"]


def test_a_copy_of_an_earlier_release_gets_its_digest(docker: Docker, shoal: Shoal) -> None:
    _, pinned = docker.add(f"{PULLED}:1", is_pulled=True)
    shoal.runner.run(shoal.images.archives.load(pieces(packed(docker.archives[f"{PULLED}:1"]))))
    assert copied(docker, shoal) == ["images: 1 copied, 0 here already"]
    assert shoal.images.get(f"{PULLED}:1").repo_digests == (pinned,)


@pytest.mark.parametrize(("later", "says"), [(1, "Docker's replaces"), (-1, "Shoal's is newer")])
def test_no_image_is_replaced_by_an_older_one(
    docker: Docker, shoal: Shoal, later: int, says: str
) -> None:
    docker.add("db:1")
    copied(docker, shoal)
    before = shoal.images.get("db:1").id
    docker.listed.clear()
    docker.add("db:1", created=CREATED + later)
    assert says in copied(docker, shoal)[0]
    assert (shoal.images.get("db:1").id == before) == (later < 0)


@pytest.mark.parametrize("has_entry", [True, False])
def test_an_image_that_is_saved_in_part_is_reported(
    docker: Docker, shoal: Shoal, has_entry: bool
) -> None:
    docker.add("db:1")
    files = docker.archives["db:1"]
    del files[json.loads(files["manifest.json"])[0]["Layers"][0]]
    if not has_entry:
        files["manifest.json"] = b"[]"
    problem, total = copied(docker, shoal)
    assert "Docker has saved only a part of it: pull or build it again" in problem
    assert total == "images: 0 copied, 0 here already"
