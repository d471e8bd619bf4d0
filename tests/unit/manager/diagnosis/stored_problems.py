"""Diagnoses a store with given objects."""

from manager.diagnosis.certificate_problems import certificate_problems
from manager.diagnosis.checks import run_checks
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.history.timeline import Timeline
from tests.support.fakes.memory_proposer import LoopClock, memory_store


async def problems(*objects, managers=()):
    store = memory_store()
    timeline = Timeline()
    with store.watch() as watcher:
        await store.update(lambda tx: [tx.put(item) for item in objects])
        for event in watcher.take_events():
            timeline.record_event(event)
    snapshot = ClusterSnapshot(store.view(), LoopClock().now(), managers, [*timeline])
    found = run_checks(snapshot, {certificate_problems: []})  # no route has a certificate here
    await store.close()
    return found
