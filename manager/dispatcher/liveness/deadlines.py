"""Acts when time is up: lets delayed stops proceed, sets nodes to DOWN and tasks to ORPHANED."""

import asyncio
import logging
from functools import partial

from manager.dispatcher import node_status
from manager.dispatcher.connections import loop_time
from manager.dispatcher.shared import Shared

log = logging.getLogger("manager.dispatcher.dispatcher")  # one `part` in the log for all of it

DOWN_AT_ONCE = 200  # maximum number of nodes that one transaction sets to DOWN
NAMED_MAX = 20  # maximum number of lost nodes named in one log line


class Deadlines:
    """Waits for the dispatcher's next deadline. Others set `timers` when it may have changed."""

    def __init__(self, shared: Shared, *, orphan_s: float) -> None:
        self._shared = shared
        self._orphan_s = orphan_s
        # How many confirmations of nodes were missing when tasks were stopped
        self.unanswered = 0

    async def run(self) -> None:
        while True:
            await self._until_due()
            now = loop_time()
            for id in self._shared.barrier.due(now):
                if not self._shared.leaving.release(id):
                    self._shared.assignments.release(id)
            self._note_silent()
            if self._shared.assignments.dirty:
                self._shared.dirty.set()
            if lost := self._shared.liveness.lost(self._shared.silent.listening_s()):
                await self._nodes_down(lost)
            await self._orphan()

    def _note_silent(self) -> None:
        """Log the nodes that did not confirm an assignment in time.

        These nodes may still send requests to tasks that are being stopped.
        """
        silent, self._shared.barrier.late_nodes = self._shared.barrier.late_nodes, []
        if silent:
            self.unanswered += len(silent)
            names = " ".join(sorted(set(silent)))
            log.warning(
                "stopping tasks, although these nodes did not confirm that they send them "
                "no more requests: %s",
                names,
            )

    async def _until_due(self) -> None:
        """Wait until a timer is due or the timers change, but at most three heartbeat periods."""
        # If the time between heartbeats becomes shorter, the next message of each node brings the
        # node's deadline forward. So check the deadlines regularly.
        moments = [self._shared.barrier.wake_at, loop_time() + self._shared.liveness.grace_s]
        if (lost_at := self._shared.liveness.wake_at) is not None:
            # Wait one millisecond more, because rounding could end the wait just before the timer
            # is due.
            moments.append(lost_at + self._shared.silent.late_s(loop_time()) + 0.001)
        moments += [since + self._orphan_s for since in self._shared.down_since.values()]
        at = min(moment for moment in moments if moment is not None)
        self._shared.timers.clear()
        try:
            async with asyncio.timeout_at(at):
                await self._shared.timers.wait()
        except TimeoutError:
            return

    async def _nodes_down(self, lost: list[str]) -> None:
        now = loop_time()
        for node_id in lost:
            self._shared.down_since[node_id] = now
            self._shared.barrier.forget(node_id, now)
            if connection := self._shared.connections.by_node.get(node_id):
                connection.end()
        # A node that is in `_liveness` again has come back, and must stay READY.
        for first in range(0, len(lost), DOWN_AT_ONCE):
            some = lost[first : first + DOWN_AT_ONCE]
            gone = (id for id in some if id not in self._shared.liveness)
            await self._shared.store.update(
                partial(node_status.set_down, node_ids=gone, now=self._shared.clock.now())
            )
        self._shared.send_at_once()
        more = f" and {len(lost) - NAMED_MAX} more" if len(lost) > NAMED_MAX else ""
        log.warning("nodes are down: %s%s", " ".join(lost[:NAMED_MAX]), more)

    async def _orphan(self) -> None:
        now = loop_time()
        for node_id, since in list(self._shared.down_since.items()):
            if since + self._orphan_s <= now:
                del self._shared.down_since[node_id]
                give_up = partial(node_status.orphan, node_id=node_id, now=self._shared.clock.now())
                while await self._shared.store.update(give_up):
                    pass
