"""Tests the cluster's volumes on one node, with a plugin that the test controls."""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from common.csi.client import CALL_S, PluginFailed
from common.errors import Conflict
from common.model.node import NodeCSIInfo, Topology
from common.model.task import Task, VolumeAttachment
from common.model.volume import AccessMode, BlockVolume, MountVolume, SharingMode
from common.protocol.cluster_volumes import NodeVolume, NodeVolumes, VolumesUnmounted
from tests.support import build
from tests.support.fakes.fake_storage import FakeStorage
from worker.volumes import mount
from worker.volumes.cluster_volumes import WAIT_S, ClusterVolumes, MountedVolume, unmount_all
from worker.volumes.csi_node import CHECK_S

MOUNTED = ["NodeStageVolume", "NodePublishVolume"]
UNMOUNTED = ["NodeUnpublishVolume", "NodeUnstageVolume"]


def volume(id: str = "v1", **access: object) -> NodeVolume:
    mode = AccessMode(**(access or {"mount_volume": MountVolume()}))  # type: ignore[arg-type]
    return NodeVolume(
        id=id, name="data", driver="fake", volume_id=f"fake-{id}", access_mode=mode,
        publish_context={"disk": "7"}, secrets={"password": "x"},
    )  # fmt: skip


def task(*ids: str) -> Task:
    has = (VolumeAttachment(id=id, source=f"name-{id}", target=f"/{id}") for id in ids)
    return build.task(volumes=tuple(has))


class Node:
    """A node whose daemon can restart, with the same disk."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory / "csi"
        self.storage = FakeStorage()
        self.used: set[str] = set()
        self.unmounted: list[str] = []

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[ClusterVolumes]:
        found = ClusterVolumes(self.directory, self.storage, self.used.__contains__)  # type: ignore[arg-type]
        loop = asyncio.get_running_loop()
        tasks = [loop.create_task(found.run()), loop.create_task(found.report_unmounts(self._tell))]
        await asyncio.sleep(0.01)
        try:
            yield found
        finally:
            for each in tasks:
                each.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _tell(self, message: VolumesUnmounted) -> None:
        self.unmounted += message.ids


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


async def test_an_agent_can_wait_for_its_plugins_before_its_first_session(tmp_path: Path) -> None:
    """Managers think that a plugin is gone if a node does not report it."""
    volumes = ClusterVolumes(tmp_path, FakeStorage())  # type: ignore[arg-type]
    running = asyncio.get_running_loop().create_task(volumes.run())
    assert not volumes.csi_node_info
    await volumes.wait_for_plugins()
    assert [info.plugin_name for info in volumes.csi_node_info] == ["fake"]
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


async def test_a_cluster_volume_is_mounted_and_unmounted_by_its_plugin(node: Node) -> None:
    async with node.running() as volumes:
        assert volumes.csi_node_info == (
            NodeCSIInfo(
                plugin_name="fake",
                node_id="fake-1",
                max_volumes_per_node=7,
                accessible_topology=Topology(segments={"zone": "a"}),
            ),
        )
        volumes.apply_assignments(NodeVolumes(mounted=(volume(),)))
        await volumes.wait_until_mounted(task("v1"))
        path = str(node.directory / "v1" / "published")
        assert volumes.mounts_for_task(task("v1")) == {"/v1": MountedVolume(path, is_block=False)}
        request = node.storage.requests["NodePublishVolume"]
        assert request["target_path"] == path
        assert request["secrets"] == {"password": "x"}
        assert not any(b"password" in f.read_bytes() for f in node.directory.rglob("*.json"))
        volumes.apply_assignments(NodeVolumes(leaving=(volume(),)))
        await asyncio.sleep(1)
        assert node.storage.calls == MOUNTED + UNMOUNTED
        assert node.unmounted == ["v1"]
        assert list(node.directory.iterdir()) == []
        with pytest.raises(Conflict, match="name-v1 is not mounted"):
            volumes.mounts_for_task(task("v1"))


async def test_a_task_waits_for_all_its_volumes_and_no_others(node: Node) -> None:
    """A task gets only the volumes assigned to it, and waits for them for at most five minutes."""
    node.storage.broken.add("NodeStageVolume")
    async with node.running() as volumes:
        volumes.apply_assignments(NodeVolumes(mounted=(volume("v1"), volume("v2"))))
        assert volumes.mounts_for_task(task()) == {}
        began = asyncio.get_running_loop().time()
        with pytest.raises(Conflict, match="volume name-v1 was not mounted in time: NodeStage"):
            await volumes.wait_until_mounted(task("v1", "v2"), WAIT_S)
        assert asyncio.get_running_loop().time() - began == 300
        node.storage.broken.clear()
        await volumes.wait_until_mounted(task("v1", "v2"), 2 * WAIT_S)
        assert list(volumes.mounts_for_task(task("v2"))) == ["/v2"]
        with pytest.raises(Conflict, match="no manager has given it"):
            await volumes.wait_until_mounted(task("v3"), 1)


async def test_the_mount_timeout_error_names_the_plugin_that_is_busy(node: Node) -> None:
    node.storage.silent.add("NodeStageVolume")
    async with node.running() as volumes:
        volumes.apply_assignments(NodeVolumes(mounted=(volume(),)))
        with pytest.raises(Conflict, match="in time: plugin fake is still mounting it"):
            await volumes.wait_until_mounted(task("v1"), WAIT_S)


async def test_a_new_daemon_unmounts_volumes_that_are_no_longer_wanted(node: Node) -> None:
    """The daemon waits until a manager has sent the list of volumes that this node needs.

    It also asks the plugin to mount these volumes again, which changes nothing.
    """
    async with node.running() as volumes:
        volumes.apply_assignments(NodeVolumes(mounted=(volume("v1"), volume("v2"))))
        await volumes.wait_until_mounted(task("v1", "v2"))
    node.storage.calls.clear()
    async with node.running() as volumes:
        await asyncio.sleep(3600)
        assert node.storage.calls == []
        volumes.apply_assignments(NodeVolumes(mounted=(volume("v1"),)))
        await volumes.wait_until_mounted(task("v1"))
        await asyncio.sleep(1)
        assert sorted(node.storage.calls) == sorted(MOUNTED + UNMOUNTED)
        assert [each.name for each in node.directory.iterdir()] == ["v1"]
    await unmount_all(node.directory, node.storage)  # type: ignore[arg-type]
    assert list(node.directory.iterdir()) == []


@pytest.mark.parametrize("has_copy", [True, False])
async def test_a_cluster_volume_with_a_damaged_record_is_unmounted(
    node: Node, has_copy: bool
) -> None:
    """If the record's copy is also damaged, only a manager knows which volume it is."""
    async with node.running() as volumes:
        volumes.apply_assignments(NodeVolumes(mounted=(volume(),)))
        await volumes.wait_until_mounted(task("v1"))
    node.storage.calls.clear()
    (node.directory / "v1/volume.json").write_bytes(b"{")
    if not has_copy:
        (node.directory / "v1/volume.json.copy").write_bytes(b"{")
    async with node.running() as volumes:
        volumes.apply_assignments(NodeVolumes(leaving=() if has_copy else (volume(),)))
        await asyncio.sleep(1)
        assert node.storage.calls == UNMOUNTED
        assert node.unmounted == ["v1"]
    assert (node.directory / "v1/volume.json.damaged").read_bytes() == b"{"


