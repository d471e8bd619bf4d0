"""Tests the errors of HAProxy's socket."""

from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from common.errors import Unavailable
from worker.proxy.haproxy_control import HAProxyControl


async def test_a_timeout_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(HAProxyControl, "_connect", AsyncMock(side_effect=TimeoutError))
    with pytest.raises(Unavailable, match="does not answer: timeout"):
        await HAProxyControl(tmp_path).info()
