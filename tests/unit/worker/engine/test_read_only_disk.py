"""Changes containers and volumes on a disk that has become read-only."""

import errno
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from common.errors import ShoalError
from common.model.container import ContainerCreate, HostConfig, RestartPolicy
from tests.support.fakes.fake_shim import Kept, fake_engine
from worker.engine.config.container_update import ContainerUpdate
from worker.engine.engine import Engine
from worker.engine.model.container import Container

pytestmark = pytest.mark.real_time
ALWAYS = ContainerUpdate(restart_policy=RestartPolicy(name="always"))


class StateDisk:
    """The disk with the daemon's state directory."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.is_read_only = False
        self._directory = str(directory)
        for name in ("mkdir", "rename", "replace", "rmdir", "symlink", "unlink", "utime"):
            monkeypatch.setattr(os, name, self._guarded(getattr(os, name), lambda *_: True))
        monkeypatch.setattr(
            os, "open", self._guarded(os.open, lambda flags, *_: flags & os.O_CREAT)
        )

    def _guarded(self, call: Callable[..., Any], writes: Callable[..., Any]) -> Callable[..., Any]:
        def guarded(path: Any, *given: Any, **named: Any) -> Any:
            here = isinstance(path, str | Path) and str(path).startswith(self._directory)
            if self.is_read_only and here and writes(*given):
                named_file = None if call.__name__ == "utime" else str(path)
                raise OSError(errno.EROFS, os.strerror(errno.EROFS), named_file)
            return call(path, *given, **named)

        return guarded


@pytest.fixture
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> StateDisk:
    return StateDisk(tmp_path / "state", monkeypatch)


@pytest.fixture
def shim() -> Kept:
    return Kept()


@pytest.fixture
async def engine(
    disk: StateDisk, tmp_path: Path, shim: Kept, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Engine]:
    engine = fake_engine(tmp_path, shim, monkeypatch)
    await engine.open()
    yield engine
    await engine.close()


async def create(engine: Engine, name: str, **fields: Any) -> Container:
    """Create a container with an anonymous volume at /data."""
    host = HostConfig(security_opt=("seccomp=unconfined",), **fields)
    body = ContainerCreate(image="img", host_config=host, volumes={"/data": {}})
    return engine.find(await engine.create(body, name))


def policy(container: Container) -> str:
    return container.host_config.restart_policy.name


async def refused(work: Awaitable[object]) -> str:
    with pytest.raises(ShoalError) as caught:
        await work
    return str(caught.value)


@pytest.mark.parametrize("volumes", [False, True])
async def test_a_container_that_cannot_be_removed_shows_its_true_state(
    engine: Engine, disk: StateDisk, volumes: bool
) -> None:
    new, running = await create(engine, "new"), await create(engine, "running")
    await engine.start("running")
    disk.is_read_only = True
    for name in ("new", "running"):
        text = await refused(engine.remove(name, force=True, volumes=volumes))
        assert text.startswith(f"cannot remove {name}: Read-only file system: ")
    assert (new.state, running.state) == ("created", "exited")
    disk.is_read_only = False
    await engine.start("new")
    for name in ("new", "running"):
        await engine.remove(name, force=True, volumes=volumes, by_user=True)
    assert engine.list(all=True) == []
    assert len(engine.volumes.records()) == (0 if volumes else 2)


async def test_a_restarting_container_that_cannot_be_removed_is_stopped(
    engine: Engine, disk: StateDisk, shim: Kept
) -> None:
    shim.lifetime = (0.0, 1)
    container = await create(engine, "web", restart_policy=RestartPolicy(name="always"))
    await engine.start("web")
    await container.wait_until(lambda c: c.state == "restarting")
    disk.is_read_only = True
    await refused(engine.remove("web", force=True))
    assert container.state == "exited"


async def test_a_container_that_a_user_cannot_remove_continues_to_run(
    engine: Engine, disk: StateDisk, tmp_path: Path
) -> None:
    container = await create(engine, "web")
    await engine.start("web")
    disk.is_read_only = True
    text = await refused(engine.remove("web", force=True, by_user=True))
    assert text == f"cannot remove web: Read-only file system: {tmp_path}/state/containers"
    assert (container.state, container.exits) == ("running", 0)
    disk.is_read_only = False
    await engine.remove("web", force=True, by_user=True)
    assert engine.list(all=True) == []


async def test_a_failed_removal_does_not_mark_the_volumes_for_deletion(
    engine: Engine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A later removal without volumes keeps them, also after a restart of the daemon."""
    await create(engine, "web")
    with monkeypatch.context() as patch:
        full = OSError(errno.EIO, "Input/output error")
        patch.setattr("worker.engine.model.container_store.ContainerStore.remove", _raising(full))
        assert "Input/output error" in await refused(engine.remove("web", volumes=True))
    await engine.remove("web")
    await engine.close()
    following = fake_engine(tmp_path, Kept(), monkeypatch)
    await following.open()
    assert len(following.volumes.records()) == 1
    await following.close()


