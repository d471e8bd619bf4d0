"""Tests a shim that answers a start too late, as on an overloaded machine."""

import asyncio
from pathlib import Path

import pytest

from common.errors import Unavailable
from common.model.container import ContainerCreate, HostConfig
from tests.support.fakes.fake_shim import Kept, fake_engine


class SlowShim(Kept):
    """A shim whose processes take `ends_s` seconds to end after SIGKILL."""

    ends_s = 0.0

    def end(self, container: str, code: int, pid: int = 0) -> None:
        pid = pid or self.running.get(container, {}).get("pid", 0)
        asyncio.get_running_loop().call_later(self.ends_s, super().end, container, code, pid)


@pytest.mark.parametrize(("ends_s", "signal_s"), [(0.0, 0.0), (0.1, 0.0), (3.0, 0.0), (0.1, 15.0)])
async def test_a_container_can_start_after_a_start_that_timed_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ends_s: float, signal_s: float
) -> None:
    shim = SlowShim()
    shim.ends_s, shim.signal_s = ends_s, signal_s
    engine = fake_engine(tmp_path, shim, monkeypatch)
    await engine.open()
    host = HostConfig(security_opt=("seccomp=unconfined",))
    id = await engine.create(ContainerCreate(image="img", host_config=host))
    shim.answer_s = 61.0
    with pytest.raises(Unavailable):
        await engine.start(id)
    shim.answer_s = 59.0  # seconds; the time limit for a busy machine is a little longer
    await engine.start(id)
    await asyncio.sleep(60)
    assert engine.find(id).state == "running"
    assert engine.find(id).pid == shim.running[id]["pid"]
    await engine.close()


async def test_a_late_exit_event_of_an_earlier_process_is_ignored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shim = Kept()
    engine = fake_engine(tmp_path, shim, monkeypatch)
    await engine.open()
    host = HostConfig(security_opt=("seccomp=unconfined",))
    id = await engine.create(ContainerCreate(image="img", host_config=host))
    await engine.start(id)
    shim.tell({"event": "exit", "container": id, "running": False, "pid": 7, "code": 137})
    await asyncio.sleep(60)
    assert engine.find(id).state == "running"
    await engine.close()


async def test_a_container_started_during_a_shim_restart_keeps_running(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shim = Kept()
    engine = fake_engine(tmp_path, shim, monkeypatch)
    await engine.open()
    host = HostConfig(security_opt=("seccomp=unconfined",))
    early, late = [
        await engine.create(ContainerCreate(image="img", host_config=host)) for _ in range(2)
    ]
    await engine.start(early)
    shim.list_s = 1.0
    engine._on_shim_lost()
    await asyncio.sleep(0.5)
    await engine.start(late)
    await asyncio.sleep(60)
    assert [engine.find(id).state for id in (early, late)] == ["running", "running"]
    await engine.close()


async def test_a_container_whose_start_failed_with_the_shim_does_not_continue_to_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its network and volumes are released when the start fails."""
    shim = Kept()
    engine = fake_engine(tmp_path, shim, monkeypatch)
    await engine.open()
    host = HostConfig(security_opt=("seccomp=unconfined",))
    id = await engine.create(ContainerCreate(image="img", host_config=host))
    shim.start(id)  # the shim has died before it answered the daemon
    engine._on_shim_lost()
    await asyncio.sleep(60)
    assert (engine.find(id).state, shim.running) == ("exited", {})
    await engine.close()


async def test_a_start_that_a_shim_crash_interrupted_can_be_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The new shim has found the container's process, but the daemon does not know of it."""
    shim = Kept()
    engine = fake_engine(tmp_path, shim, monkeypatch)
    await engine.open()
    host = HostConfig(security_opt=("seccomp=unconfined",))
    id = await engine.create(ContainerCreate(image="img", host_config=host))
    shim.start(id)
    with pytest.raises(Unavailable, match="running already"):
        await engine.start(id)
    await engine.start(id)
    await asyncio.sleep(60)
    assert engine.find(id).state == "running"
    await engine.close()
