"""Tests that work continues after a moment without free descriptors or container shim."""

import errno
import os
from pathlib import Path
from typing import Any

import pytest

from common.errors import Unavailable
from common.model.container import ContainerCreate, HostConfig, LogConfig
from common.model.task import HealthConfig
from tests.support.fakes.fake_shim import Kept, fake_engine
from worker.engine.logs import forwarder_manager
from worker.engine.logs.file_reader import LogReader
from worker.logdrivers.connection import LogServerConnection
from worker.runtime import logfile

pytestmark = pytest.mark.real_time
NO_DESCRIPTORS = OSError(errno.EMFILE, os.strerror(errno.EMFILE))
NO_SHIM = Unavailable("the container shim is gone")


class Shortage:
    """Fails at the first call, and then calls the real function."""

    def __init__(self, real: Any, error: Exception = NO_DESCRIPTORS) -> None:
        self.calls, self._real, self._error = 0, real, error

    def __call__(self, *given: Any) -> Any:
        self.calls += 1
        if self.calls == 1:
            raise self._error
        return self._real(*given)


@pytest.mark.parametrize("error", [NO_DESCRIPTORS, NO_SHIM])
async def test_a_check_that_the_node_cannot_run_does_not_count(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    engine = fake_engine(tmp_path, Kept(), monkeypatch)
    await engine.open()
    check = HealthConfig(test=("CMD", "check"), interval=10**6)
    host = HostConfig(security_opt=("seccomp=unconfined",))
    body = ContainerCreate(image="img", healthcheck=check, host_config=host)
    container = engine.find(await engine.create(body, "web"))

    async def run(*_: Any) -> tuple[int, bytes]:
        return 0, b""

    short = Shortage(run, error)
    monkeypatch.setattr(engine.execs, "run_and_capture", short)
    await engine.start("web")
    await container.wait_until(lambda c: c.health == "healthy")
    assert short.calls > 1
    assert [probe.exit_code for probe in container.probes] == [0]
    await engine.close()


async def test_a_log_is_sent_later(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sent: list[bytes] = []

    async def deliver(_: LogServerConnection, packets: list[bytes]) -> None:
        sent.extend(packets)

    short = Shortage(LogReader.read_batch)
    monkeypatch.setattr(LogReader, "read_batch", lambda reader: short(reader))
    monkeypatch.setattr(LogServerConnection, "deliver", deliver)
    monkeypatch.setattr(forwarder_manager, "_AGAIN_S", 0.0)
    engine = fake_engine(tmp_path, Kept(), monkeypatch)
    await engine.open()
    host = HostConfig(log_config=LogConfig(type="syslog"), security_opt=("seccomp=unconfined",))
    ref = await engine.create(ContainerCreate(image="img", host_config=host), "web")
    writer = logfile.LogWriter(str(tmp_path / "state/containers" / ref / logfile.NAME), 100, 4)
    writer.write(1, b"hello\n", 1)
    writer.close()
    await engine.start("web")
    await engine.remove("web", force=True)
    assert [packet.split()[-1] for packet in sent] == [b"hello"]
    await engine.close()