async def test_a_change_that_cannot_be_saved_is_refused_and_not_applied(
    engine: Engine, disk: StateDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    applied: list[str] = []

    async def limit(_: object, host: HostConfig) -> None:
        applied.append(host.restart_policy.name)

    async def renamed(_: object) -> None: ...

    monkeypatch.setattr(engine.limits, "apply", limit)
    monkeypatch.setattr(engine._connections, "on_rename", renamed)
    container = await create(engine, "web")
    await engine.start("web")
    await engine.volumes.create("data")
    changes: dict[str, Callable[[], Awaitable[object]]] = {
        "update web": lambda: engine.update("web", ALWAYS),
        "rename web": lambda: engine.rename("web", "other"),
        "create volume": lambda: create(engine, "more"),  # the container's anonymous volume
        "create volume more": lambda: engine.volumes.create("more"),
        "remove volume data": lambda: engine.volumes.remove("data"),
    }
    disk.is_read_only = True
    for action, change in changes.items():
        text = await refused(change())
        assert text.startswith(f"cannot {action}")
        assert ": Read-only file system: " in text
    assert (container.name, policy(container), applied) == ("web", "", [])
    assert engine.volumes.has("data")
    disk.is_read_only = False
    for change in changes.values():
        await change()
    assert (container.name, policy(container), applied) == ("other", "always", ["always"])


async def test_an_update_that_the_kernel_refuses_is_not_saved(
    engine: Engine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await create(engine, "web")
    await engine.start("web")
    monkeypatch.setattr(engine.limits, "apply", _raising(ShoalError("the kernel refuses")))
    await refused(engine.update("web", ALWAYS))
    following = fake_engine(tmp_path, Kept(), monkeypatch)
    await following.open()
    assert policy(following.find("web")) == ""
    await following.close()


async def test_the_daemon_starts_even_if_it_cannot_remove_old_containers(
    engine: Engine, disk: StateDisk, tmp_path: Path, shim: Kept, monkeypatch: pytest.MonkeyPatch
) -> None:
    container = await create(engine, "once", auto_remove=True)
    await engine.start("once")
    await engine.volumes.create("unfinished", pending=True)
    await engine.close()
    shim.end(container.id, 0)
    disk.is_read_only = True
    following = fake_engine(tmp_path, shim, monkeypatch)
    await following.open()
    assert following.find("once").state == "exited"
    await following.close()
    disk.is_read_only = False
    following = fake_engine(tmp_path, shim, monkeypatch)
    await following.open()
    assert (following.list(all=True), following.volumes.records()) == ([], ())
    await following.close()


async def test_a_volume_keeps_its_name_if_its_record_cannot_be_written(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    await engine.volumes.create("data")
    (engine.volumes.path("data") / "file").touch()
    with monkeypatch.context() as patch:
        patch.setattr(
            "common.disk.state_files.replace", _raising(OSError(errno.ENOSPC, "No space left"))
        )
        with pytest.raises(OSError, match="No space left"):
            await engine.volumes.rename("data", "other")
    assert (engine.volumes.path("data") / "file").exists()


async def test_an_error_of_a_full_disk_names_the_directory(
    engine: Engine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await create(engine, "web")
    monkeypatch.setattr(os, "fsync", _raising(OSError(errno.ENOSPC, "No space left on device")))
    reason = f"No space left on device: {tmp_path}/state/containers"
    host = HostConfig(security_opt=("seccomp=unconfined",))
    more = engine.create(ContainerCreate(image="img", host_config=host), "more")
    assert await refused(more) == f"cannot create a container: {reason}"
    assert await refused(engine.update("web", ALWAYS)) == f"cannot update web: {reason}"


def _raising(error: Exception) -> Callable[..., Any]:
    def fail(*_: object, **__: object) -> Any:
        raise error

    return fail
