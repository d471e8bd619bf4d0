"""Checks that damaged layers are repaired by a pull, and are not sent by a push."""

import os

import pytest
from msgspec.structs import replace

from common.config import DaemonConfig
from common.errors import NotFound
from tests.support import registry as registries
from tests.support.registry import TestImage, layer
from worker.images.image_service import ImageService
from worker.images.store import manifest as manifests

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(registries.BINARY is None, reason="docker-registry is missing"),
]


@pytest.fixture(scope="module")
def registry(tmp_path_factory):
    with registries.running(tmp_path_factory.mktemp("registry")) as running:
        yield running


@pytest.fixture
async def images(tmp_path):
    made = ImageService(DaemonConfig(state_dir=tmp_path))
    await made.open()
    yield made
    await made.close()


@pytest.fixture
async def pulled(registry, images):
    architecture = manifests.parse_platform().architecture
    image = TestImage(layer({"data": os.urandom(10_000)}), architecture=architecture)
    registry.push(image, "web", "1")
    return await images.pull(f"{registry.host}/web:1")


def blob(images, image):
    """Return the path of the image's layer in its original form."""
    digest = images.get_record(image.id).layers[0].blob
    return images.lower_dirs(image.id)[0].parents[2] / "blobs" / digest.replace(":", "/")


def flip(path):
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


async def test_a_cut_layer_is_pulled_again(images, pulled):
    path = blob(images, pulled)
    data = path.read_bytes()
    path.write_bytes(data[:100])
    await images.pull(pulled.repo_tags[0])
    assert path.read_bytes() == data


async def test_a_changed_layer_whose_files_are_lost_is_pulled_again(images, pulled):
    path, files = blob(images, pulled), images.lower_dirs(pulled.id)[0]
    data = path.read_bytes()
    flip(path)
    files.rename(files.parents[3] / "lost")
    again = ImageService(DaemonConfig(state_dir=files.parents[3]))
    await again.open()
    try:
        assert await again.pull(pulled.repo_tags[0]) == pulled
    finally:
        await again.close()
    assert path.read_bytes() == data
    assert (files / "data").stat().st_size == 10_000


async def test_a_changed_layer_is_not_pushed(images, pulled, registry):
    path = blob(images, pulled)
    data = path.read_bytes()
    flip(path)
    await images.tag(pulled.id, f"{registry.host}/other", "1")
    with pytest.raises(NotFound, match=f"missing or damaged: {path}; pull or load it again"):
        await images.push(f"{registry.host}/other", "1")
    await images.pull(pulled.repo_tags[0])
    assert path.read_bytes() == data
    await images.push(f"{registry.host}/other", "1")


async def test_a_lost_image_index_is_restored_from_the_manifests(images, pulled):
    record, directory = images.get_record(pulled.id), blob(images, pulled).parents[2]
    for name in ("index.json", "index.json.copy"):
        (directory / name).unlink()
    again = ImageService(DaemonConfig(state_dir=directory.parent))
    await again.open()
    try:
        # index.json also had the time of the pull, and that it was one. Without that, the image
        # counts as built here, so no cleaning removes it. It is private, as its login is unknown.
        assert again.get_record(pulled.id) == replace(record, tagged=0.0, pulled=False, users=())
        assert (await again.pull(pulled.repo_tags[0])).repo_tags == pulled.repo_tags
    finally:
        await again.close()
