"""Asks other nodes whether they reach a silent node, and stores that in its status.

So a lost path to the leader is told from a dead machine, as with the indirect probes of SWIM.
"""

import asyncio
import contextlib
import itertools
import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial

from msgspec.structs import replace

from common.clock import Clock
from common.errors import ShoalError
from common.model.node import Node, NodeState
from common.protocol.overlay_probes import PathReport
from manager.store.store import Store, Tx

ROUND_S = 2.0
SELDOM = 5  # a node that was given up and that nobody reaches is tried in one of this many rounds
PROBING_NODES = 3  # number of nodes that are chosen at random to send the probes of a round
SILENT_MAX = 16  # maximum number of nodes that a round tries

Probe = Callable[[Mapping[str, Sequence[int]]], Awaitable[dict[str, PathReport]]]


async def run(store: Store, clock: Clock, rng: random.Random, probe: Probe) -> None:
    """Keep `NodeStatus.reached_by` up to date until cancelled.

    `probe`: `ConnectivityChecks.probe_now`.
    """
    for turn in itertools.count():
        await asyncio.sleep(ROUND_S)
        nodes = list(store.view().all(Node))
        silent = [
            node
            for node in nodes
            if (until := node.status.awaited_until) and node.index
            if node.status.reached_by or clock.now() < until or not turn % SELDOM
        ]
        if not silent:
            continue
        silent = rng.sample(silent, min(len(silent), SILENT_MAX))
        ready = [node.id for node in nodes if node.status.state is NodeState.READY and node.checks]
        asked = [node.status.reached_by for node in silent if node.status.reached_by]
        asked += rng.sample(ready, min(len(ready), PROBING_NODES))
        reports = await probe(dict.fromkeys(asked, tuple(node.index for node in silent)))
        for node in silent if reports else ():
            heard = (id for id in asked if id in reports and reports[id].lost.get(node.index) != 0)
            if (by := next(heard, "")) != node.status.reached_by:
                with contextlib.suppress(ShoalError):  # the next round tries again
                    await store.update(partial(_store, node_id=node.id, reached_by=by))


def _store(tx: Tx, node_id: str, reached_by: str) -> None:
    node = tx.get(Node, node_id)
    if node is not None and node.status.awaited_until:
        tx.put(replace(node, status=replace(node.status, reached_by=reached_by)))
