"""Cancels builds, and stops the daemon during a build."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from common.clock import SystemClock
from common.config import DaemonConfig
from common.disk import disk_space
from common.errors import Unavailable
from tests.support.fakes.memory_proposer import LoopClock
from worker.builder.build_request import BuildRequest
from worker.builder.build_service import BuildService
from worker.builder.temp_directory import BuildTempDir
from worker.images.image_service import ImageService
from worker.images.store.reserve_guard import ReserveGuard


class World:
    """A daemon with one long build, which also takes a while to clean up."""

    def __init__(self, directory: Path) -> None:
        self.started, self.events = asyncio.Event(), list[str]()
        engine = SimpleNamespace(references=SimpleNamespace(used_images=set))
        images = SimpleNamespace(
            build_cache=SimpleNamespace(save=self._save),
            records=dict,
            incoming=SimpleNamespace(reserve=ReserveGuard()),
        )
        self.builds = BuildService(cast(Any, engine), cast(Any, images), LoopClock(), directory)
        self.builds._builder = cast(Any, SimpleNamespace(build=self._build))
        work = self.builds.build(BuildRequest(), None, cast(Any, None))
        self.client = asyncio.get_running_loop().create_task(work, name="client")

    async def _build(self, *_: object) -> str:
        self.started.set()
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(1)
            self.events.append("container removed")
        return ""

    async def _save(self) -> None:
        self.events.append("steps kept")


async def test_closing_waits_until_running_builds_have_cleaned_up(tmp_path: Path) -> None:
    world = World(tmp_path)
    await world.started.wait()
    await world.builds.close()
    assert world.events == ["container removed", "steps kept"]
    with pytest.raises(asyncio.CancelledError):
        await world.client


async def test_a_build_ends_at_the_reserve_of_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = World(tmp_path)
    await world.started.wait()
    monkeypatch.setattr(disk_space, "read_disk_space", lambda _: disk_space.DiskSpace(10**9, 10**6))
    with pytest.raises(Unavailable, match="no room for this build; its last 50 MB are kept"):
        await world.client
    assert world.events == ["container removed", "steps kept"]
    refused = World(tmp_path)
    with pytest.raises(Unavailable, match="no room for this build"):
        await refused.client
    assert not refused.started.is_set()
    await world.builds.close()


async def test_a_build_cleans_up_even_if_it_is_cancelled_twice(tmp_path: Path) -> None:
    world = World(tmp_path)
    await world.started.wait()
    for _ in range(2):
        world.client.cancel()
        await asyncio.sleep(0.1)
    await world.builds.close()
    assert world.events == ["container removed", "steps kept"]


@pytest.mark.real_time
async def test_a_build_that_is_cancelled_at_its_start_leaves_no_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Slow(BuildTempDir):
        def __init__(self, parent: Path) -> None:
            super().__init__(parent)
            time.sleep(0.05)

    async def endless() -> AsyncIterator[bytes]:
        await asyncio.Event().wait()
        yield b""

    images = ImageService(DaemonConfig(state_dir=tmp_path))
    await images.open()
    engine = cast(
        Any, SimpleNamespace(list=lambda all: [], references=SimpleNamespace(used_images=set))
    )
    builds = BuildService(engine, images, SystemClock(), tmp_path / "builds")
    await builds.open()
    monkeypatch.setattr("worker.builder.build.BuildTempDir", Slow)
    work = builds.build(BuildRequest(), endless(), cast(Any, None))
    client = asyncio.get_running_loop().create_task(work)
    await asyncio.sleep(0.02)
    client.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await client
    await asyncio.sleep(0.05)
    await asyncio.gather(*builds._background._tasks)
    assert list((tmp_path / "builds/running").iterdir()) == []
    await builds.close()
    await images.close()
