"""Finds missed wake-ups: in a quiet cluster, loops that read all state anew write nothing."""

import asyncio

import msgspec

from common.model.task import Task, TaskState
from manager.control.chunked_iteration import exhaust_iterator
from manager.store.change import PROVISIONAL, Event
from manager.store.view import Tx
from tests.support.cluster.cluster import SimulatedCluster
from tests.support.fakes.memory_proposer import LoopClock

_BOOKKEEPING = ("version", "updated_at")
_LOOK_S = 5.0
_REACTION_S = 2.5  # the running loops may wait so long, such as for nodes after an election


async def watch_for_missed_wake_ups(cluster: SimulatedCluster, missed: dict[str, float]) -> None:
    """Add what fresh loops would write and the running ones do not, and when, until cancelled."""
    while True:
        await asyncio.sleep(_LOOK_S)
        leader = cluster.find_leader()
        if leader is None or not (writes := _writes_of_fresh_loops(cluster)):
            continue
        version = cluster.view().version
        await asyncio.sleep(_REACTION_S)
        if cluster.find_leader() is leader and cluster.view().version == version:
            missed |= dict.fromkeys(set(writes) - missed.keys(), asyncio.get_running_loop().time())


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
            f"{name} would {event.action} a {type(event.object).__name__}{_describe_change(event)}"
            for event in tx.events
            if not _trims_history(event)
        ]
    return writes


def _trims_history(event: Event) -> bool:
    """A slot's oldest task goes when the newest one runs or ends, and not when that is created."""
    task = event.object
    is_history = isinstance(task, Task) and task.desired_state is not TaskState.REMOVE
    return is_history and event.action == "remove"


def _describe_change(event: Event) -> str:
    if event.old is None:
        return ""
    old, new = msgspec.structs.asdict(event.old), msgspec.structs.asdict(event.object)
    names = [name for name in new if old[name] != new[name] and name not in _BOOKKEEPING]
    return f" ({', '.join(names)})"
