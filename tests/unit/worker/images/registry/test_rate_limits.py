"""Tests the pauses after status 429."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web

from common.config import DaemonConfig
from common.docker.image_reference import parse
from common.errors import Unavailable
from common.model.image import RegistryAuth
from common.reason_codes import Reason
from worker.images.registry.rate_limits import LONGEST_PAUSE_S, RateLimits
from worker.images.registry.registry_pool import RegistryPool


def test_pauses_double_up_to_a_limit_and_are_forgotten_later() -> None:
    now = 0.0
    limits = RateLimits(lambda: now)
    pauses = []
    for _ in range(7):
        limits.on_refused("hub", 0)
        limits.on_refused("hub", 0)  # of a simultaneous request
        pauses.append(limits.remaining_s("hub"))
        now += pauses[-1]
    assert pauses == [30, 60, 120, 240, 480, 600, 600]
    assert limits.remaining_s("hub") == limits.remaining_s("other") == 0
    now += LONGEST_PAUSE_S
    limits.on_refused("hub", 0)
    assert limits.remaining_s("hub") == 30


@pytest.mark.parametrize(("asked_s", "pause_s"), [(2, 2), (200, 200), (1e9, LONGEST_PAUSE_S)])
def test_the_registry_chooses_the_pause_within_the_limit(asked_s: float, pause_s: float) -> None:
    limits = RateLimits(lambda: 0.0)
    limits.on_refused("hub", asked_s)
    assert limits.remaining_s("hub") == pause_s


@pytest.fixture
async def limiting() -> AsyncIterator[tuple[str, list[str]]]:
    """Yield the address of a registry that refuses everything, and the paths that it is asked."""
    asked: list[str] = []

    async def refuse(request: web.Request) -> web.Response:
        asked.append(request.path)
        return web.Response(status=429, headers={"Retry-After": "300"})

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", refuse)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    yield f"127.0.0.1:{runner.addresses[0][1]}", asked
    await runner.cleanup()


async def test_a_pause_holds_for_all_images_of_a_registry_but_not_for_another_login(
    limiting: tuple[str, list[str]], tmp_path: Path
) -> None:
    host, asked = limiting
    pool = RegistryPool(DaemonConfig(state_dir=tmp_path))
    login = RegistryAuth(username="someone", password="secret")
    for name, auth in (("a", None), ("a", None), ("b", None), ("c", login), ("d", login)):
        repository = await pool.open_repository(parse(f"{host}/{name}"), auth)
        with pytest.raises(Unavailable, match="too many requests") as refused:
            await repository.manifest("1")
        assert refused.value.reason is Reason.REGISTRY_RATE_LIMITED
    await pool.close()
    assert asked == ["/v2/a/manifests/1", "/v2/c/manifests/1"]
