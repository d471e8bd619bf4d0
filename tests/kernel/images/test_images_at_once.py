"""Sends two requests for one image while the image index is being written."""

import asyncio
import os
import threading
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from common.config import DaemonConfig
from common.disk import atomic_files
from common.errors import NotFound
from lab import images as lab_images
from lab.images import File
from worker.images.image_service import ImageService

pytestmark = pytest.mark.root


class SlowDisk:
    """Makes each sync of a directory wait until the test sets `go_on`."""

    def __init__(self) -> None:
        self.begun, self.go_on = threading.Event(), threading.Event()

    def sync(self, directory: Path) -> None:
        self.begun.set()
        assert self.go_on.wait(10)


@pytest.fixture
async def images(tmp_path: Path) -> AsyncIterator[ImageService]:
    made = ImageService(DaemonConfig(state_dir=tmp_path / "state"))
    await made.open()
    yield made
    await made.close()


async def waited_for(images: ImageService) -> None:
    """Wait until another task waits for its turn to write the image index."""
    while not images._catalog._writing._waiters:  # noqa: ASYNC110  a lock tells nobody
        await asyncio.sleep(0.01)


async def load(images: ImageService, directory: Path, name: str) -> None:
    async def pieces() -> AsyncIterator[bytes]:
        layers = [lab_images.layer({"name": File(name.encode())})]
        yield lab_images.archive(directory / f"{name[0]}.tar", name, layers, {}).read_bytes()

    await images.archives.load(pieces())


async def test_an_image_can_be_loaded_while_it_is_being_removed(
    images: ImageService, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await load(images, tmp_path, "a:1")
    image, disk = images.get("a:1"), SlowDisk()
    monkeypatch.setattr(atomic_files, "sync_directory", disk.sync)
    loop = asyncio.get_running_loop()
    removing = loop.create_task(images.remove("a:1", force=False, in_use=lambda _: []))
    await asyncio.to_thread(disk.begun.wait, 10)  # noqa: TID251
    # otherwise, a container could be created from an image that is being removed
    with pytest.raises(NotFound):
        images.get("a:1")
    loading = loop.create_task(load(images, tmp_path, "a:1"))
    await waited_for(images)
    disk.go_on.set()
    await asyncio.gather(removing, loading)
    assert [one.id for one in images.list()] == [image.id]
    assert (images.lower_dirs(image.id)[0] / "name").exists()


async def test_no_image_is_lost_if_a_client_disconnects_during_a_load(
    images: ImageService, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next load waits until the image is stored.

    Otherwise, one of the two images would be missing from the index that is written last.
    """
    disk = SlowDisk()
    monkeypatch.setattr(atomic_files, "sync_directory", disk.sync)
    loop = asyncio.get_running_loop()
    first = loop.create_task(load(images, tmp_path, "a:1"))
    await asyncio.to_thread(disk.begun.wait, 10)  # noqa: TID251
    first.cancel()
    second = loop.create_task(load(images, tmp_path, "b:1"))
    await waited_for(images)
    disk.go_on.set()
    await asyncio.gather(first, second, return_exceptions=True)
    assert sorted(one.repo_tags for one in images.list()) == [("a:1",), ("b:1",)]


async def test_an_image_can_be_removed_while_it_is_saved(
    images: ImageService, tmp_path: Path
) -> None:
    """The archive is still complete."""
    await load(images, tmp_path, "a:1")
    chunks = images.archives.save(["a:1"])
    first = await anext(chunks)
    await images.remove("a:1", force=False, in_use=lambda _: [])
    rest = [chunk async for chunk in chunks]
    assert b"manifest.json" in b"".join([first, *rest])
    assert os.listdir(tmp_path / "state/images/layers") == []
