"""Tests how the dispatcher stores that nodes have unmounted a volume."""

import asyncio
import contextlib

from common.model.volume import ClusterVolume, PublishState, PublishStatus
from manager.dispatcher.assignments.volume_assignments import VolumeAssignments
from tests.support import build
from tests.support.fakes.fake_agents import until
from tests.support.fakes.memory_proposer import memory_store

NODES = 500
ASKED, DONE = PublishState.PENDING_NODE_UNPUBLISH, PublishState.PENDING_UNPUBLISH


async def test_unmounts_of_a_volume_on_many_nodes_are_stored_together() -> None:
    """Each write contains all nodes of a volume.

    With one write for each node, the total would grow with the square of their number.
    """
    store = memory_store()
    assignments = VolumeAssignments(store)
    entries = (PublishStatus(node_id=f"n{number}", state=ASKED) for number in range(NODES))
    volume = build.volume("data", "multi", "all", publish_status=tuple(entries))
    await store.update(lambda tx: tx.put(volume))
    (before,) = store.view().find(ClusterVolume)
    assignments.observe(before, removed=False)
    running = asyncio.get_running_loop().create_task(assignments.run())

    def states() -> list[PublishState]:
        (found,) = store.view().find(ClusterVolume)
        return [each.state for each in found.publish_status]

    assignments.on_unmounted("n0", ["volume-data", "unknown"])
    await until(store, lambda _: states() == [DONE, *[ASKED] * (NODES - 1)])
    for number in range(1, NODES):
        assignments.on_unmounted(f"n{number}", ["volume-data"])
        await asyncio.sleep(0.01)
    await until(store, lambda _: states() == [DONE] * NODES)
    (after,) = store.view().find(ClusterVolume)
    assert after.version.index - before.version.index <= 15
    running.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await running
