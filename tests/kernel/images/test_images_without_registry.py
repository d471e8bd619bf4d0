"""Nodes take whole images from each other, and keep spare copies, while the registry fails."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from common.clock import SystemClock
from common.config import ImageCleanupConfig
from common.disk import disk_space
from common.disk.disk_space import DiskSpace
from common.errors import Forbidden, NotFound, ShoalError
from common.model.image import RegistryAuth
from common.protocol.layer_peers import KeepImages, KeptImages, SpareImage
from tests.kernel.images.faulty_registry import FaultyRegistry, answer_path, faulty
from tests.kernel.images.peer_nodes import Node, World, world
from tests.support.registry import TestImage, digest, index, layer
from worker.agent import task_images
from worker.agent.task_images import TaskImages
from worker.images import spare_images
from worker.images.image_gc import ImageCleaner
from worker.images.registry.peer_layer_fetcher import LayerPeers
from worker.images.spare_images import SpareImageKeeper
from worker.images.store.content_store import DiskFull
from worker.images.store.layer_store import LayerStore
from worker.images.store.manifest import parse_platform
from worker.images.tar.unpack import UnpackResult
from worker.pressure.disk_policy import missing_bytes

__all__ = ["faulty", "world"]

pytestmark = pytest.mark.root
LOGIN = RegistryAuth(username="someone", password="secret")
GB = 10**9


def pinned(registry: FaultyRegistry, repository: str = "app") -> str:
    return f"{registry.host}/{repository}:1@{digest(registry.image.manifest)}"


async def hang(request: web.Request) -> None:
    await asyncio.Event().wait()


async def want_login(request: web.Request) -> web.Response | None:
    if "Authorization" in request.headers:
        return None
    return web.Response(status=401, headers={"WWW-Authenticate": 'Basic realm="test"'})


async def start_task(
    node: Node, name: str, peers: LayerPeers, stack: str = "shop", auth: RegistryAuth | None = None
) -> None:
    """Get an image as a task does whose image a role for some stacks has chosen."""

    async def find_peers() -> LayerPeers:
        return peers

    images = TaskImages(node.images)
    await images.ensure_pulled(name, auth, find_peers, stack)
    await images.check_access(name, auth, find_peers, stack)


@pytest.mark.parametrize("has_index", [False, True])
async def test_a_successor_needs_neither_the_registry_nor_the_dead_node(
    world: World, faulty: FaultyRegistry, has_index: bool
) -> None:
    dead, holder, successor = world.nodes
    name = pinned(faulty)
    if has_index:
        listed = index((faulty.image, parse_platform().architecture), (TestImage(), "s390x"))
        faulty.before = answer_path(digest(listed), lambda _: web.Response(body=listed))
        name = f"{faulty.host}/app:1@{digest(listed)}"
    await holder.images.pull(name)
    faulty.before = hang
    faulty.seen.clear()
    dead.is_dead = True
    await start_task(successor, name, world.peers(successor, dead, holder))
    assert successor.images.get(name).id == faulty.image.id
    assert not faulty.seen


async def test_a_pull_that_hangs_ends_when_a_holder_becomes_known(
    world: World, faulty: FaultyRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_images, "ANSWER_S", 0.05)
    holder, successor, _ = world.nodes
    await holder.images.pull(pinned(faulty))
    faulty.seen.clear()

    async def hang_at_the_layer(request: web.Request) -> None:
        if faulty.blob_requests():
            await hang(request)

    async def find_peers() -> LayerPeers:
        return world.peers(successor, *([holder] if faulty.blob_requests() else []))

    faulty.before = hang_at_the_layer
    await TaskImages(successor.images).ensure_pulled(pinned(faulty), None, find_peers)
    assert successor.images.get(pinned(faulty)).id == faulty.image.id


async def test_a_forged_manifest_is_not_taken(world: World, faulty: FaultyRegistry) -> None:
    liar, node, _ = world.nodes
    await liar.images.pull(pinned(faulty))
    forged = TestImage(layer({"f": b"forged"})).manifest
    liar.before = answer_path(digest(faulty.image.manifest), lambda _: web.Response(body=forged))
    faulty.seen.clear()
    await start_task(node, pinned(faulty), world.peers(node, liar))
    assert node.images.get(pinned(faulty)).id == faulty.image.id
    assert any("/manifests/" in request.path for request in faulty.seen)


async def test_a_private_image_goes_only_to_the_stacks_that_have_proved_their_right(
    world: World, faulty: FaultyRegistry
) -> None:
    first, second, third = world.nodes
    name = pinned(faulty)
    faulty.before = want_login
    await start_task(first, name, world.peers(first), "shop", LOGIN)
    await start_task(third, name, world.peers(third), "blog", LOGIN)
    with pytest.raises(Forbidden, match="stack rival has not proved"):
        await start_task(second, name, world.peers(second, first), "rival")
    faulty.before = answer_path("/", lambda _: web.Response(status=403))
    await start_task(second, name, world.peers(second, first), "shop", LOGIN)
    await start_task(third, name, world.peers(third, second), "shop", LOGIN)
    with pytest.raises(Forbidden):
        await start_task(third, name, world.peers(third, first, second), "rival", LOGIN)


async def test_the_digest_of_a_private_image_opens_it_under_no_other_name(
    world: World, faulty: FaultyRegistry
) -> None:
    """The other repository confirms each digest, as a registry of the stack's own could."""
    holder, node, _ = world.nodes
    faulty.before = want_login
    await start_task(holder, pinned(faulty), world.peers(holder), "shop", LOGIN)
    confirmed = {"Docker-Content-Digest": digest(faulty.image.manifest)}
    faulty.before = answer_path(
        "/",
        lambda asked: web.Response(
            status=200 if asked.method == "HEAD" else 404, headers=confirmed
        ),
    )
    with pytest.raises(NotFound):
        await start_task(node, pinned(faulty, "other"), world.peers(node, holder), "rival")
    assert not node.images.records()


