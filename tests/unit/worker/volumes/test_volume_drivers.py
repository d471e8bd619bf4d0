"""Tests volumes of plugins: each is mounted once and unmounted once, whatever fails in between."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from common.clock import SystemClock
from common.docker import docker_plugins
from common.docker.docker_plugins import DockerPlugins, PluginAddress
from common.errors import Conflict, Invalid, NotFound, ShoalError, Unavailable
from common.ids import IdGenerator
from tests.support.fakes.fake_plugin import FakePlugin, running
from tests.support.inline import run_inline
from worker.background_tasks import BackgroundTasks
from worker.volumes import (
    driver_registry,
    mount_refcounts,
    per_copy_metadata,
    plugin_driver,
    volume_mounts,
    volume_service,
)
from worker.volumes import mount as mounting
from worker.volumes.driver_registry import DriverRegistry
from worker.volumes.mount import MountFailure, MountSpec
from worker.volumes.volume_service import VolumeService

pytestmark = pytest.mark.real_time


class Kernel:
    """A fake kernel that stores which volumes are mounted where."""

    def __init__(self) -> None:
        self.mounts: dict[str, str] = {}

    def mount_volume(self, wanted: MountSpec, target: str) -> MountFailure | None:
        if not Path(wanted.device).is_dir():
            return MountFailure(20, "not a directory")
        self.mounts[target] = wanted.device
        return None

    def unmount_volume(self, target: Path) -> None:
        self.mounts.pop(str(target), None)


@pytest.fixture
def kernel(monkeypatch: pytest.MonkeyPatch) -> Kernel:
    kernel = Kernel()
    monkeypatch.setattr(mounting, "attach", kernel.mount_volume)
    monkeypatch.setattr(mounting, "detach", kernel.unmount_volume)
    monkeypatch.setattr(plugin_driver, "run_in_process", run_inline)
    monkeypatch.setattr(mounting, "is_mounted", lambda place: str(place) in kernel.mounts)
    return kernel


class Node:
    """A node with volumes. `restart` acts like a new daemon after `kill -9`."""

    def __init__(self, directory: Path, plugin: FakePlugin, kernel: Kernel) -> None:
        self.directory, self.plugin, self.kernel = directory, plugin, kernel
        self.containers: dict[str, list[str]] = {}  # id of each existing container -> its volumes
        self.background = BackgroundTasks()
        self.on_killed: Callable[[], None] = lambda: None  # called after a kill
        self.seed = 0

    def _in_use(self, name: str) -> list[str]:
        return [id for id, names in self.containers.items() if name in names]

    async def open(self, running: dict[str, list[str]] | None = None) -> None:
        self.seed += 1
        ids, state = IdGenerator(random.Random(self.seed)), self.directory / "state"
        registry = DriverRegistry((self.directory / "run",), ids, (state,), self.background)
        self.volumes = VolumeService(
            state / "volumes", SystemClock(), ids, lambda *_: None, self._in_use, registry
        )
        await self.volumes.open()
        await self.volumes.restore_holders(dict(running or {}))

    async def restart(self, running: dict[str, list[str]] | None = None) -> None:
        await self.background.close()
        self.on_killed()
        self.background = BackgroundTasks()
        await self.open(running)

    async def hold(self, container: str, *names: str) -> None:
        self.containers[container] = list(names)
        await self.volumes.acquire(names, container)

    async def settled(self) -> None:
        """Wait until all background work is done."""
        async with asyncio.timeout(10):
            while tasks := set(self.background._tasks):
                await asyncio.wait(tasks)


@pytest.fixture
async def node(
    tmp_path: Path, kernel: Kernel, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Node]:
    monkeypatch.setattr(plugin_driver, "_FIRST_WAIT_S", 0.02)
    monkeypatch.setattr(docker_plugins, "START_S", 0.0)
    async with running(FakePlugin(tmp_path), tmp_path / "run/disks.sock") as plugin:
        node = Node(tmp_path, plugin, kernel)
        await node.open()
        yield node
        await node.background.close()


@pytest.fixture
def short_waits(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """Wait only a short time for answers that the plugin never sends."""
    ask = DockerPlugins._ask

    async def ask_shortly(
        self: DockerPlugins,
        name: str,
        place: PluginAddress,
        method: str,
        data: bytes,
        answer: type[Any],
        deadline_s: float,
    ) -> Any:
        if method in node.plugin.silent:
            deadline_s = 0.1
        elif method in node.plugin.lost:
            deadline_s = 0.5  # the plugin does its work in this time
        return await ask(self, name, place, method, data, answer, deadline_s)

    monkeypatch.setattr(DockerPlugins, "_ask", ask_shortly)
    monkeypatch.setattr(driver_registry, "_UNMOUNT_WAIT_S", 0.05)


async def test_a_volume_is_mounted_from_its_first_to_its_last_container(node: Node) -> None:
    made = await node.volumes.create("db", driver="disks", opts={"size": "1"}, labels={"a": "b"})
    assert (made["Driver"], made["Options"]) == ("disks", {"size": "1"})
    assert node.plugin.named("Create") == [{"Name": "db", "Opts": {"size": "1"}}]
    place = str(node.volumes.path("db"))
    await node.hold("one", "db")
    await node.hold("two", "db")
    assert node.kernel.mounts == {place: str(node.plugin.data / "db")}
    (mount,) = node.plugin.named("Mount")
    await node.volumes.release(["db"], "one")
    assert not node.plugin.named("Unmount")
    await node.volumes.release(["db"], "two")
    assert node.plugin.named("Unmount") == [mount]
    assert not node.kernel.mounts


async def test_after_a_daemon_crash_only_running_containers_keep_volumes(node: Node) -> None:
    """Running containers keep their volumes. The next daemon unmounts all other volumes."""
    for name in ("kept", "left"):
        await node.volumes.create(name, driver="disks")
        await node.hold(f"of {name}", name)
    await node.restart({"of kept": ["kept"]})
    await node.settled()
    assert not node.plugin.ids("left")
    assert node.plugin.ids("kept")
    assert [*node.kernel.mounts] == [str(node.volumes.path("kept"))]
    await node.hold("new", "kept")
    assert len(node.plugin.named("Mount")) == 2


@pytest.mark.usefixtures("short_waits")
@pytest.mark.parametrize("needed", [True, False])
async def test_a_mount_that_a_plugin_never_confirmed_is_removed_later(
    node: Node, needed: bool
) -> None:
    """The plugin may have mounted the volume, although its answer did not arrive."""
    await node.volumes.create("db", driver="disks")
    node.plugin.lost.add("VolumeDriver.Mount")
    with pytest.raises(Unavailable, match=r"did not answer VolumeDriver\.Mount"):
        await node.hold("one", "db")
    (lost,) = node.plugin.ids("db")
    node.plugin.lost.clear()
    await node.restart()
    if needed:
        await node.hold("one", "db")
        assert len(node.plugin.ids("db")) == 1
        assert lost not in node.plugin.ids("db")
    else:
        await node.settled()
        assert not node.plugin.ids("db")


@pytest.mark.usefixtures("short_waits")
async def test_a_volume_is_unmounted_later_if_its_plugin_does_not_answer(node: Node) -> None:
    """The end of the last container waits only a short time for the plugin.

    If a container needs the volume again meanwhile, the volume is not unmounted later.
    """
    for name in ("again", "last", "other"):
        await node.volumes.create(name, driver="disks")
        await node.hold(f"of {name}", name)
    node.plugin.silent.add("VolumeDriver.Unmount")
    async with asyncio.timeout(5):
        await node.volumes.release(["last"], "of last")
        await node.volumes.release(["again"], "of again")
    with pytest.raises(Unavailable, match="did not answer"):
        # the volume must be unmounted first, because its state is unknown
        await node.hold("of again", "again")
    node.plugin.silent.clear()
    await node.hold("of again", "again")
    await node.settled()
    assert not node.plugin.ids("last")
    assert len(node.plugin.ids("again")) == len(node.plugin.ids("other")) == 1
    assert str(node.volumes.path("again")) in node.kernel.mounts


@pytest.mark.usefixtures("short_waits")
async def test_failed_starts_leave_only_one_request_to_unmount_a_volume(node: Node) -> None:
    await node.volumes.create("db", driver="disks")
    await node.hold("one", "db")
    node.plugin.silent |= {"VolumeDriver.Get", "VolumeDriver.Unmount"}
    for _ in range(4):
        await node.volumes.release(["db"], "one")
        with pytest.raises(Unavailable):
            await node.hold("one", "db")
    async with asyncio.timeout(10):
        while len(node.background._tasks) > 1:
            await asyncio.wait(node.background._tasks, return_when=asyncio.FIRST_COMPLETED)
    node.plugin.silent.clear()
    await node.settled()
    assert not node.plugin.ids("db")


async def test_a_running_container_keeps_a_volume_that_an_admin_unmounted(node: Node) -> None:
    """When a second container starts, the volume is mounted again, and not unmounted by the plugin.

    The first container still uses the plugin's mount.
    """
    await node.volumes.create("db", driver="disks")
    await node.hold("one", "db")
    mounted = dict(node.kernel.mounts)
    node.kernel.mounts.clear()
    await node.hold("two", "db")
    assert node.kernel.mounts == mounted
    assert not node.plugin.named("Unmount")
    for container in ("one", "two"):
        await node.volumes.release(["db"], container)
    assert not node.plugin.ids("db")


class Killed(BaseException):
    """The daemon was killed, and does nothing more."""


class DaemonKiller:
    """Kills the daemon when it begins its `left`th step from now; with `late`, after this step.

    A step is a call in another thread or to a plugin.
    """

    def __init__(self, patch: pytest.MonkeyPatch, late: bool) -> None:
        self.left, self.dead, self._late = 1 << 30, False, late
        modules = (
            driver_registry,
            per_copy_metadata,
            mount_refcounts,
            plugin_driver,
            volume_mounts,
            volume_service,
        )
        for place, name in (
            (asyncio, "to_thread"),
            *((module, "run_in_thread_shielded") for module in modules),
            (DockerPlugins, "call"),
        ):
            patch.setattr(place, name, self._wrapped(getattr(place, name)))

    def _wrapped(self, work: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        async def step(*arguments: Any, **named: Any) -> Any:
            if self.dead:
                raise Killed
            self.left -= 1
            self.dead = not self.left
            if self.dead and not self._late:
                raise Killed
            result = await work(*arguments, **named)
            if self.dead:
                raise Killed
            return result

        return step

    def reset(self) -> None:
        self.left, self.dead = 1 << 30, False


@pytest.mark.parametrize("late", [True, False])
async def test_a_daemon_crash_at_any_step_leaves_no_volume_mounted(
    node: Node, late: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After each crash, the volume can be used again."""
    killer = DaemonKiller(monkeypatch, late)
    node.on_killed = killer.reset

    async def use() -> None:
        await node.volumes.create("db", driver="disks")
        await node.hold("one", "db")
        assert len(node.plugin.ids("db")) == 1
        await node.volumes.release(["db"], "one")
        del node.containers["one"]
        await node.volumes.remove("db")
        assert not list(node.plugin.data.iterdir())

    steps, killed = 0, True
    while killed:
        steps += 1
        killer.left = steps
        with contextlib.suppress(Killed):
            await use()
        killed = killer.dead
        node.containers.clear()
        await node.restart()
        await node.settled()
        assert not node.plugin.ids("db"), f"killed at step {steps}"
        assert not node.kernel.mounts, f"killed at step {steps}"
        await use()
    assert steps > 20


