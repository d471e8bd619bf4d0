"""Tests that no thread changes files after its cancelled caller has cleaned up or unlocked."""

import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from common.model.container import ContainerCreate
from tests.support.fakes.fake_shim import Kept, fake_engine
from tests.support.slow_thread import cancel_during
from worker.engine.engine import Engine
from worker.images.registry.peer_layer_server import PeerLayerServer
from worker.images.store import layer_store
from worker.images.store.content_store import ContentStore, file_digest
from worker.images.store.ingest import ImageIngest
from worker.images.store.layer_store import LayerStore
from worker.images.store.singleflight import SingleFlight
from worker.images.tar.unpack import UnpackResult
from worker.volumes import local_driver_options, mount
from worker.volumes.mount_refcounts import LocalMount, MountRefs

pytestmark = pytest.mark.real_time
DIFF_ID = "sha256:" + "a" * 64


@pytest.fixture
def store(tmp_path: Path) -> ContentStore:
    store = ContentStore(tmp_path / "images")
    store.open()
    return store


@pytest.fixture
def layers(store: ContentStore, monkeypatch: pytest.MonkeyPatch) -> LayerStore:
    def unpack(blob: Path, files: Path, limit: int) -> UnpackResult:  # the real one needs root
        (files / "app").write_text("code")
        return UnpackResult(DIFF_ID, 4)

    monkeypatch.setattr(layer_store, "unpack", unpack)
    return LayerStore(store)


@pytest.fixture
async def engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Engine]:
    engine = fake_engine(tmp_path, Kept(), monkeypatch)
    await engine.open()
    yield engine
    await engine.close()


async def test_a_pulled_layer_enters_the_store_with_its_files(
    store: ContentStore, layers: LayerStore
) -> None:
    await cancel_during(
        layers.unpack(store.blob_path(store.put_blob(b"tar"))), store, "commit_layer"
    )
    assert (store.layer_path(DIFF_ID) / "fs/app").read_text() == "code"


async def test_a_pull_leaves_no_directory(store: ContentStore, layers: LayerStore) -> None:
    await cancel_during(
        layers.unpack(store.blob_path(store.put_blob(b"tar"))), layer_store, "_fresh"
    )
    assert os.listdir(store.directory / "layers") == []


async def test_a_built_layer_enters_the_store_with_its_files(
    store: ContentStore, layers: LayerStore
) -> None:
    incoming, packed = ImageIngest(store, layers), store.temporary_path()
    packed.write_bytes(b"tar")
    diff_id = file_digest(packed)

    async def build() -> None:
        async with incoming.staging_directory() as directory:
            (directory / "fs").mkdir()
            (directory / "fs/app").write_text("code")
            await incoming.add_unpacked_layer(packed, directory, 4)

    await cancel_during(build(), store, "commit_layer")
    assert (store.layer_path(diff_id) / "fs/app").read_text() == "code"


async def test_an_offered_layer_is_closed(store: ContentStore) -> None:
    offers, digest = PeerLayerServer(store, SingleFlight(), store.blob_path), store.put_blob(b"tar")
    await cancel_during(anext(offers.read(digest, 0, whole=True)), offers, "_open")
    assert store.blob_path(digest) not in open_files()


def open_files() -> set[Path]:
    return {link.resolve() for link in Path("/proc/self/fd").iterdir()}


async def test_a_volume_stays_locked_until_it_is_unmounted(tmp_path: Path) -> None:
    """Otherwise, its next user would find it mounted, and then lose the mount."""
    refs, source = (
        MountRefs(),
        local_driver_options.parse_mount_spec({"type": "tmpfs", "device": "tmpfs"}),
    )
    assert source is not None
    refs.allow_unmounts()
    await cancel_during(
        refs.unmount_unused("v", LocalMount("v", source), tmp_path), mount, "detach"
    )


async def test_a_container_stays_locked_until_its_secrets_are_written(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, they could be written after the container's removal, and stay."""
    monkeypatch.setattr(engine._memory, "write", lambda *_: None)  # it would mount a tmpfs
    ref = await engine.create(ContainerCreate(image="img"))
    await cancel_during(engine.write_tmpfs_files(ref, ()), engine._memory, "write")


async def test_a_cancelled_creation_leaves_no_container(engine: Engine) -> None:
    work = engine._creation.create(ContainerCreate(image="img"), "web", None, (), "")
    await cancel_during(work, engine._disk, "create")
    assert engine._disk.load_all() == []
