"""Tests the objects that the stages of a build share."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from worker.builder.build_request import BuildRequest
from worker.builder.build_state import BuildState


async def test_stages_that_run_at_the_same_time_get_the_same_image(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An image is pulled once in a build, even if its tag moves meanwhile."""
    pulled: list[str] = []

    async def pull(self: BuildState, name: str, platform: str, voice: Any) -> str:
        await asyncio.sleep(0)
        pulled.append(name)
        return f"image {len(pulled)}"

    monkeypatch.setattr(BuildState, "_image", pull)
    names = (
        "engine images clock background dockerfile steps cache caches workspace context directories"
    )
    others = dict.fromkeys([*names.split(), "planned"])
    state = BuildState(request=SimpleNamespace(images={}, platform=""), **others)
    stages = (state.get_or_pull_image("web:1", "", None) for _ in range(3))
    assert await asyncio.gather(*stages) == ["image 1"] * 3


async def test_a_pull_ends_if_its_progress_cannot_be_sent() -> None:
    async def pull(name: str, auth: None, platform: str, report: Any, **_: Any) -> None:
        for _step in range(1000):
            report({})
            await asyncio.sleep(0)

    async def tell(item: object) -> None:
        raise OSError("no space left")

    state: Any = SimpleNamespace(request=BuildRequest(), images=SimpleNamespace(pull=pull))
    with pytest.raises(OSError, match="no space left"):
        async with asyncio.timeout(60):
            await BuildState._pull(state, "web:1", "", SimpleNamespace(write_message=tell))
