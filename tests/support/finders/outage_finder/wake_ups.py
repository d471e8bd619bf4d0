"""Finds missed wake-ups: in a quiet cluster, loops that read all state anew write nothing."""

import asyncio

from manager.control.chunked_iteration import exhaust_iterator
from manager.store.change import PROVISIONAL
from manager.store.view import Tx
from tests.support.cluster.cluster import SimulatedCluster
from tests.support.fakes.memory_proposer import LoopClock

_LOOK_S = 5.0
_REACTION_S = 2.5  # the running loops may wait so long, such as for nodes after an election


async def watch_for_missed_wake_ups(cluster: SimulatedCluster, missed: set[str]) -> None:
    """Add what fresh loops would write and the running ones do not, until cancelled."""
    while True:
        await asyncio.sleep(_LOOK_S)
        leader = cluster.find_leader()
        if leader is None or not (writes := _writes_of_fresh_loops(cluster)):
            continue
        version = cluster.view().version
        await asyncio.sleep(_REACTION_S)
        if cluster.find_leader() is leader and cluster.view().version == version:
            missed.update(writes)


def _writes_of_fresh_loops(cluster: SimulatedCluster) -> list[str]:
    manager = cluster.manager
    view = manager.store.view()
    now = LoopClock().now()
    writes = []
    for loop in manager._parts._create_loops(manager.dispatcher, manager.leader_components.routes):
        exhaust_iterator(loop.load_state(view))
        tx = Tx(view.fork(), view.version, now, PROVISIONAL + 1)  # it is never committed
        loop.reconcile(tx, now)
        name = type(getattr(loop, "_loop", loop)).__name__
        writes += [
            f"{name} would {event.action} a {type(event.object).__name__}" for event in tx.events
        ]
    return writes