async def test_a_cluster_volume_is_mounted_soon_after_its_plugin_has_started(node: Node) -> None:
    """After a reboot, the plugin's container starts at the same time as the tasks."""
    node.storage.is_there = False
    async with node.running() as volumes:
        volumes.apply_assignments(NodeVolumes(mounted=(volume(),)))
        await asyncio.sleep(1000)
        node.storage.is_there = True
        began = asyncio.get_running_loop().time()
        await volumes.wait_until_mounted(task("v1"))
        assert asyncio.get_running_loop().time() - began <= CHECK_S


class StorageWithDeadPlugin(FakeStorage):
    """The storage plugins of a node. The plugin `dead` never answers."""

    def names(self) -> list[str]:
        return ["dead", "fake"]

    @contextlib.asynccontextmanager
    async def connect(self, name: str) -> AsyncIterator[FakeStorage]:
        if name == "dead":
            await asyncio.sleep(CALL_S)
            raise PluginFailed("it took too long")
        yield self


async def test_a_hanging_plugin_does_not_delay_other_plugins(node: Node) -> None:
    node.storage = StorageWithDeadPlugin()
    async with node.running() as volumes:
        assert [info.plugin_name for info in volumes.csi_node_info] == ["fake"]
        dead = [replace(volume(f"v{number}"), driver="dead") for number in range(9)]
        volumes.apply_assignments(NodeVolumes(mounted=tuple(dead)))
        await asyncio.sleep(1)
    began = asyncio.get_running_loop().time()
    await unmount_all(node.directory, node.storage)  # type: ignore[arg-type]
    assert asyncio.get_running_loop().time() < began + CALL_S + 1


