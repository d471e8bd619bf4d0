"""Checks that a node removes old images, but only those that can be pulled again."""

import contextlib
import datetime as dt
import os
import random
import subprocess
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from unittest import mock

import pytest

from common.config import DaemonConfig, ImageCleanupConfig
from common.disk.disk_space import DiskSpace
from common.ids import IdGenerator
from lab import images as lab_images
from lab.images import File
from tests.support import registry
from tests.support.registry import Registry, TestImage, layer
from tests.unit.worker.images.sample_images import imported
from worker.images.image_gc import ImageCleaner
from worker.images.image_service import ImageService
from worker.images.store import manifest as manifests
from worker.images.store.content_store import DiskFull
from worker.pressure import disk_reclaim
from worker.pressure.shortage_log import ShortageLog

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(registry.BINARY is None, reason="docker-registry is missing"),
]
# with these rules, the disk always counts as full: every disk has more than 1 % in use
ALWAYS = ImageCleanupConfig(disk_percent=1, until_percent=1)


class Node:
    """A node's images, the images in use by its containers, and a clock that the test sets."""

    def __init__(self, directory: Path, rules: ImageCleanupConfig = ALWAYS) -> None:
        self.images = ImageService(DaemonConfig(state_dir=directory))
        self.users: dict[str, list[str]] = {}
        self.building = False
        self.time = dt.datetime(2030, 1, 1, tzinfo=dt.UTC)
        self.cleaner = ImageCleaner(
            self.images,
            lambda image_id: self.users.get(image_id, []),
            lambda: self.building,
            rules,
            self,
        )

    def now(self) -> dt.datetime:
        return self.time

    async def clean_after(self, hours: float) -> list[str]:
        self.time += dt.timedelta(hours=hours)
        return await self.cleaner.remove_unused()

    @property
    def names(self) -> set[str]:
        return {tag for image in self.images.list() for tag in image.repo_tags}


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Registry]:
    (tmp_path / "registry").mkdir()
    with registry.running(tmp_path / "registry") as found:
        for name in ("one", "two", "three"):
            found.push(made(name.encode()), name, "1")
        yield found


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    found = Node(tmp_path / "state")
    await found.images.open()
    yield found
    await found.images.close()


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """Create a disk of 8 MB."""
    directory = tmp_path / "disk"
    directory.mkdir()
    subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=8m", "shoal-test", str(directory)], check=True
    )
    yield directory
    subprocess.run(["umount", "--lazy", str(directory)], check=True)


def made(data: bytes) -> TestImage:
    return TestImage(layer({"f": data}), architecture=manifests.parse_platform().architecture)


async def load(images: ImageService, directory: Path, name: str) -> None:
    async def pieces() -> AsyncIterator[bytes]:
        layers = [lab_images.layer({"name": File(name.encode())})]
        yield lab_images.archive(directory / "a.tar", name, layers, {}).read_bytes()

    await images.archives.load(pieces())


async def test_only_images_that_can_be_pulled_again_are_removed(
    node: Node, server: Registry, tmp_path: Path
) -> None:
    one, two, three = (f"{server.host}/{name}:1" for name in ("one", "two", "three"))
    for name in (one, two, three):
        await node.images.pull(name)
    await load(node.images, tmp_path, "loaded:1")
    await node.images.tag(two, "mine", "1")
    node.users[node.images.get(three).id] = ["container"]
    assert await node.clean_after(0.9) == []  # all images were used recently
    gone = await node.clean_after(0.2)
    assert len(gone) == 1
    assert node.names == {two, "mine:1", three, "loaded:1"}
    node.users.clear()
    assert await node.clean_after(0.9) == []  # the container ended less than an hour ago
    assert len(await node.clean_after(0.2)) == 1
    assert node.names == {two, "mine:1", "loaded:1"}
    assert (await node.images.pull(one)).repo_tags == (one,)


async def test_loaded_images_are_removed_if_the_settings_ask_for_it(
    server: Registry, tmp_path: Path
) -> None:
    node = Node(tmp_path / "state", ImageCleanupConfig(max_unused_h=24, pulled_only=False))
    await node.images.open()
    await load(node.images, tmp_path, "loaded:1")
    await node.cleaner.remove_unused()
    assert await node.clean_after(23) == []
    assert len(await node.clean_after(1)) == 1
    await node.images.close()


