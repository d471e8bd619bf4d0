"""Checks whether silent nodes still accept connections, before the leader declares them lost."""

import asyncio
from collections.abc import Awaitable, Callable

from common.loop_lateness import LoopLateness
from common.model.node import Node
from manager.dispatcher.liveness.liveness import Liveness
from manager.store.store import Store

LOOKS = 4  # number of searches for silent nodes in each heartbeat period
ASKED_MAX = 500  # maximum number of silent nodes whose listeners are checked at the same time

TakesConnections = Callable[[str, float], Awaitable[bool]]


class SilentNodes:
    """Gives more time to silent nodes whose cluster listeners accept connections."""

    def __init__(
        self, store: Store, liveness: Liveness, takes_connections: TakesConnections
    ) -> None:
        """`takes_connections(address, timeout_s)` checks whether something listens at `address`."""
        self._store = store
        self._liveness = liveness
        self._takes_connections = takes_connections
        self._lateness = LoopLateness()
        self._asked: set[str] = set()  # nodes whose listeners are being checked

    def late_s(self, now: float) -> float:
        """Return for how many seconds this manager was too busy to listen, up to `now`."""
        return self._lateness.late_s(now)

    def listening_s(self) -> float:
        """Return the current time, minus the time in which this manager was too busy to listen."""
        now = asyncio.get_running_loop().time()
        return now - self.late_s(now)

    async def run(self) -> None:
        """Check the listeners of silent nodes, until cancelled."""
        loop = asyncio.get_running_loop()
        async with asyncio.TaskGroup() as group:
            while True:
                look_s = self._liveness.period_s / LOOKS
                self._lateness.timer(loop.time(), loop.time() + look_s)
                await asyncio.sleep(look_s)
                view = self._store.view()
                for node_id in self._liveness.to_ask(self.listening_s()):
                    node = view.get(Node, node_id)
                    if node is None or not node.listener or node_id in self._asked:
                        continue
                    if len(self._asked) < ASKED_MAX:
                        self._asked.add(node_id)
                        group.create_task(self._ask(node_id, node.listener), name="silent node")

    async def _ask(self, node_id: str, listener: str) -> None:
        # The time limit is long, because this manager may be so busy that it notices the connection
        # late. If the node was declared lost meanwhile, the result has no effect.
        if await self._takes_connections(listener, 2 * self._liveness.grace_s):
            self._liveness.busy(node_id, self.listening_s())
        self._asked.discard(node_id)