async def test_a_plugin_that_refuses_to_unmount_gets_few_requests(
    node: Node, caplog: pytest.LogCaptureFixture
) -> None:
    await node.volumes.create("db", driver="disks")
    await node.hold("one", "db")
    node.plugin.errors["VolumeDriver.Unmount"] = "it is busy"
    await node.volumes.release(["db"], "one")
    await node.settled()
    assert "cannot unmount volume db: plugin 'disks': it is busy" in caplog.text
    tries = len(node.plugin.named("Unmount"))
    assert 1 < tries < 10
    node.plugin.errors.clear()
    await node.hold("one", "db")
    assert len(node.plugin.named("Unmount")) == tries


@pytest.mark.parametrize(
    ("mountpoint", "complaint"),
    [
        ("data/db", "which is not an absolute path"),
        ("/", "belongs to this daemon"),
        ("{state}", "belongs to this daemon"),
        ("{state}/volumes/../volumes", "belongs to this daemon"),
        ("{link}", "belongs to this daemon"),
        ("/nowhere/at/all", "not a directory"),
    ],
)
async def test_invalid_mountpoints_from_a_plugin_are_refused(
    node: Node, mountpoint: str, complaint: str
) -> None:
    """A plugin cannot give a container the directory with the daemon's keys, not even by a link."""
    (node.directory / "link").symlink_to(node.directory / "state")
    mountpoint = mountpoint.format(state=node.directory / "state", link=node.directory / "link")
    node.plugin.mountpoint = mountpoint
    await node.volumes.create("db", driver="disks")
    with pytest.raises(Unavailable, match=complaint):
        await node.hold("one", "db")
    assert not node.plugin.ids("db")
    assert not node.kernel.mounts


