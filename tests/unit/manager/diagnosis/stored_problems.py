"""Diagnoses a store with given objects."""

from manager.diagnosis.problems import all_problems
from manager.history.timeline import Timeline
from tests.support.memory_proposer import memory_store


async def problems(*objects, managers=()):
    store = memory_store()
    timeline = Timeline()
    with store.watch() as watcher:
        await store.update(lambda tx: [tx.put(item) for item in objects])
        for event in watcher.take():
            timeline.observe(event)
    found = all_problems(store.view(), managers, timeline)
    await store.close()
    return found
