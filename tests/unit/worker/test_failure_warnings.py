"""Tests that work which keeps failing is a warning of the node. The clock is simulated."""

import asyncio
import datetime as dt
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from common.asyncio_tasks import cancel_and_wait
from common.errors import Unavailable
from common.model.base import ZERO_TIME
from common.model.container import ContainerConfig, HostConfig, LogConfig
from common.model.task import SECOND, HealthConfig
from node.membership.credentials.autolock import AutolockWatcher
from tests.support import build
from worker.agent.executor import EngineExecutor
from worker.background_tasks import BackgroundTasks
from worker.engine.health import HealthMonitors
from worker.engine.live_restore import ContainerRestorer
from worker.engine.logs.forwarder import LogForwarder
from worker.engine.logs.forwarder_manager import LogForwarders
from worker.engine.model.container import Container, ContainerRecord, ContainerState
from worker.engine.model.record_recovery import TASK_LABEL
from worker.failure_warnings import WARN_AFTER_S, PersistentFailures
from worker.logdrivers.connection import LogServerConnection


async def warns_until_it_works(failures: PersistentFailures, work: AsyncMock) -> None:
    await asyncio.sleep(WARN_AFTER_S - 1)
    assert not failures.warnings
    await asyncio.sleep(WARN_AFTER_S)
    (warning,) = failures.warnings
    assert "broken" in warning
    work.side_effect = None
    await asyncio.sleep(WARN_AFTER_S)
    assert not failures.warnings
    assert not failures.since


async def test_a_health_check_that_cannot_run_is_a_warning() -> None:
    run = AsyncMock(side_effect=Unavailable("broken"), return_value=(0, b""))
    background = BackgroundTasks()
    monitors = HealthMonitors(
        execs=Mock(run_and_capture=run),
        clock=Mock(now=lambda: ZERO_TIME + dt.timedelta(minutes=1)),
        background=background,
        publish=Mock(),
        wait_for_backup=AsyncMock(),
    )
    container = Mock(state="running")
    container.current.started_at = ZERO_TIME
    container.record.config.labels = {TASK_LABEL: "task"}
    container.config.healthcheck = HealthConfig(test=("CMD", "true"), interval=5 * SECOND)
    monitors.start(container)
    await warns_until_it_works(monitors.failures, run)
    await background.close()


async def test_a_shim_that_cannot_start_is_a_warning() -> None:
    shim = AsyncMock()
    shim.open.side_effect = Unavailable("broken")
    others = dict.fromkeys(
        ("background", "disk", "networks", "lifecycle", "monitors", "logs"), Mock()
    )
    recovery = ContainerRestorer(containers=[], shim=shim, **others)
    await asyncio.gather(
        recovery.restore_after_shim_crash(), warns_until_it_works(recovery.failures, shim.open)
    )


async def test_a_log_server_that_stays_down_is_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run(forwarder: LogForwarder) -> None:
        await forwarder._connection.deliver([b"line"])
        await asyncio.Event().wait()

    send, background = AsyncMock(side_effect=OSError("broken")), BackgroundTasks()
    monkeypatch.setattr(LogServerConnection, "_send", send)
    monkeypatch.setattr(LogForwarder, "run", run)
    host = HostConfig(log_config=LogConfig(type="syslog"))
    record = ContainerRecord(
        id="c1",
        name="web",
        created_at=ZERO_TIME,
        image_id="i",
        config=ContainerConfig(),
        host_config=host,
        path="sh",
        args=(),
    )
    forwarding = LogForwarders(
        directory=lambda _: tmp_path, logs=Mock(), background=background, hostname="a"
    )
    forwarding.start(Container(record, ContainerState(status="running")))
    await warns_until_it_works(forwarding.failures, send)
    await background.close()


async def test_a_task_that_cannot_be_stopped_is_a_warning_while_it_runs() -> None:
    task = build.task()
    found = Mock(task_id=task.id, has_process=True, pid=0)
    stop = AsyncMock(side_effect=Unavailable("broken"))
    engine = Mock(list=lambda all: [found], find=lambda _: found, stop=stop)
    executor = EngineExecutor(engine, None, None, None, None, peers=None, sockets=None)
    for count in (0, 1):
        with pytest.raises(Unavailable):
            await executor.stop(task)
        await asyncio.sleep(WARN_AFTER_S + 1)
        assert len(executor.warnings()) == count
    found.has_process = False
    assert not executor.warnings()


async def test_a_manager_that_cannot_lock_its_keys_is_a_warning() -> None:
    lock, manager = AutolockWatcher(), MagicMock()
    manager.store.watch().__enter__().wait = asyncio.Event().wait
    lock._follow = follow = AsyncMock(side_effect=OSError("broken"))
    running = asyncio.get_running_loop().create_task(lock.run(manager, MagicMock(), AsyncMock()))
    await warns_until_it_works(lock.failures, follow)
    await cancel_and_wait(running)