async def test_a_volume_known_only_to_its_plugin_can_be_used_and_removed(node: Node) -> None:
    (node.plugin.data / "far").mkdir()
    shown = await node.volumes.inspect("far")
    assert (shown["Driver"], shown["Scope"], shown["Status"]) == ("disks", "global", {"mounts": 0})
    assert shown["Mountpoint"] == str(node.plugin.data / "far")
    await node.volumes.create("near")
    rows, troubles = await node.volumes.list_with_drivers({})
    assert [(row["Name"], row["Driver"]) for row in rows] == [("far", "disks"), ("near", "local")]
    assert not troubles
    (row,) = (await node.volumes.list_with_drivers({"driver": ["disks"]}))[0]
    assert row["Name"] == "far"
    assert [row["Name"] for row in node.volumes.list()] == ["near"]
    assert (await node.volumes.create("far"))["Driver"] == "disks"
    assert not node.plugin.named("Create")
    await node.volumes.remove("far")
    assert not (node.plugin.data / "far").exists()
    with pytest.raises(NotFound):
        await node.volumes.inspect("far")


@pytest.mark.usefixtures("short_waits")
async def test_a_silent_plugin_does_not_block_other_volumes(node: Node) -> None:
    await node.volumes.create("db", driver="disks", labels={"a": "b"})
    node.plugin.silent |= {f"VolumeDriver.{name}" for name in ("Get", "List", "Create", "Mount")}
    rows, troubles = await node.volumes.list_with_drivers({"label": ["a=b"]})
    assert [row["Name"] for row in rows] == ["db"]
    assert "list: plugin 'disks' did not answer VolumeDriver.List" in troubles[0]
    for wrong in (node.volumes.inspect("db"), node.volumes.create("x", driver="disks")):
        with pytest.raises(Unavailable, match="'disks' did not answer"):
            await wrong
    asked = len(node.plugin.calls)
    assert (await node.volumes.create("new"))["Driver"] == "local"
    assert len(node.plugin.calls) == asked
    assert await node.volumes.drivers() == ("local", "disks")


