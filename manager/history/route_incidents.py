"""Records the times in which the visitors of a service kept getting status 5xx."""

import asyncio
import datetime as dt

from msgspec.structs import replace

from common.clock import Clock
from common.ids import IdGenerator
from common.model import routes
from common.model.alert import Incident, IncidentKind
from common.model.cluster import Cluster
from common.model.service import Service
from common.model.task import stack_from_labels
from manager.history import incidents
from manager.routes.listing import service_routes
from manager.routes.traffic_history import STEP, WINDOW, TrafficHistory
from manager.store.store import Store, Tx, View


async def run(store: Store, traffic: TrafficHistory, clock: Clock, ids: IdGenerator) -> None:
    """Run on the leader until cancelled. Raises the errors of the store."""

    def write(tx: Tx) -> None:
        for one in detect_incidents(tx, traffic, clock.now(), ids):
            incidents.record(tx, one)
        incidents.prune(tx, clock.now())

    while True:
        await asyncio.sleep(STEP.total_seconds())
        if detect_incidents(store.view(), traffic, clock.now(), ids):
            await store.update(write)


def detect_incidents(
    view: View, traffic: TrafficHistory, now: dt.datetime, ids: IdGenerator
) -> list[Incident]:
    """Return the incidents that begin or end now."""
    if not all(map(incidents.is_supported, view.all(Cluster))):
        return []
    failing = {
        service.id: Incident(
            id=ids.new(),
            kind=IncidentKind.SERVER_ERRORS,
            subject=service.id,
            name=service.spec.name,
            stack=stack_from_labels(service.spec.labels, service.spec.task_template),
            start=errors.at,
            detail=route.name,
        )
        for service in view.find(Service, routed=True)
        for route in service_routes(service)
        if route.check != routes.CHECK_OFF
        and (errors := traffic.persistent_errors(route.name, now - WINDOW, now))
    }
    ended = []
    for one in view.all(Incident):
        is_open = one.kind is IncidentKind.SERVER_ERRORS and one.end is None
        if is_open and failing.pop(one.subject, None) is None:
            bad = (step.at + STEP for step in traffic.samples.get(one.detail, ()) if step.errors)
            ended.append(replace(one, end=max(bad, default=now)))
    return [*failing.values(), *ended]