async def test_the_daemon_does_not_access_the_files_of_mounted_volumes(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the server of a file system is gone, each access would block a thread of the daemon."""
    async with node.running() as volumes:
        volumes.apply_assignments(NodeVolumes(mounted=(volume(),)))
        await volumes.wait_until_mounted(task("v1"))
    places = {os.fsencode(node.directory / "v1" / name) for name in ("staged", "published")}
    looked_at = []

    def noting(call: Callable[..., object]) -> Callable[..., object]:
        def noted(path: Any, **more: Any) -> object:
            if not isinstance(path, int) and os.fsencode(path) in places:
                looked_at.append(path)
            return call(path, **more)

        return noted

    monkeypatch.setattr(mount, "mount_points", lambda: places)
    for name in ("stat", "lstat"):
        monkeypatch.setattr(os, name, noting(getattr(os, name)))
    # in this call, the fake plugin would look at the directory itself
    node.storage.broken.add("NodePublishVolume")
    async with node.running() as volumes:
        volumes.apply_assignments(NodeVolumes(mounted=(volume(),)))
        await asyncio.sleep(1)
    assert node.storage.calls[-2:] == MOUNTED
    assert looked_at == []


async def test_a_lost_mount_is_restored_for_the_next_task(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A plugin may unmount its volumes when it ends.

    Then, the task would write into the empty directory of the node where the volume was mounted.
    """
    table = {os.fsencode(node.directory / "v1" / "published"): "ext4"}
    async with node.running() as volumes:
        monkeypatch.setattr(mount, "fs_types_by_mount_point", lambda: table)
        volumes.apply_assignments(NodeVolumes(mounted=(volume(),)))
        await volumes.wait_until_mounted(task("v1"))
        await volumes.wait_until_mounted(task("v1"))
        assert node.storage.calls == MOUNTED
        table.clear()
        await volumes.wait_until_mounted(task("v1"))
        assert node.storage.calls == MOUNTED * 2
        assert list(volumes.mounts_for_task(task("v1"))) == ["/v1"]


async def test_a_cluster_volume_in_use_is_not_unmounted(node: Node) -> None:
    async with node.running() as volumes:
        volumes.apply_assignments(NodeVolumes(mounted=(volume(),)))
        await volumes.wait_until_mounted(task("v1"))
        node.used.add(str(node.directory / "v1" / "published"))
        volumes.apply_assignments(NodeVolumes(leaving=(volume(),)))
        await asyncio.sleep(60)
        assert node.storage.calls == MOUNTED
        node.used.clear()
        await asyncio.sleep(60)
        assert node.unmounted == ["v1"]


async def test_a_plugin_gets_the_access_mode_of_a_block_volume(node: Node) -> None:
    async with node.running() as volumes:
        block = volume(block_volume=BlockVolume(), sharing=SharingMode.READONLY)
        volumes.apply_assignments(NodeVolumes(mounted=(block,)))
        await volumes.wait_until_mounted(task("v1"))
        assert volumes.mounts_for_task(task("v1"))["/v1"].is_block
        request = node.storage.requests["NodePublishVolume"]
        assert request["readonly"]
        assert request["volume_capability"] == {"block": {}, "access_mode": {"mode": 2}}


async def test_a_volume_that_is_mounted_at_the_last_moment_can_be_used(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with node.running() as volumes:
        answers = iter([[("name-v1", "its plugin is busy")], []])
        monkeypatch.setattr(volumes, "_missing", lambda _: next(answers))
        await volumes.wait_until_mounted(task("v1"), 1)


async def test_a_half_unmounted_volume_is_mounted_again_for_the_next_task(node: Node) -> None:
    node.storage.broken.add("NodeUnstageVolume")
    async with node.running() as volumes:
        volumes.apply_assignments(NodeVolumes(mounted=(volume(),)))
        await volumes.wait_until_mounted(task("v1"))
        volumes.apply_assignments(NodeVolumes(leaving=(volume(),)))
        await asyncio.sleep(1)
        volumes.apply_assignments(NodeVolumes(mounted=(volume(),)))
        await volumes.wait_until_mounted(task("v1"))
        assert node.storage.calls[-2:] == MOUNTED


async def test_no_task_gets_a_volume_that_its_plugin_is_unmounting(node: Node) -> None:
    node.storage.silent.add("NodeUnpublishVolume")
    async with node.running() as volumes:
        volumes.apply_assignments(NodeVolumes(mounted=(volume(),)))
        await volumes.wait_until_mounted(task("v1"))
        volumes.apply_assignments(NodeVolumes(leaving=(volume(),)))
        await asyncio.sleep(1)
        volumes.apply_assignments(NodeVolumes(mounted=(volume(),)))
        with pytest.raises(Conflict, match="not mounted in time"):
            await volumes.wait_until_mounted(task("v1"), 1)


async def test_no_task_gets_a_directory_whose_mount_only_the_plugin_sees(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The task would write to /run, and lose its files at the next reboot."""
    async with node.running() as volumes:
        with monkeypatch.context() as patch:
            patch.setattr(node.storage, "publish", Path.mkdir)
            volumes.apply_assignments(NodeVolumes(mounted=(volume(),)))
            with pytest.raises(Conflict, match=r"nothing is mounted at .*rshared"):
                await volumes.wait_until_mounted(task("v1"), 1)
        await volumes.wait_until_mounted(task("v1"))
