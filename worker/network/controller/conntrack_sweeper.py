"""Runs the searches of `ConntrackSweepQueue` on a thread that blocks no other operation."""

import asyncio
import contextlib
import logging
from collections.abc import Callable

from common.asyncio_tasks import run_in_thread_shielded
from worker.network.conntrack_cleanup import ConntrackSweepQueue
from worker.network.netns import NetnsThread

# Seconds between two rounds, in which stale connections add up. Those of TCP lead to a task that
# has ended, so the pause delays only an error. Those of UDP have to move before their task stops.
_PAUSE_S = 0.5
_UDP_PAUSE_S = 0.05
# In a large cluster, tasks end all the time, and every node searches for each. So the pause grows.
_EACH_NODE_S = 0.2
_PAUSE_MAX_S = 20.0
_RETRY_S = 5.0

log = logging.getLogger(__name__)


class ConntrackSweeper:
    """Makes conntrack forget stale connections, until `close`. Use it on the event loop.

    `nodes` returns the number of the cluster's nodes.
    """

    def __init__(
        self,
        helper: NetnsThread,
        searcher: NetnsThread,
        flows: ConntrackSweepQueue,
        nodes: Callable[[], int],
    ) -> None:
        self._nodes = nodes
        self._helper = helper
        self._searcher = searcher
        self._flows = flows
        self._lock = asyncio.Lock()
        self._woken = asyncio.Event()
        self._task = asyncio.get_running_loop().create_task(self._work())
        self.wake()

    def wake(self) -> None:
        """Call this after each operation that may have left stale connections."""
        if self._flows.has_pending:
            self._woken.set()

    async def close(self) -> None:
        """Run the searches that are due, and end the thread."""
        async with self._lock:
            self._task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._task
        await self.sweep()
        await run_in_thread_shielded(self._searcher.close)

    async def sweep(self, *, urgent_only: bool = False) -> bool:
        """Run the searches that are due. Return whether all succeeded; the others stay due."""
        succeeded = True
        async with self._lock:
            for place in await self._helper.run(
                self._flows.pending_namespaces, urgent_only=urgent_only
            ):
                try:
                    if search := await self._helper.run(self._flows.begin_sweep, place):
                        await self._searcher.run(search.run)
                        await self._helper.run(self._flows.end_sweep)
                except OSError as error:
                    log.warning("trying again later to forget stale connections: %s", error)
                    succeeded = False
        return succeeded

    async def _work(self) -> None:
        now, all_at = asyncio.get_running_loop().time, 0.0
        while True:
            await self._woken.wait()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(all_at):
                    while not self._flows.is_urgent:
                        self._woken.clear()
                        await self._woken.wait()
            self._woken.clear()
            everything = now() >= all_at or not self._flows.is_urgent
            succeeded = await self.sweep(urgent_only=not everything)
            if everything:
                all_at = now() + min(max(_PAUSE_S, self._nodes() * _EACH_NODE_S), _PAUSE_MAX_S)
            await asyncio.sleep(_UDP_PAUSE_S if succeeded else _RETRY_S)
            self.wake()
