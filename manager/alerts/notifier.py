"""Looks for errors while this manager leads, and calls the URLs of the alerts."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import islice

import msgspec
from msgspec.structs import replace

from common.clock import Clock
from common.errors import Conflict
from common.model.alert import Alert, NotifiedError
from common.model.caller_context import acting_as
from common.model.node import Node
from common.protocol.node_resources import ResourceReport
from common.protocol.port_checks import PortFault
from common.protocol.problem import Problem
from manager.alerts import notifications
from manager.alerts.webhook import DeliveryResult
from manager.api.alerts import find_alert
from manager.api.manager_status import Managers
from manager.history.shortages import NodePressure
from manager.history.timeline import TimelineEntry
from manager.routes.monitor import RouteMonitor
from manager.store.store import Store, Tx

log = logging.getLogger(__name__)

LOOK_S = 15.0
LOOKS_PER_HEARTBEAT = 4
DIAGNOSIS_S = 120.0
RETRY_MAX_S = 300.0  # a receiver that answers too late shows each attempt

Call = Callable[[Alert, str], Awaitable[DeliveryResult]]  # see `webhook.call`
History = Callable[[], Iterable[TimelineEntry]]


class _Receiver(msgspec.Struct):
    """What this leader knows about an alert's receiver. Only the start of `told` is stored."""

    told: tuple[NotifiedError, ...]
    missed: dict[NotifiedError, Problem] = {}
    pause_s: float = 0.0
    retry_at: float = 0.0


class Notifier:
    """Sends first and stores afterwards, so a new leader can repeat a message."""

    def __init__(
        self,
        *,
        store: Store,
        clock: Clock,
        managers: Managers,
        call: Call,
        monitor: RouteMonitor | None = None,
        port_faults: Callable[[], Sequence[PortFault]] = tuple,
        resources: Callable[[], Mapping[str, ResourceReport]] = dict,
        pressure: Callable[[], Mapping[str, NodePressure]] = dict,
    ) -> None:
        self._monitor = monitor or RouteMonitor(store, clock, "")
        self._port_faults = port_faults
        self._resources = resources
        self._pressure = pressure
        self._store = store
        self._clock = clock
        self._managers = managers
        self._call = call
        self._receivers: dict[str, _Receiver] = {}  # by the ids of the alerts

    async def send_test(self, name: str) -> None:
        """Call the URL of an alert now. Raises Conflict if that fails, and NotFound."""
        alert = find_alert(self._store.view(), name)
        with acting_as(None):  # keep the delivery status out of the audit log
            error, _ = await self._send(alert, [f"This is a test of the alert {alert.name}."], None)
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
            else:
                problems = await self._problems(history)
                if errors is None:
                    told = (one for alert in alerts for one in alert.told)
                    errors, looks = notifications.ErrorTracker(loop.time(), told), 0
                if problems is None:
                    errors.record_failed_diagnosis(loop.time())
                else:
                    errors.record_problems(problems, loop.time())
                await self._notify(errors, is_minute=looks % LOOKS_PER_HEARTBEAT == 0)
                looks += 1
            await asyncio.sleep(max(pause - loop.time(), 1.0))

    async def _problems(self, history: History) -> list[Problem] | None:
        # Imported on first use, because they take 1 MB, and many clusters have no alerts.
        from manager.diagnosis.checks import diagnose
        from manager.diagnosis.cluster_snapshot import ClusterSnapshot

        view, managers, now = self._store.view(), self._managers(), self._clock.now()
        try:
            async with asyncio.timeout(DIAGNOSIS_S):
                snapshot = ClusterSnapshot(
                    view,
                    now,
                    managers,
                    [*history()],
                    self._port_faults(),
                    self._resources(),
                    self._pressure(),
                )
                return await diagnose(snapshot, view, self._monitor, is_hurried=False)
        except Exception:  # it must not stop the leader
            log.exception("cannot look for the errors that alerts report")
            return None

    def _own_id(self) -> str:
        return next((one.node_id for one in self._managers() if one.leader), "")

    async def _notify(self, errors: notifications.ErrorTracker, *, is_minute: bool) -> None:
        alerts = self._store.view().find(Alert)
        self._receivers = {
            one.id: self._receivers.get(one.id) or _Receiver(one.told) for one in alerts
        }
        async with asyncio.TaskGroup() as group:
            for alert in alerts:
                if not alert.is_heartbeat:
                    group.create_task(self._post(alert, self._receivers[alert.id], errors))
                elif is_minute and errors.is_healthy:
                    group.create_task(self._send(alert, (), None))

    async def _post(
        self, alert: Alert, receiver: _Receiver, errors: notifications.ErrorTracker
    ) -> None:
        found = errors.build_notification(receiver.told, receiver.missed)
        stored, now = found.told[: notifications.TOLD_MAX], asyncio.get_running_loop().time()
        if found.lines:
            receiver.missed = dict(islice(found.errors.items(), notifications.TOLD_MAX))
            if alert.error and now < receiver.retry_at:
                return
            delivery = await self._send(alert, found.lines, stored)
            if delivery.error:
                receiver.pause_s = min(2 * receiver.pause_s or LOOK_S, RETRY_MAX_S)
                receiver.retry_at = max(
                    now + receiver.pause_s,
                    asyncio.get_running_loop().time() + delivery.retry_after_s,
                )
                return
        elif stored != alert.told:
            await self._store.update(partial(_note, alert, None, stored))
        self._receivers[alert.id] = _Receiver(found.told)

    async def _send(
        self, alert: Alert, lines: Sequence[str], told: tuple[NotifiedError, ...] | None
    ) -> DeliveryResult:
        node = self._store.view().get(Node, self._own_id())
        sender = node.description.hostname if node is not None else "a manager"
        error, _ = delivery = await self._call(alert, notifications.format_message(sender, lines))
        if error and error != alert.error:
            log.warning("alert %s cannot be delivered: %s", alert.name, error)
        if error != alert.error or (told is not None and not error):
            await self._store.update(partial(_note, alert, error, None if error else told))
        return delivery


def _note(alert: Alert, error: str | None, told: tuple[NotifiedError, ...] | None, tx: Tx) -> None:
    """Store the fields that are not None, unless the alert was removed meanwhile."""
    if (now := tx.get(Alert, alert.id)) is not None:
        error = now.error if error is None else error
        tx.put(replace(now, error=error, told=now.told if told is None else told))
