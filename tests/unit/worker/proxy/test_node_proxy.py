"""Tests what a node reports if its proxy does not get the routes."""

import asyncio
import errno
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from common.errors import Unavailable
from common.protocol.routes import RouteChange
from worker.lasting_failures import LASTING_S
from worker.proxy.control import NotRunning
from worker.proxy.node_proxy import NodeProxy


@pytest.mark.parametrize("end", [None, NotRunning("HAProxy does not run")])
async def test_a_node_warns_while_its_proxy_lacks_the_routes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, end: Exception | None
) -> None:
    proxy, update = NodeProxy(tmp_path), AsyncMock()
    monkeypatch.setattr(proxy, "_update", update)

    async def warnings_after(error: Exception | None) -> tuple[str, ...]:
        update.side_effect = error
        await proxy.take(RouteChange(complete=True))
        return proxy.warnings

    async with asyncio.TaskGroup() as group:
        running = group.create_task(proxy.run())
        assert await warnings_after(None) == ()
        full = OSError(errno.ENOSPC, "No space left on device")
        assert await warnings_after(full) == ()
        await asyncio.sleep(LASTING_S + 1)  # in virtual time
        (warning,) = await warnings_after(full)
        assert "No space left on device" in warning
        assert await warnings_after(Unavailable("HAProxy does not reload")) == (warning,)
        assert await warnings_after(end) == ()
        running.cancel()
