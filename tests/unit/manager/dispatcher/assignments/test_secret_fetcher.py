"""Tests how tasks wait for secrets of a secret driver."""

import asyncio

from common.docker.docker_plugins import PluginError
from common.errors import Unavailable
from common.model.secret import Driver, Secret, SecretSpec
from manager.dispatcher.assignments.driver_secrets import SecretRequest
from manager.dispatcher.assignments.secret_fetcher import (
    CALLS_MAX,
    FetchSecret,
    SecretFetcher,
    SecretValue,
)
from tests.support import build


def secret_request(number: int, driver: str, secret: str = "") -> SecretRequest:
    spec = SecretSpec(name=driver, driver=Driver(name=driver))
    kept = Secret(id=secret or f"s{number}", spec=spec)
    return SecretRequest(kept, build.task(build.service("web"), id=f"t{number}"))


async def first_values(
    ask: FetchSecret, requests: list[SecretRequest], count: int
) -> dict[str, bytes | str]:
    """Return the first `count` secret values that tasks get, by task."""
    news: asyncio.Queue[tuple[str, bytes | str]] = asyncio.Queue()
    providers = SecretFetcher(ask, lambda request, value: news.put_nowait((request.task.id, value)))
    for each in requests:
        providers.request(each)
    async with asyncio.timeout(5), asyncio.TaskGroup() as group:
        running = group.create_task(providers.run())
        found = dict([await news.get() for _ in range(count)])
        running.cancel()
    return found


async def test_a_secret_driver_that_does_not_answer_delays_no_other_driver() -> None:
    async def ask(request: SecretRequest) -> SecretValue:
        if request.secret.spec.driver_name == "slow":
            await asyncio.sleep(10)
            raise Unavailable("no answer")
        return SecretValue(b"x")

    requests = [secret_request(number, "slow") for number in range(CALLS_MAX + 1)]
    assert await first_values(ask, [*requests, secret_request(99, "quick")], 1) == {"t99": b"x"}


async def test_a_secret_that_is_refused_to_a_task_is_still_given_to_others() -> None:
    """The driver gets the task and its node with each request, and may decide by them."""

    async def ask(request: SecretRequest) -> SecretValue:
        if request.task.id == "t1":
            raise PluginError("not there")
        return SecretValue(b"x")

    requests = [secret_request(number, "vault", "key") for number in (1, 2)]
    assert await first_values(ask, requests, 2) == {"t1": "secret vault: not there", "t2": b"x"}
