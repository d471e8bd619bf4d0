"""Tests which files and containers of builds are removed, and how many bytes this frees."""

import errno
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from common.clock import SystemClock
from common.disk import disk_space
from common.disk.remove_tree import remove_tree
from common.errors import Unavailable
from worker.builder.build_request import BuildRequest
from worker.builder.build_service import BuildCacheEntry, BuildService
from worker.engine.model.container import BUILD
from worker.images.store.build_cache import BuildCache, CachedStep
from worker.images.store.index import ImageRecord, Layer
from worker.images.store.reserve_guard import ReserveGuard

pytestmark = pytest.mark.real_time


def step(name: str, *layers: str, used: float) -> CachedStep:
    """Return a build step whose last layer belongs only to it. Each layer has ten bytes."""
    chain = tuple(Layer(blob=one, diff_id=one, blob_size=4) for one in layers)
    record = ImageRecord(id=f"sha256:{name}", layers=chain)
    return CachedStep(
        key=name, record=record, config="{}", told=name, layer=layers[-1], size=10,
        created=used, used=used,
    )  # fmt: skip


@pytest.fixture
async def builds(tmp_path: Path) -> BuildService:
    """Return a build cache with steps a, b after a, and c after b.

    Their base image `base` was removed, and the image `named` exists.
    """
    steps = BuildCache(tmp_path / "steps", lambda: None)
    steps.open(lambda _: True)
    for one in (
        step("a", "base", "1", used=1),
        step("b", "base", "1", "2", used=2),
        step("c", "base", "1", "2", "3", used=3),
        step("d", "named", used=4),
    ):
        await steps.add(one)

    async def tidy() -> None: ...

    images = SimpleNamespace(
        build_cache=steps,
        records=dict,
        layer_sizes=lambda: {"named": 10},
        stored_size=lambda _: 10,
        incoming=SimpleNamespace(
            collect_garbage=tidy, reserve=ReserveGuard(), is_pinned=lambda _: False
        ),
    )
    engine = SimpleNamespace(
        list=lambda all: [], references=SimpleNamespace(used_images=lambda: {"sha256:b"})
    )
    builds = BuildService(cast(Any, engine), cast(Any, images), SystemClock(), tmp_path / "builds")
    await builds.open()
    return builds


async def test_prune_frees_only_layers_that_no_step_or_container_needs(
    builds: BuildService,
) -> None:
    gone, freed = await builds.prune_cache(lambda one: not one.shared)
    assert (gone, freed) == (["a", "c"], 10)  # a container uses b, which contains the layers of a
    assert [one.key for one in await builds.cache_entries()] == ["b", "d"]


async def test_the_build_cache_list_includes_layers_of_removed_images(builds: BuildService) -> None:
    sizes = {one.key: one.size for one in await builds.cache_entries() if not one.shared}
    assert sizes == {"a": 20, "b": 10, "c": 10}


async def test_prune_removes_the_longest_unused_steps_until_the_limit(builds: BuildService) -> None:
    gone, _ = await builds.prune_cache(lambda _: True, keep=40)
    assert gone == []  # the base image and three layers have exactly this size
    gone, freed = await builds.prune_cache(lambda _: True, keep=30)
    assert (gone, freed) == (["a", "c"], 10)


async def test_a_build_frees_the_cache_before_it_fails_for_lack_of_room(builds, monkeypatch):
    def read_room(_):
        is_full = any(one.key == "c" for one in builds._images.build_cache)
        return disk_space.DiskSpace(10**9, 0 if is_full else 10**8)

    async def build(*_):
        return "built"

    monkeypatch.setattr(disk_space, "read_disk_space", read_room)
    builds._images.incoming.reserve.make_room = lambda _, size: builds.free_cache(size)
    builds._builder = SimpleNamespace(build=build, cache_mounts_in_use=set)
    assert await builds.build(BuildRequest(), None, None) == "built"
    assert [one.key for one in await builds.cache_entries()] == ["b", "d"]
    await builds.close()


async def test_prune_also_removes_cache_mounts(builds: BuildService, tmp_path: Path) -> None:
    (tmp_path / "builds/mounts/mount-%2Froot").mkdir()
    (tmp_path / "builds/mounts/mount-%2Froot/f").write_text("12345")
    found = [one for one in await builds.cache_entries() if one.kind == "exec.cachemount"]
    assert [(one.told, one.size) for one in found] == [("cached mount /root", 5)]
    assert await builds.prune_cache(lambda one: one.kind == "exec.cachemount") == (
        ["mount-%2Froot"],
        5,
    )


async def test_a_container_that_cannot_be_removed_does_not_stop_the_start_of_the_daemon(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def remove(*_: object, **__: object) -> None:
        raise Unavailable("the disk fails")

    left = SimpleNamespace(id="c1", owner=BUILD)
    engine = cast(Any, SimpleNamespace(list=lambda all: [left], remove=remove))
    await BuildService(engine, cast(Any, None), SystemClock(), tmp_path).open()
    assert "cannot remove container c1 of an interrupted build" in caplog.text
    assert (tmp_path / "running").is_dir()


async def test_a_cache_mount_with_many_nested_directories_is_removed(
    builds: BuildService, tmp_path: Path
) -> None:
    mount = tmp_path / "builds/mounts/mount-%2Froot"
    mount.mkdir()
    above = os.open(mount, os.O_RDONLY)
    for _ in range(1500):
        os.mkdir("folder", dir_fd=above)
        below = os.open("folder", os.O_RDONLY, dir_fd=above)
        os.close(above)
        above = below
    os.close(above)
    try:
        assert await builds.prune_cache(lambda one: one.kind == "exec.cachemount") == (
            [mount.name],
            0,
        )
        assert not mount.exists()
        assert not list((tmp_path / "builds/running").iterdir())
    finally:
        remove_tree(
            tmp_path / "builds"
        )  # if the test fails, pytest could not delete the directories


async def test_steps_that_a_container_uses_stay_above_the_step_limit(
    builds: BuildService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("worker.builder.build_service._STEPS", 1)
    await builds._shrink()
    assert [one.key for one in await builds.cache_entries()] == ["b"]


async def test_prune_keeps_a_cache_mount_that_a_build_starts_to_use(
    builds: BuildService, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "builds/mounts/mount-%2Froot").mkdir()
    found = await builds.cache_entries()

    async def looked() -> list[BuildCacheEntry]:
        return found

    monkeypatch.setattr(builds, "cache_entries", looked)
    monkeypatch.setattr(builds, "_busy_mounts", lambda: {"mount-%2Froot"})
    gone, _ = await builds.prune_cache(lambda one: one.kind == "exec.cachemount")
    assert gone == []
    assert (tmp_path / "builds/mounts/mount-%2Froot").exists()


async def test_prune_removes_a_cache_mount_from_a_full_disk(
    builds: BuildService, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    (tmp_path / "builds/mounts/mount-a").mkdir()
    monkeypatch.setattr(os, "mkdir", full)
    assert await builds.prune_cache(lambda one: one.kind == "exec.cachemount") == (["mount-a"], 0)
    assert not list((tmp_path / "builds").glob("*/*"))
