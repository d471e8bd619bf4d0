"""Tests how the engine starts further processes in a container."""

import threading
from pathlib import Path

import pytest

from common.model.container import ContainerCreate
from tests.support.fake_shim import Kept, fake_engine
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
        execs.on_end(execs.create(container, config), 0)
    execs.on_end(dump, 3)
    execs.create(container, config, visible=False)
    await engine.close()
    assert execs.inspect(dump)["ExitCode"] == 3
