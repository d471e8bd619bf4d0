"""Tests that a container is paused while it is committed, and continues afterwards."""

from types import SimpleNamespace
from typing import Any

import pytest

from common.errors import Conflict
from worker.engine.engine import Engine


class FakeFreezer:
    """Pauses containers. With `by_user`, a user's pause comes first."""

    def __init__(self, by_user: bool) -> None:
        self._by_user = by_user

    async def pause(self, container: Any) -> None:
        container.state = "paused"
        if self._by_user:
            raise Conflict("the container is already paused")

    async def unpause(self, container: Any) -> None:
        container.state = "running"


@pytest.mark.parametrize(("by_user", "afterwards"), [(False, "running"), (True, "paused")])
async def test_a_pause_by_a_user_outlasts_a_commit(by_user: bool, afterwards: str) -> None:
    container = SimpleNamespace(
        id="c", state="running", current=SimpleNamespace(frozen_for_commit=False)
    )

    async def finish(work: Any, _: str) -> None:
        await work

    engine: Any = SimpleNamespace(
        find=lambda _: container,
        _freezing={},
        freezer=FakeFreezer(by_user),
        _containers={"c": container},
        _background=SimpleNamespace(run_shielded=finish),
    )
    async with Engine.keep_paused(engine, "c"):
        assert container.state == "paused"
    assert container.state == afterwards
