"""Records the times in which the visitors of a service kept getting errors, or no answer."""

import asyncio
import datetime as dt
from collections.abc import Iterator

from msgspec.structs import replace

from common.clock import Clock
from common.ids import IdGenerator
from common.model import routes
from common.model.alert import Incident, IncidentKind
from common.model.service import Service
from common.model.task import stack_from_labels
from manager.history import incidents
from manager.routes import baselines, maintenance
from manager.routes.listing import exposed_services, service_routes
from manager.routes.monitor import RouteMonitor
from manager.routes.port_status import start_limit
from manager.routes.probes import loop_time
from manager.routes.traffic_history import STEP, WINDOW
from manager.store.store import Store, Tx, View

KINDS = (IncidentKind.SERVER_ERRORS, IncidentKind.NO_ANSWER)
_LASTING_S = 30.0


async def run(store: Store, monitor: RouteMonitor, clock: Clock, ids: IdGenerator) -> None:
    """Run on the leader until cancelled. Raises the errors of the store."""

    def write(tx: Tx) -> None:
        for one in detect_incidents(tx, monitor, clock.now(), ids):
            incidents.record(tx, one)
        incidents.prune(tx, clock.now())

    while True:
        await asyncio.sleep(STEP.total_seconds())
        if detect_incidents(store.view(), monitor, clock.now(), ids):
            await store.update(write)


def detect_incidents(
    view: View, monitor: RouteMonitor, now: dt.datetime, ids: IdGenerator
) -> list[Incident]:
    """Return the incidents that begin or end now."""
    traffic = monitor.traffic

    def new(kind: IncidentKind, service: Service, start: dt.datetime, detail: str) -> Incident:
        return Incident(
            id=ids.new(),
            kind=kind,
            subject=service.id,
            name=service.spec.name,
            stack=stack_from_labels(service.spec.labels, service.spec.task_template),
            start=start,
            detail=detail,
        )

    failing: dict[str, Incident] = {}
    for service in exposed_services(view):
        for start, detail in _lasting_failures(view, monitor, service, now):
            failing[service.id] = new(IncidentKind.NO_ANSWER, service, start, detail)
        for route in service_routes(service):
            errors = traffic.persistent_errors(route.name, now - WINDOW, now)
            if errors and route.check != routes.CHECK_OFF:
                failing[service.id] = new(
                    IncidentKind.SERVER_ERRORS, service, errors.at, route.name
                )
    ended = []
    for incident in view.all(Incident):
        is_open = incident.kind in KINDS and incident.end is None
        if is_open and failing.pop(incident.subject, None) is None:
            steps = traffic.samples.get(incident.detail, ())
            end = max((step.at + STEP for step in steps if step.errors), default=now)
            ended.append(replace(incident, end=end))
    return [*failing.values(), *ended]


def _lasting_failures(
    view: View, monitor: RouteMonitor, service: Service, now: dt.datetime
) -> Iterator[tuple[dt.datetime, str]]:
    """Yield the start time and description of each ongoing route or port failure."""
    if service.stopped_at is not None:
        return
    answers = baselines.stored_answers(view, service.id)
    for port in monitor.port_statuses(view, service) if answers else ():
        has_started = now - port.task.updated_at >= start_limit(port.target, port.listeners)
        if port.is_open is False and port.name in answers and has_started:
            yield now, f"published port {port.published}"
    if not monitor.pages.has_failures:
        return
    names = [route.name for route in service_routes(service) if not maintenance.find(view, route)]
    for name in names + [page.name for page in monitor.port_pages(view, [service])]:
        result = monitor.pages.results.get(name)
        if result and result.failures and loop_time() - result.failing_since >= _LASTING_S:
            got = f"status {result.value.status}" if result.value.status else "no response"
            yield monitor.date(result.failing_since), f"{name} ({got})"
