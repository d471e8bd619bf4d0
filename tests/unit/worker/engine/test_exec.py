"""Tests how the engine starts further processes in a container."""

import os
import signal
import threading
from pathlib import Path

import pytest

from common.model.container import ContainerCreate
from tests.support.fakes.fake_shim import Kept, fake_engine
from worker.engine.exec import ExecConfig
from worker.runtime.seccomp.default import FilterCache


@pytest.mark.real_time
async def test_exec_creates_its_seccomp_filter_outside_the_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = fake_engine(tmp_path, Kept(), monkeypatch)
    await engine.open()
    id = await engine.create(ContainerCreate(image="img"))
    await engine.start(id)
    threads = []

    def path(*_: object) -> Path:
        threads.append(threading.current_thread())
        return tmp_path

    monkeypatch.setattr(FilterCache, "path", path)
    await engine.execs.start(
        engine.execs.create(engine.find(id), ExecConfig(cmd=("true",))), detach=True
    )
    await engine.close()
    assert len(threads) == 1
    assert threads[0] is not threading.current_thread()


async def test_the_exit_code_of_a_long_exec_outlasts_those_of_many_short_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = fake_engine(tmp_path, Kept(), monkeypatch)
    await engine.open()
    container = engine.find(await engine.create(ContainerCreate(image="img")))
    await engine.start(container.id)
    execs, config = engine.execs, ExecConfig(cmd=("true",))
    dump = execs.create(container, config)
    for _ in range(300):
        execs.on_exit(execs.create(container, config), 0)
    execs.on_exit(dump, 3)
    execs.create(container, config, visible=False)
    await engine.close()
    assert execs.inspect(dump)["ExitCode"] == 3


async def test_inspect_counts_the_output_of_both_streams(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = fake_engine(tmp_path, Kept(), monkeypatch)
    await engine.open()
    container = engine.find(await engine.create(ContainerCreate(image="img")))
    await engine.start(container.id)

    async def run(_: object, fds: tuple[int, ...]) -> None:
        os.write(fds[1], b"dump")
        os.write(fds[2], b"ok")

    monkeypatch.setattr(engine.execs, "_ask", run)
    config = ExecConfig(cmd=("dump",), attach_stdout=True, attach_stderr=True)
    id = engine.execs.create(container, config)
    pipes = await engine.execs.start(id)
    assert pipes is not None
    assert [await pipes.read() for _ in range(3)] == [(1, b"dump"), (2, b"ok"), None]
    await engine.close()
    assert engine.execs.inspect(id)["OutputBytes"] == 6


@pytest.mark.real_time
@pytest.mark.parametrize(("script", "code"), [("exit 3", 3), ("kill $$", 128 + signal.SIGTERM)])
async def test_an_orphan_has_its_exit_code_before_init_reaps_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str, code: int
) -> None:
    engine = fake_engine(tmp_path, Kept(), monkeypatch)
    await engine.open()
    container = engine.find(await engine.create(ContainerCreate(image="img")))
    await engine.start(container.id)
    entry = engine.execs.find(engine.execs.create(container, ExecConfig(cmd=("true",))))
    entry.pid = os.posix_spawnp("sh", ["sh", "-c", script], {})  # noqa: ASYNC221 - asyncio reaps
    try:
        await engine.execs.watch_orphan(entry)
    finally:
        os.waitpid(entry.pid, os.WNOHANG)  # noqa: ASYNC222 - does not block
        await engine.close()
    assert entry.exit_code == code