async def test_a_tag_comes_only_from_its_registry(world: World, faulty: FaultyRegistry) -> None:
    holder, node, _ = world.nodes
    await holder.images.pull(f"{faulty.host}/app:1")
    faulty.before = answer_path("/", lambda _: web.Response(status=404))
    with pytest.raises(ShoalError):
        await start_task(node, f"{faulty.host}/app:1", world.peers(node, holder))


@contextlib.asynccontextmanager
async def keeping(
    world: World, node: Node, source: Node, name: str
) -> AsyncIterator["asyncio.Queue[KeptImages]"]:
    keeper = SpareImageKeeper(node.images, lambda _: world.peers(node, source))
    reports: asyncio.Queue[KeptImages] = asyncio.Queue()
    spare = SpareImage(name=name, stacks=("shop",))
    keeper.on_request(KeepImages(images=(spare,), of_services=()))
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(keeper.run()), group.create_task(keeper.report(reports.put))]
        yield reports
        for task in tasks:
            task.cancel()


async def test_a_spare_copy_is_cleaned_up_only_when_it_is_no_longer_needed(
    world: World, faulty: FaultyRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spare_images, "read_disk_space", lambda _: DiskSpace(100 * GB, 50 * GB))
    source, node, _ = world.nodes
    name = pinned(faulty)
    await source.images.pull(name)
    rules = ImageCleanupConfig(min_unused_h=0, max_unused_h=1e-12)
    cleaner = ImageCleaner(node.images, lambda _: (), lambda: False, rules, SystemClock())
    async with keeping(world, node, source, name) as reports:
        assert (await reports.get()).is_kept == {name: True}
        assert await cleaner.remove_unused() == []
    for named in (None, ("absent:1", name)):  # None: the leader has not said yet
        node.images.service_images = named
        assert await cleaner.remove_unused() == []
    node.images.service_images = ("absent:1",)
    assert await cleaner.remove_unused() == [faulty.image.id]