@pytest.mark.parametrize(
    ("name", "wanted", "kind", "complaint"),
    [
        ("x", {"driver": "disks", "opts": {"bad": "1"}}, Invalid, "create x: .*unknown option bad"),
        ("x", {"driver": "nfs"}, Unavailable, "plugin 'nfs' not found"),
        ("", {"driver": "nfs", "pending": True}, Unavailable, "plugin 'nfs' not found"),
        ("\u00e9" * 128, {"driver": "disks"}, Invalid, "is too long"),
        ("a/b", {"driver": "disks"}, Invalid, "has a /"),
        ("..", {"driver": "disks"}, Invalid, "has a /"),
        ("a=b", {}, Invalid, "invalid characters"),
        ("db", {"driver": "local"}, Conflict, "exists with driver disks, not local"),
        ("db", {"opts": {"size": "2"}}, Conflict, "other options"),
    ],
)
async def test_a_volume_that_cannot_be_created_leaves_nothing_behind(
    node: Node, name: str, wanted: dict[str, Any], kind: type[ShoalError], complaint: str
) -> None:
    await node.volumes.create("db", driver="disks", opts={"size": "1"})
    with pytest.raises(kind, match=complaint):
        await node.volumes.create(name, **wanted)
    for directory in (node.directory / "state/volumes", node.plugin.data):
        assert [path.name for path in directory.iterdir()] == ["db"]


