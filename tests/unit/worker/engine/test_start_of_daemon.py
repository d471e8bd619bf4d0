"""Tests that a container with a problem does not keep the daemon from starting."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from common.errors import Unavailable
from common.model.container import ContainerCreate, HostConfig, RestartPolicy
from tests.support.fakes.fake_shim import Kept, NoNetworks, fake_engine
from worker.network.model import SandboxSpec

pytestmark = pytest.mark.real_time


async def test_the_daemon_starts_although_a_container_cannot_be_resumed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The daemon has crashed during a commit, and the container ends while the next one starts."""
    kept = Kept()
    engine = fake_engine(tmp_path, kept, monkeypatch)
    await engine.open()
    container = engine.find(await engine.create(ContainerCreate(image="img"), "web"))
    await engine.start("web")
    container.current.status, container.current.frozen_for_commit = "paused", True
    await engine._lifecycle.save_state(container)
    await engine.close()

    def gone(*_: Any) -> None:
        raise FileNotFoundError("cgroup")

    following = fake_engine(tmp_path, kept, monkeypatch)
    monkeypatch.setattr(following._hierarchy, "freeze", gone)
    await following.open()
    assert "cannot resume container web: container web is not running" in caplog.text
    await following.close()


async def test_containers_that_share_namespaces_start_together_with_the_daemon(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The directories of the containers are read in any order."""
    kept = Kept()
    engine = fake_engine(tmp_path, kept, monkeypatch)
    await engine.open()
    always, last = RestartPolicy(name="always"), ""
    for name in ("a", "b", "c", "d"):
        host = HostConfig(
            restart_policy=always,
            security_opt=("seccomp=unconfined",),
            network_mode=f"container:{last}" if last else "bridge",
        )
        last = await engine.create(ContainerCreate(image="img", host_config=host), name)
        await engine.start(name)
        await engine._lifecycle.save_state(engine.find(name))
    await engine.close()
    kept.running.clear()  # the machine was off
    kept.answer_s = 0.01
    following = fake_engine(tmp_path, kept, monkeypatch)
    await following.open()
    async with asyncio.timeout(5):
        await following.wait_for("d", lambda container: container.has_process)
    assert [container.name for container in following.list()] == ["a", "b", "c", "d"]
    await following.close()


async def test_the_daemon_starts_although_an_old_network_cannot_be_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def refuse(*_: Any) -> None:
        raise Unavailable("the kernel refuses")

    engine = fake_engine(tmp_path, Kept(), monkeypatch)
    await engine._lifecycle._networks.open_sandbox(SandboxSpec(id="a1", mode="none"))
    monkeypatch.setattr(NoNetworks, "close_sandbox", refuse)
    await engine.open()
    assert "container a1: the kernel refuses" in caplog.text
    await engine.close()
