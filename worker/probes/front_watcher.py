"""Tells the leader which tasks get its probes from a front on this node.

It answers `manager/verdicts/front_connections.py`.
"""

import asyncio
from collections.abc import Callable
from typing import NamedTuple

from common.asyncio_tasks import run_in_thread_shielded
from common.model import routes
from common.protocol.front_connections import RECEIVERS_MAX, FrontReport, FrontRequest
from worker.engine.model.container import Container
from worker.network.marked_packets import MarkedPackets
from worker.probes import kept_connections

# Longer than a probe. A watch keeps its task's namespace, and its leader may be gone.
_FORGOTTEN_S = 30.0


class _Watch(NamedTuple):
    packets: MarkedPackets
    expiry: asyncio.TimerHandle


class FrontWatcher:
    """`find_container` returns a task's container, unless its runtime hides its sockets."""

    def __init__(self, find_container: Callable[[str], Container | None]) -> None:
        self._find_container = find_container
        self._watches: dict[str, _Watch] = {}  # by task id
        self._lock = asyncio.Lock()

    async def answer(self, request: FrontRequest) -> FrontReport:
        container = self._find_container(request.task_id)
        if container is None or container.state != "running":
            return FrontReport(request_id=request.request_id, receivers=None)
        has_closed = bool(request.pages) and await kept_connections.close_kept(
            container.pid, request.pages, request.upstreams
        )
        try:
            async with self._lock:
                receivers = await self._take_receivers(request, container.pid)
        except OSError:
            receivers = None
        return FrontReport(
            request_id=request.request_id, receivers=receivers, has_closed=has_closed
        )

    async def _take_receivers(self, request: FrontRequest, pid: int) -> tuple[str, ...]:
        if watch := self._watches.pop(request.task_id, None):
            watch.expiry.cancel()
            packets = watch.packets
        elif request.watches:
            packets = await run_in_thread_shielded(MarkedPackets, pid, routes.TRACE.encode())
        else:
            return ()
        receivers = tuple(sorted(packets.take_receivers())[:RECEIVERS_MAX])
        delay_s = _FORGOTTEN_S if request.watches else 0
        expiry = asyncio.get_running_loop().call_later(delay_s, self._end, request.task_id)
        self._watches[request.task_id] = _Watch(packets, expiry)
        return receivers

    def _end(self, task_id: str) -> None:
        # The kernel takes milliseconds to close such a socket, and nothing depends on that.
        packets = self._watches.pop(task_id).packets
        asyncio.get_running_loop().run_in_executor(None, packets.close)
