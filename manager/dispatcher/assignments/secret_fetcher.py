"""Requests the values of secrets from their drivers, for tasks that are about to start.

If several tasks of a service need the same secret at the same time, the driver is asked only for
the first task. The other tasks get the same value. But if the driver refuses the request, or says
that the value is for one task only, it is asked again for each of the other tasks.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial

import msgspec

from common.docker.docker_plugins import PluginError
from common.errors import ShoalError, Unavailable
from common.model.secret import SECRET_BYTES_MAX
from common.protocol.timeouts import retry_backoff
from manager.dispatcher.assignments.driver_secrets import SecretRequest

RETRY_TIMEOUT_S = 60.0  # for this many seconds, a driver that does not answer is asked again
CALLS_MAX = 16  # maximum number of simultaneous requests to one driver

log = logging.getLogger(__name__)


class SecretValue(msgspec.Struct, frozen=True):
    """A value that a secret driver returned. If `single` is true, only one task may use it."""

    data: bytes
    single: bool = False

    def __repr__(self) -> str:
        return f"Value({len(self.data)} bytes)"


FetchSecret = Callable[[SecretRequest], Awaitable[SecretValue]]
Give = Callable[[SecretRequest, bytes | str], None]


class SecretFetcher:
    """Requests the values of secrets while this manager leads."""

    def __init__(self, ask: FetchSecret, give: Give) -> None:
        """`ask` requests a value from a driver.

        It raises PluginError if the driver refuses, and Unavailable if the driver may answer later.
        `give` is called with the value, or with the reason why there is none.
        """
        self._ask = ask
        self._give = give
        # (Secret id, service id) -> requests that wait for the value.
        self._waiting: dict[tuple[str, str], list[SecretRequest]] = {}
        self._calls = defaultdict[str, asyncio.Semaphore](partial(asyncio.Semaphore, CALLS_MAX))
        self._news: asyncio.Queue[tuple[str, str]] = asyncio.Queue()  # new keys of `_waiting`

    def request(self, want: SecretRequest) -> None:
        key = want.secret.id, want.task.service_id
        if key not in self._waiting:
            self._news.put_nowait(key)
        self._waiting.setdefault(key, []).append(want)

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            while True:
                key = await self._news.get()
                group.create_task(self._serve(key), name="secret driver")

    async def _serve(self, key: tuple[str, str]) -> None:
        while self._waiting[key]:
            first = self._waiting[key].pop(0)
            value, single = await self._value(first)
            others, self._waiting[key] = self._waiting[key], []
            self._give(first, value)
            if not single:
                for want in others:
                    self._give(want, value)
                continue
            async with asyncio.TaskGroup() as group:
                for want in others:
                    group.create_task(self._provide(want))
        del self._waiting[key]

    async def _provide(self, want: SecretRequest) -> None:
        value, _ = await self._value(want)
        self._give(want, value)

    async def _value(self, want: SecretRequest) -> tuple[bytes | str, bool]:
        """Return the value or an error text, and whether this result is only for `want.task`."""
        name = want.secret.spec.name
        backoff, now = retry_backoff(), asyncio.get_running_loop().time
        give_up_at = now() + RETRY_TIMEOUT_S
        while True:
            try:
                async with self._calls[want.secret.spec.driver_name]:
                    value = await self._ask(want)
                size = len(value.data)
                if 0 < size <= SECRET_BYTES_MAX:
                    return value.data, value.single
                why = (
                    f"secret {name}: its driver returned {size} bytes, not 1 to {SECRET_BYTES_MAX}"
                )
                return why, value.single
            except ShoalError as error:
                why, refused = f"secret {name}: {error}", isinstance(error, PluginError)
                if refused or not isinstance(error, Unavailable):
                    break
            if now() >= give_up_at:
                break
            await asyncio.sleep(min(backoff.next_delay_s(), give_up_at - now()))
        log.warning("cannot get the value of a secret for a task", extra={"reason": why})
        return why, refused
