"""Tests volumes whose file system does not answer, because its server hangs."""

import asyncio
import os
import random
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from common import to_process
from common.asyncio_tasks import run_in_own_thread
from common.clock import SystemClock
from common.errors import Unavailable
from common.ids import IdGenerator
from common.model.task import VolumeAttachment
from common.model.volume import AccessMode, MountVolume
from common.protocol.cluster_volumes import NodeVolume, NodeVolumes
from tests.support import build
from tests.support.fakes.fake_plugin import FakePlugin, running
from tests.support.fakes.fake_storage import FakeStorage
from worker.background_tasks import BackgroundTasks
from worker.runtime import syscalls as sc
from worker.runtime.init import mounts as mount
from worker.volumes import mount as mounting
from worker.volumes import mount_refcounts, stale_mounts
from worker.volumes.cluster_volumes import ClusterVolumes
from worker.volumes.driver_registry import DriverRegistry
from worker.volumes.volume_service import VolumeService

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not os.access("/dev/fuse", os.R_OK | os.W_OK), reason="no /dev/fuse"),
]


def mount_silent(place: Path) -> int:
    """Mount a file system that never answers at `place`.

    Closing the returned descriptor ends it.
    """
    server = os.open("/dev/fuse", os.O_RDWR | os.O_CLOEXEC)
    context = sc.fsopen("fuse")
    options = {"fd": str(server), "rootmode": "40000", "user_id": "0", "group_id": "0"}
    for name, value in options.items():
        sc.fsconfig(context, name, value)
    sc.fsconfig_create(context)
    mount = sc.fsmount(context, 0)
    sc.move_mount(mount, sc.AT_FDCWD, str(place))
    for fd in (mount, context):
        os.close(fd)
    return server


@pytest.fixture
def silent(tmp_path: Path) -> Iterator[Path]:
    """Mount a file system that never answers until the end of the test."""
    place = tmp_path / "silent"
    place.mkdir()
    server = mount_silent(place)
    yield place
    os.close(server)
    if str(place) in Path("/proc/self/mountinfo").read_text():
        sc.unmount(str(place), sc.MNT_DETACH)


@pytest.fixture
async def plugin(tmp_path: Path) -> AsyncIterator[FakePlugin]:
    async with running(FakePlugin(tmp_path), tmp_path / "run/disks.sock") as found:
        yield found


