"""Stores the sizes of services (`manager/scheduler/service_sizes.py`) while this manager leads."""

import asyncio
from functools import partial

from common.clock import Clock
from common.model.service import ServiceSize
from manager.scheduler.resource_reports import ResourceReports, are_reports_used
from manager.scheduler.service_sizes import SizeTracker
from manager.store.store import Store, Tx

PAUSE_S = 1.0  # between two looks at the reports
PAUSE_PER_TASK_S = 0.0005  # large clusters are looked at less often
IDLE_LOOKS = 20  # without a new report, sizes still get old, and services are removed


async def record_sizes(store: Store, clock: Clock, reports: ResourceReports) -> None:
    """Run until cancelled. Raises the errors of the store."""
    tracker = SizeTracker()
    version = -1
    idle = 0
    while True:
        await asyncio.sleep(PAUSE_S)
        idle += 1
        if reports.version == version and idle < IDLE_LOOKS:
            continue
        reports.forget_removed(store.view())
        version = reports.version
        idle = 0
        if not are_reports_used(store.view()):
            continue
        by_node = reports.by_node
        changes = tracker.changes(store.view(), by_node, clock.now())
        while changes:
            await store.update(partial(_store_some, changes))
        await asyncio.sleep(PAUSE_PER_TASK_S * sum(len(each.tasks) for each in by_node.values()))


def _store_some(changes: dict[str, ServiceSize | None], tx: Tx) -> None:
    """Take as many changes out of `changes` as the transaction has room for."""
    while changes and not tx.is_full:
        id, size = changes.popitem()
        if size is not None:
            tx.put(size)
        elif tx.get(ServiceSize, id) is not None:
            tx.delete(ServiceSize, id)