async def test_no_image_is_removed_while_an_image_is_built(node: Node, server: Registry) -> None:
    image = await node.images.pull(f"{server.host}/one:1")
    node.building = True
    node.users[image.id] = ["container"]
    assert await node.clean_after(2) == []
    node.users.clear()
    assert await node.clean_after(0.1) == []
    node.building = False
    assert await node.clean_after(0) == []  # a container has used the image during the build
    assert len(await node.clean_after(1)) == 1


async def test_recently_used_images_stay_after_a_restart(
    node: Node, server: Registry, tmp_path: Path
) -> None:
    """The file with the times of use may be lost."""
    await node.images.pull(f"{server.host}/one:1")
    await node.cleaner.remove_unused()
    for lost in (False, True):
        if lost:
            (tmp_path / "state/images/last-use.json").write_bytes(b"")
        again = Node(tmp_path / "state")
        again.time += dt.timedelta(hours=0.5)
        await again.images.open()
        again.cleaner._last_use.open()
        assert await again.clean_after(0) == []
        assert len(await again.clean_after(0.6)) == (0 if lost else 1)
        await again.images.close()
        if not lost:
            await node.images.pull(f"{server.host}/one:1")
            await node.cleaner.remove_unused()


async def test_an_image_can_be_removed_from_a_full_disk(disk: Path, tmp_path: Path) -> None:
    """Otherwise, users could not follow the advice to remove images."""
    images = ImageService(DaemonConfig(state_dir=disk))
    await images.open()
    await load(images, tmp_path, "old:1")
    with contextlib.suppress(OSError), (disk / "log").open("wb", 0) as log:
        while True:
            log.write(bytes(4096))
    gone = await images.remove("old:1", force=False, in_use=lambda _: [])
    assert gone[0] == {"Untagged": "old:1"}
    await images.close()
    again = ImageService(DaemonConfig(state_dir=disk))
    await again.open()
    assert again.list() == []
    await again.close()


async def test_a_pull_that_does_not_fit_makes_the_node_remove_old_images(
    server: Registry, disk: Path
) -> None:
    for name in ("big", "bigger"):
        server.push(made(os.urandom(2_500_000)), name, "1")
    node = Node(disk, ImageCleanupConfig(disk_percent=99, min_unused_h=0))
    await node.images.open()
    await node.images.pull(f"{server.host}/big:1")
    assert await node.clean_after(1) == []
    with pytest.raises(DiskFull):
        await node.images.pull(f"{server.host}/bigger:1")
    node.building = True
    assert await node.clean_after(0) == []
    node.building = False
    assert len(await node.clean_after(0)) == 1
    await node.images.pull(f"{server.host}/bigger:1")
    assert node.names == {f"{server.host}/bigger:1"}
    await node.images.close()


async def test_an_image_stays_if_a_task_wants_it_during_the_cleanup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node(tmp_path, ImageCleanupConfig(max_unused_h=1, pulled_only=False))
    await node.images.open()
    first, second = sorted([await imported(node.images, name) for name in ("amd64", "arm64")])

    async def tidy() -> None:
        node.images.on_use(second)

    monkeypatch.setattr(node.images.incoming, "collect_garbage", tidy)
    assert await node.clean_after(2) == [first]
    await node.images.close()


@pytest.mark.parametrize(
    ("free", "minutes", "stays"), [(700, 0, True), (700, 10, False), (400, 0, False)]
)
async def test_an_image_that_was_just_pulled_goes_only_to_save_the_reserve(
    node: Node,
    server: Registry,
    monkeypatch: pytest.MonkeyPatch,
    free: int,
    minutes: int,
    stays: bool,
) -> None:
    await node.images.pull(f"{server.host}/one:1")
    node.time += dt.timedelta(minutes=minutes)
    monkeypatch.setattr(disk_reclaim, "read_disk_space", lambda _: DiskSpace(10_000, free))
    reclaimer = disk_reclaim.DiskReclaimer(
        config=DaemonConfig(state_dir=node.images.directory.parent),
        engine=mock.Mock(list=lambda all: [], references=mock.Mock(image_users=lambda _: [])),
        images=node.images,
        builds=mock.AsyncMock(free_cache=mock.AsyncMock(return_value=False)),
        last_use=node.cleaner.last_use,
        shortages=ShortageLog(IdGenerator(random.Random(1))),
        clock=node,
    )
    await reclaimer.make_room(node.images.directory, 0)
    await reclaimer.close()
    assert bool(node.names) is stays
