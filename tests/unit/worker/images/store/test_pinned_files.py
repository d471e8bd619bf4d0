"""Checks which files may be deleted while a build or pull needs their space."""

from pathlib import Path

import pytest

from worker.images.store.content_store import ContentStore
from worker.images.store.index import ImageRecord


@pytest.fixture
def store(tmp_path: Path) -> ContentStore:
    store = ContentStore(tmp_path)
    store.open()
    return store


def contents(store: ContentStore) -> set[bytes]:
    return {path.read_bytes() for path in (store.directory / "blobs/sha256").iterdir()}


def test_a_pull_keeps_only_the_files_that_it_has_asked_for(store: ContentStore) -> None:
    reused, base, _ = (store.put_blob(data) for data in (b"reused", b"base", b"old"))
    with store.pause_gc(pins=True):
        assert store.has_blob(reused)
        store.pin(ImageRecord(id=base, layers=()))
        store.put_blob(b"new")
        store.collect_garbage()
        assert b"old" in contents(store)
        store.collect_garbage(urgent=True)
        assert contents(store) == {b"reused", b"base", b"new"}
    store.collect_garbage()
    assert contents(store) == set()


def test_other_work_keeps_all_files_even_if_space_is_short(store: ContentStore) -> None:
    store.put_blob(b"being saved")
    with store.pause_gc(), store.pause_gc(pins=True):
        store.collect_garbage(urgent=True)
        assert contents(store) == {b"being saved"}
