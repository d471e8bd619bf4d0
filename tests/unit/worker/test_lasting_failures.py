"""Tests that work which keeps failing is a warning of the node. The clock is simulated."""

import asyncio
from unittest.mock import AsyncMock, Mock

from common.errors import Unavailable
from common.model.task import SECOND, HealthConfig
from worker.background_tasks import BackgroundTasks
from worker.engine.health import Monitors
from worker.engine.restore import Recovery
from worker.lasting_failures import LASTING_S, LastingFailures


async def warns_until_it_works(failures: LastingFailures, work: AsyncMock) -> None:
    await asyncio.sleep(LASTING_S - 1)
    assert not failures.warnings
    await asyncio.sleep(LASTING_S)
    (warning,) = failures.warnings
    assert "broken" in warning
    work.side_effect = None
    await asyncio.sleep(LASTING_S)
    assert not failures.warnings
    assert not failures.since


async def test_a_health_check_that_cannot_run_is_a_warning() -> None:
    run = AsyncMock(side_effect=Unavailable("broken"), return_value=(0, b""))
    background = BackgroundTasks()
    monitors = Monitors(
        execs=Mock(run=run),
        clock=Mock(),
        background=background,
        publish=Mock(),
        wait_for_backup=AsyncMock(),
    )
    container = Mock(state="running")
    container.config.healthcheck = HealthConfig(test=("CMD", "true"), interval=5 * SECOND)
    monitors.begin(container)
    await warns_until_it_works(monitors.failures, run)
    await background.close()


async def test_a_shim_that_cannot_start_is_a_warning() -> None:
    shim = AsyncMock()
    shim.open.side_effect = Unavailable("broken")
    others = dict.fromkeys(
        ("background", "disk", "networks", "lifecycle", "monitors", "logs"), Mock()
    )
    recovery = Recovery(containers=[], shim=shim, **others)
    await asyncio.gather(recovery.after_loss(), warns_until_it_works(recovery.failures, shim.open))
