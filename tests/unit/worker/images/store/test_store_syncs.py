"""Checks that files are safely on disk before the image index names them."""

import errno
import hashlib
import os
from pathlib import Path

import pytest

from common.config import DaemonConfig
from common.disk import atomic_files
from common.docker.image_reference import parse
from worker.images.image_service import ImageService
from worker.images.store import content_store as stores
from worker.images.store.build_cache import CachedStep
from worker.images.store.content_store import ContentStore
from worker.images.store.index import ImageRecord, StoreIndex


@pytest.fixture
def store(tmp_path: Path) -> ContentStore:
    store = ContentStore(tmp_path / "images")
    store.open()
    return store


def test_new_blobs_are_synced_once_before_the_index_is_saved(
    store: ContentStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen: list[bool] = []
    before = store.directory / "index.json"
    before.unlink()
    monkeypatch.setattr(
        stores.atomic_files, "sync_file_system", lambda directory: seen.append(before.exists())
    )
    store.put_blob(b"one")
    store.put_blob(b"two")
    assert seen == []
    store.save_index(StoreIndex())
    store.save_index(StoreIndex())
    assert seen == [False]
    store.put_blob(b"three")
    store.sync_to_disk()
    assert seen == [False, True]


def test_a_sync_that_failed_is_tried_again(
    store: ContentStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(directory: Path) -> None:
        raise OSError(5, "broken")

    store.put_blob(b"one")
    with monkeypatch.context() as patch:
        patch.setattr(stores.atomic_files, "sync_file_system", fail)
        for _ in range(2):
            with pytest.raises(OSError, match="broken"):
                store.save_index(StoreIndex())
    store.save_index(StoreIndex())


def test_a_layer_that_is_stored_twice_is_kept_once(store: ContentStore) -> None:
    diff_id = f"sha256:{'a' * 64}"
    for _ in range(2):
        made = store.temporary_path("layers")
        (made / "fs").mkdir(parents=True)
        store.commit_layer(made, diff_id, 7)
    assert store.has_layer(diff_id)
    assert store.layer_size(diff_id) == 7


def test_threads_never_get_the_same_temporary_file(
    store: ContentStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = []

    class Slow(type(store.directory)):  # type: ignore[misc]
        """Another thread asks for a path while this one joins its own."""

        def __truediv__(self, part: str) -> Path:
            if not found:
                found.append(Path())
                found[0] = store.temporary_path()
            return Path(super().__truediv__(part))

    monkeypatch.setattr(store, "directory", Slow(store.directory))
    assert store.temporary_path() != found[0]


def test_trash_of_a_crashed_daemon_does_not_disturb_the_next_daemon(tmp_path: Path) -> None:
    """After a boot, the next daemon often has the same process id as the previous one."""
    for name in "ab":
        store = ContentStore(tmp_path / "images")
        store.open()
        (store.layer_path(f"sha256:{name * 64}") / "fs").mkdir(parents=True)
        store.collect_garbage()  # the power fails before removed files are deleted
    assert len(list((tmp_path / "images/trash").iterdir())) == 2


def test_images_can_be_used_on_a_read_only_disk_with_files_of_a_crash(
    store: ContentStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After an error of the disk, the kernel mounts it read-only."""

    def fail(*_: object, **__: object) -> None:
        raise OSError(errno.EROFS, "Read-only file system")

    left = [
        store.temporary_path("ingest"),
        store.temporary_path("trash"),
        store.blob_path(f"sha256:{'a' * 64}"),
    ]
    for path in left:
        path.touch()
    for name in ("rename", "unlink"):
        monkeypatch.setattr(Path, name, fail)
    again = ContentStore(store.directory)
    again.open()
    again.collect_garbage()
    again.empty_trash()
    assert all(path.exists() for path in left)


async def test_a_lost_configuration_is_replaced_from_the_build_cache_on_a_read_only_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.EROFS, "Read-only file system")

    images = ImageService(DaemonConfig(state_dir=tmp_path))
    await images.open()
    config = '{"rootfs": {"type": "layers", "diff_ids": []}, "author": "me"}'
    digest = hashlib.sha256(config.encode()).hexdigest()
    record = ImageRecord(id=f"sha256:{digest}", layers=())
    step = CachedStep(key="a", record=record, config=config, told="", created=0, used=0)
    await images.build_cache.add(step)
    await images.build_cache.save()
    await images.add_tags(record.id, [parse("a:1")])
    ContentStore(images.directory).blob_path(record.id).unlink()
    monkeypatch.setattr(Path, "write_bytes", fail)
    again = ImageService(DaemonConfig(state_dir=tmp_path))
    await again.open()
    assert again.get("a:1").raw == config.encode()


def test_the_image_index_is_saved_even_without_space_for_its_copy(
    store: ContentStore, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    replace = atomic_files.replace

    def without_copy(path: Path, data: bytes, *, sync: bool = True, mode: int = 0o644) -> None:
        if path.name.endswith(".copy"):
            raise OSError(errno.ENOSPC, "no space left")
        replace(path, data, sync=sync, mode=mode)

    monkeypatch.setattr(atomic_files, "replace", without_copy)
    index = StoreIndex(tags={"docker.io/library/a:1": f"sha256:{'a' * 64}"})
    store.save_index(index)
    assert store.index == index
    assert "cannot write the copy" in caplog.text
    again = ContentStore(store.directory)
    again.open()
    assert again.index == index


def test_a_blob_is_replaced_only_by_a_file_that_is_on_disk(
    store: ContentStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    digest = store.put_blob(b"one")
    again = store.temporary_path()
    again.write_bytes(b"one")
    synced: list[str] = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append(os.readlink(f"/proc/self/fd/{fd}")))
    store.commit_blob(again, digest)
    assert synced == [str(again)]
