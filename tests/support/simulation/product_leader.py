"""Gives the product's own API and loops to tests whose nodes are scripted.

Other tests of a whole cluster use `simulated_cluster`, which has real nodes too.
"""

import random
from types import SimpleNamespace
from typing import cast

from common.config import DaemonConfig
from common.ids import IdGenerator
from manager.components import ManagerComponents
from manager.dispatcher.dispatcher import Dispatcher
from manager.raft.node import RaftNode
from manager.raft.status import RaftStatus
from manager.store.store import Store
from tests.support.fakes.memory_proposer import LoopClock


class _WithoutSessions(ManagerComponents):
    def _create_dispatcher(self) -> Dispatcher:
        """Scripted nodes send no heartbeats, which must not make them count as silent."""
        dispatcher = super()._create_dispatcher()
        dispatcher.silent_nodes = dict  # type: ignore[method-assign]
        return dispatcher


def manager_components(store: Store, rng: random.Random) -> ManagerComponents:
    """Return the components of a manager that leads `store` without Raft.

    For each term, run all of `create_leader_components().loops`.
    """
    status = RaftStatus(role="leader", term=1, leader_id="", members=(), commit=0, applied=0)
    raft = SimpleNamespace(status=status, is_first_leader=False)
    return _WithoutSessions(
        store=store,
        raft=cast(RaftNode, raft),
        clock=LoopClock(),
        ids=IdGenerator(rng),
        rng=rng,
        config=DaemonConfig(plugin_dirs=()),
    )