async def test_no_spare_copy_makes_a_disk_nearly_full(
    world: World, faulty: FaultyRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    space = DiskSpace(100 * GB, 10 * GB + 1000)
    monkeypatch.setattr(spare_images, "read_disk_space", lambda _: space)
    source, node, _ = world.nodes
    await source.images.pull(pinned(faulty))
    async with keeping(world, node, source, pinned(faulty)) as reports:
        assert (await reports.get()).is_kept == {pinned(faulty): False}
    assert not node.images.records()


async def test_a_task_that_may_not_pull_asks_only_other_nodes(
    world: World, faulty: FaultyRegistry
) -> None:
    holder, node, _ = world.nodes
    tag = f"{faulty.host}/app:1"
    await holder.images.pull(tag)
    faulty.seen.clear()

    async def find_peers() -> LayerPeers:
        return world.peers(node, holder)

    await TaskImages(holder.images).ensure_present(tag, find_peers)
    await TaskImages(node.images).ensure_present(pinned(faulty), find_peers)
    assert node.images.get(pinned(faulty)).id == faulty.image.id
    with pytest.raises(NotFound, match="pull_policy forbids"):
        await TaskImages(node.images).ensure_present(tag, find_peers)
    assert not faulty.seen


async def test_images_that_are_removed_for_a_pull_from_nodes_free_their_space_at_once(
    world: World, faulty: FaultyRegistry
) -> None:
    """Or else the node would go on deleting, down to the last release, and gain nothing."""
    holder, node, _ = world.nodes
    old = await node.images.pull(pinned(faulty, "old"))
    old_layer = node.images.get_record(old.id).layers[0].diff_id
    faulty.image = TestImage(layer({"f": b"new"}))
    await holder.images.pull(pinned(faulty))
    is_left = []

    async def make_room(directory: Path, size: int) -> None:
        if size:
            await node.images.remove(old.id, force=True, in_use=lambda _: ())
            await node.images.incoming.collect_garbage(urgent=True)
            is_left.append(node.images.has_layer(old_layer))

    node.images.incoming.reserve.make_room = make_room
    await start_task(node, pinned(faulty), world.peers(node, holder))
    assert is_left == [False]
    assert node.images.get(pinned(faulty)).id == faulty.image.id


@pytest.mark.parametrize(("free", "fits"), [(900_000_000, True), (400_000_000, False)])
async def test_only_the_image_of_a_task_may_take_half_of_the_reserve(
    world: World, faulty: FaultyRegistry, monkeypatch: pytest.MonkeyPatch, free: int, fits: bool
) -> None:
    holder, node, _ = world.nodes
    await holder.images.pull(pinned(faulty))
    monkeypatch.setattr(disk_space, "read_disk_space", lambda _: DiskSpace(20 * GB, free))
    with pytest.raises(DiskFull):
        await node.images.pull(pinned(faulty))
    with contextlib.nullcontext() if fits else pytest.raises(DiskFull):
        await start_task(node, pinned(faulty), world.peers(node, holder))
    assert bool(node.images.records()) is fits


async def test_nothing_is_deleted_to_make_room_for_a_spare_copy(
    world: World, faulty: FaultyRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    source, node, _ = world.nodes
    faulty.image = TestImage(layer({"f": random.Random(1).randbytes(100_000)}))
    await source.images.pull(pinned(faulty))
    space = DiskSpace(10 * GB, GB + 300_000)
    monkeypatch.setattr(spare_images, "read_disk_space", lambda _: space)
    missing = []

    async def make_room(directory: Path, size: int) -> None:
        missing.append(missing_bytes(space, size))

    node.images.incoming.reserve.make_room = make_room
    async with keeping(world, node, source, pinned(faulty)) as reports:
        await reports.get()
    assert not any(missing)


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_a_layer_is_not_unpacked_again_because_another_node_was_faster(
    world: World, faulty: FaultyRegistry, monkeypatch: pytest.MonkeyPatch, is_interrupted: bool
) -> None:
    monkeypatch.setattr(task_images, "ANSWER_S", 0.01)
    faster, node, _ = world.nodes
    faulty.image = TestImage(layer({"f": b"large"}))
    await faster.images.pull(pinned(faulty))
    unpack = LayerStore.unpack
    begun = []

    async def unpack_slowly(store: LayerStore, blob: Path, expected: str = "") -> UnpackResult:
        begun.append(expected)
        if len(begun) == 1:
            for _ in range(3):
                await asked.wait()
                asked.clear()
        return await unpack(store, blob, expected)

    async def find_peers() -> LayerPeers:
        asked.set()
        return world.peers(node, *([faster] if begun else []))

    async def hang_after_first_layer(store: LayerStore, *args: Any) -> None:
        await ensure_unpacked(store, *args)
        monkeypatch.setattr(LayerStore, "ensure_unpacked", ensure_unpacked)
        await asyncio.Event().wait()

    asked = asyncio.Event()
    ensure_unpacked = LayerStore.ensure_unpacked
    monkeypatch.setattr(LayerStore, "unpack", unpack_slowly)
    if is_interrupted:
        monkeypatch.setattr(LayerStore, "ensure_unpacked", hang_after_first_layer)
    await TaskImages(node.images).ensure_pulled(pinned(faulty), None, find_peers)
    assert len(begun) == 1