async def test_a_plugin_volume_that_does_not_answer_is_an_error(
    tmp_path: Path, silent: Path, plugin: FakePlugin, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids, state, background = IdGenerator(random.Random(1)), tmp_path / "state", BackgroundTasks()
    plugged = DriverRegistry((tmp_path / "run",), ids, (state,), background)
    volumes = VolumeService(
        state / "volumes", SystemClock(), ids, lambda *_: None, lambda _: [], plugged
    )
    await volumes.open()
    await volumes.create("db", driver="disks")
    plugin.mountpoint = str(silent)
    with monkeypatch.context() as patch:
        patch.setattr(to_process, "DEADLINE_S", 1.0)
        async with asyncio.timeout(30):
            with pytest.raises(Unavailable, match="cannot be used: attach_directory took longer"):
                await volumes.acquire(["db"], "one")
    assert plugin.ids("db") == []
    plugin.mountpoint = ""
    await volumes.acquire(["db"], "one")
    assert mounting.is_mounted(volumes.path("db"))
    await volumes.restore_holders({})
    await volumes.release(["db"], "one")
    assert not mounting.is_mounted(volumes.path("db"))
    await background.close()


async def test_a_bind_volume_that_does_not_answer_is_an_error(
    tmp_path: Path, silent: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mount_refcounts, "ANSWER_S", 0.5)
    ids = IdGenerator(random.Random(1))
    volumes = VolumeService(tmp_path / "volumes", SystemClock(), ids, lambda *_: None, lambda _: [])
    await volumes.open()
    await volumes.create("far", opts={"type": "none", "o": "bind", "device": str(silent)})
    async with asyncio.timeout(30):
        with pytest.raises(Unavailable, match=f"{silent} has not answered for 0.5 s"):
            await volumes.acquire(["far"], "one")
        await volumes.release(["far"], "one")


@pytest.mark.parametrize("look", [mounting.is_mounted, mounting.detach])
async def test_a_mount_that_does_not_answer_can_be_found_and_detached(
    silent: Path, look: Callable[[Path], object]
) -> None:
    async with asyncio.timeout(30):
        await run_in_own_thread(partial(look, silent))
    assert mounting.contains_mounts(silent.parent) is (look is mounting.is_mounted)


class Served(FakeStorage):
    """A plugin that serves its volumes itself until it ends, like those for S3 buckets."""

    def __init__(self) -> None:
        super().__init__()
        self.servers: list[int] = []

    def publish(self, target: Path) -> None:
        target.mkdir(exist_ok=True)
        self.servers.append(mount_silent(target))


async def test_a_cluster_volume_is_mounted_again_after_its_plugin_has_ended(tmp_path: Path) -> None:
    """Otherwise, the next task would get "Transport endpoint is not connected"."""
    storage, directory = Served(), tmp_path / "csi"
    volumes = ClusterVolumes(directory, storage)  # type: ignore[arg-type]
    running = asyncio.get_running_loop().create_task(volumes.run())
    await asyncio.sleep(0)
    published, mode = directory / "v1/published", AccessMode(mount_volume=MountVolume())
    volume = NodeVolume(id="v1", name="data", driver="fake", volume_id="1", access_mode=mode)
    task = build.task(volumes=(VolumeAttachment(id="v1", source="data", target="/data"),))
    try:
        async with asyncio.timeout(60):
            volumes.apply_assignments(NodeVolumes(mounted=(volume,)))
            await volumes.wait_until_mounted(task)
            os.close(storage.servers.pop())
            with pytest.raises(OSError, match="not connected"):
                published.stat()
            await volumes.wait_until_mounted(task)
        assert storage.calls.count("NodePublishVolume") == 2
        assert stale_mounts.fuse_mounts(directory) == [str(published)]
        os.close(storage.servers.pop())
        assert stale_mounts.detach_stale_mounts([str(published)]) == [str(published)]
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


async def test_a_plugin_volume_is_mounted_again_after_its_server_has_ended(
    tmp_path: Path, plugin: FakePlugin
) -> None:
    """Another container may still use the old mount."""
    ids, state, background = IdGenerator(random.Random(1)), tmp_path / "state", BackgroundTasks()
    plugged = DriverRegistry((tmp_path / "run",), ids, (state,), background)
    volumes = VolumeService(
        state / "volumes", SystemClock(), ids, lambda *_: None, lambda _: [], plugged
    )
    await volumes.open()
    await volumes.create("db", driver="disks")
    served = tmp_path / "served"
    served.mkdir()
    server = mount_silent(served)
    plugin.mountpoint = str(plugin.data / "db")
    await volumes.acquire(["db"], "one")
    tree = mount.clone_mount(str(served))
    point = str(mounting.mount_point(volumes.path("db")))
    sc.unmount(point, sc.MNT_DETACH)
    sc.move_mount(tree, sc.AT_FDCWD, point)
    os.close(tree)
    os.close(server)
    with pytest.raises(OSError, match="not connected"):
        os.listdir(volumes.path("db"))
    (plugin.data / "db" / "file").touch()
    await volumes.acquire(["db"], "two")
    assert os.listdir(volumes.path("db")) == ["file"]
    assert len(plugin.named("Mount")) == 2
    for holder in ("one", "two"):
        await volumes.restore_holders({})
        await volumes.release(["db"], holder)
    assert not mounting.is_mounted(volumes.path("db"))
    sc.unmount(str(served), sc.MNT_DETACH)
    await background.close()


async def test_a_plugin_volume_is_mounted_outside_the_state_directory(
    tmp_path: Path, plugin: FakePlugin
) -> None:
    """Otherwise, deleting the state directory would delete the volume's files."""
    ids, state, background = IdGenerator(random.Random(1)), tmp_path / "state", BackgroundTasks()
    plugged = DriverRegistry((tmp_path / "run",), ids, (state, tmp_path / "shoal"), background)
    volumes = VolumeService(
        state / "volumes", SystemClock(), ids, lambda *_: None, lambda _: [], plugged
    )
    await volumes.open()
    await volumes.restore_holders({})
    await volumes.create("db", driver="disks")
    plugin.mountpoint = str(plugin.data / "db")
    (plugin.data / "db" / "file").touch()
    async with volumes.keep_mounted(["db"], "one"):
        assert os.listdir(volumes.path("db")) == ["file"]
        assert not mounting.contains_mounts(state)
    await background.close()
    assert os.listdir(tmp_path / "shoal-volume-mounts") == plugin.ids("db") == []
