"""Looks for errors while this manager leads, and calls the URLs of the alerts."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial

from msgspec.structs import replace

from common.clock import Clock
from common.errors import Conflict
from common.model.alert import Alert, Told
from common.model.caller import acting_as
from common.model.node import Node
from manager.alerts import news
from manager.api.alerts import find_alert
from manager.api.manager_status import Managers
from manager.diagnosis.every_problem import every_problem
from manager.diagnosis.problems import Problem
from manager.history.timeline import TimelineEntry
from manager.store.store import Store, Tx

log = logging.getLogger(__name__)

LOOK_S = 15.0
LOOKS_PER_HEARTBEAT = 4

Call = Callable[[Alert, str], Awaitable[str]]  # see `webhook.call`
History = Callable[[], Iterable[TimelineEntry]]


class Notifier:
    """Sends first and stores afterwards, so a lost leader can repeat a message, but drop none."""

    def __init__(self, *, store: Store, clock: Clock, managers: Managers, call: Call) -> None:
        self._store = store
        self._clock = clock
        self._managers = managers
        self._call = call

    async def test(self, name: str) -> None:
        """Call the URL of an alert now. Raises Conflict if that fails, and NotFound."""
        alert = find_alert(self._store.view(), name)
        with acting_as(None):  # storing the result is no change by the caller
            error = await self._send(alert, [f"This is a test of the alert {alert.name}."], None)
        if error:
            raise Conflict(f"alert {alert.name} cannot be delivered: {error}")

    async def run(self, history: History) -> None:
        """Run until cancelled. Raises the errors of the store."""
        loop, errors, looks = asyncio.get_running_loop(), None, 0
        while True:
            pause = loop.time() + LOOK_S
            alerts = self._store.view().find(Alert)
            if not alerts:
                errors = None
            elif (problems := await self._problems(history)) is not None:
                if errors is None:
                    told = (one for alert in alerts for one in alert.told)
                    errors, looks = news.Errors(loop.time(), told), 0
                errors.see(problems, loop.time())
                await self._tell(errors, is_minute=looks % LOOKS_PER_HEARTBEAT == 0)
                looks += 1
            await asyncio.sleep(max(pause - loop.time(), 1.0))

    async def _problems(self, history: History) -> list[Problem] | None:
        view, managers, now = self._store.view(), self._managers(), self._clock.now()
        try:
            return await every_problem(view, view, managers, [*history()], now, self._own_id())
        except Exception:  # it must not stop the leader; the heartbeat stays out
            log.exception("cannot look for the errors that alerts report")
            return None

    def _own_id(self) -> str:
        return next((one.node_id for one in self._managers() if one.leader), "")

    async def _tell(self, errors: news.Errors, *, is_minute: bool) -> None:
        async with asyncio.TaskGroup() as group:
            for alert in self._store.view().find(Alert):
                if alert.is_heartbeat:
                    if is_minute and errors.is_well:
                        group.create_task(self._send(alert, (), None))
                elif (found := errors.news(alert.told)).lines:
                    group.create_task(self._send(alert, found.lines, found.told))
                elif found.told != alert.told:
                    group.create_task(self._store.update(partial(_note, alert, None, found.told)))

    async def _send(self, alert: Alert, lines: Sequence[str], told: tuple[Told, ...] | None) -> str:
        node = self._store.view().get(Node, self._own_id())
        sender = node.description.hostname if node is not None else "a manager"
        error = await self._call(alert, news.message(sender, lines))
        if error and error != alert.error:
            log.warning("alert %s cannot be delivered: %s", alert.name, error)
        if error != alert.error or (told is not None and not error):
            await self._store.update(partial(_note, alert, error, None if error else told))
        return error


def _note(alert: Alert, error: str | None, told: tuple[Told, ...] | None, tx: Tx) -> None:
    """Store the fields that are not None, unless the alert was removed meanwhile."""
    if (now := tx.get(Alert, alert.id)) is not None:
        error = now.error if error is None else error
        tx.put(replace(now, error=error, told=now.told if told is None else told))