async def test_plugin_volumes_can_have_options_in_their_name(node: Node) -> None:
    await node.volumes.create("name=db,size=10", driver="disks")
    await node.restart()
    assert (await node.volumes.inspect("name=db,size=10"))["Driver"] == "disks"


async def test_only_force_removes_a_volume_that_its_plugin_cannot_remove(node: Node) -> None:
    for name in ("db", "gone"):
        await node.volumes.create(name, driver="disks")
    (node.plugin.data / "gone").rmdir()
    await node.volumes.remove("gone")
    node.plugin.errors["VolumeDriver.Remove"] = "it has snapshots"
    with pytest.raises(Unavailable, match="it has snapshots"):
        await node.volumes.remove("db")
    assert node.volumes.has("db")
    await node.volumes.remove("db", force=True)
    assert not node.volumes.has("db")


@pytest.mark.usefixtures("short_waits")
async def test_an_anonymous_plugin_volume_is_removed_with_its_container(node: Node) -> None:
    """The volume is removed even if the plugin does not answer at first."""
    made = [await node.volumes.create(driver="disks", pending=True) for _ in range(3)]
    names = [volume["Name"] for volume in made]
    node.plugin.silent.add("VolumeDriver.Remove")
    await node.volumes.remove(names[0], force=True)  # the container could not be created
    node.containers["one"] = [names[1]]
    await asyncio.to_thread(node.volumes.unmark_for_removal, names[1])  # noqa: TID251
    await node.restart()
    node.plugin.silent.clear()
    await node.settled()
    assert [path.name for path in node.plugin.data.iterdir()] == [names[1]]
    assert [node.volumes.has(name) for name in names] == [False, True, False]


async def test_a_container_gets_an_existing_volume_with_other_options(node: Node) -> None:
    """Docker does the same.

    Otherwise, a changed option in a stack would stop the old task without starting a new one.
    """
    await node.volumes.create("db", driver="disks", opts={"size": "1"})
    await node.volumes.create("db", driver="disks", opts={"size": "2"}, as_is=True)
    assert (await node.volumes.inspect("db"))["Options"] == {"size": "1"}


@pytest.mark.parametrize("failing", [("Remove", "Get"), ("Remove", "Get", "List")])
async def test_a_removal_fails_while_the_storage_of_the_plugin_is_down(
    node: Node, failing: tuple[str, ...]
) -> None:
    await node.volumes.create("db", driver="disks")
    node.plugin.errors = {f"VolumeDriver.{method}": "no route to host" for method in failing}
    with pytest.raises(ShoalError, match="no route to host"):
        await node.volumes.remove("db")
    assert node.volumes.has("db")
