"""Sends requests about local volumes to nodes, through the sessions of their agents.

The requests are known only to the current leader. If the leader changes or the node disconnects,
the caller gets an error.
"""

import asyncio
import weakref
from collections.abc import Callable

from msgspec.structs import replace

from common.errors import Conflict, Unavailable
from common.ids import IdGenerator
from common.protocol.local_volumes import BACKUPS, CANCEL, SWAP, VolumeReply, VolumeRequest
from common.protocol.timeouts import WORK_S
from common.waiting import wait_for_event
from manager.dispatcher.requests.pending import OPEN_MAX, PendingRequests, Reply

COPIES_MAX = 64  # further copies of a node are checked in its next session
# One command sends a restore and a swap for each of its volumes, but a node refuses more than 16
# open requests. So only this many of each are open at a node, and the others wait for their turn.
TURNS_MAX = 6

Progress = Callable[[VolumeReply], object]


class VolumeRequests:
    """The unfinished requests about local volumes that this leader has sent."""

    def __init__(self, ids: IdGenerator, requests: PendingRequests) -> None:
        self._ids = ids
        self._requests = requests
        self._copies: dict[str, tuple[str, ...]] = {}  # by node id, until they are checked
        self._has_copies = asyncio.Event()
        # By node id and action. An entry lasts as long as a request holds or awaits it.
        self._turns = weakref.WeakValueDictionary[tuple[str, str], asyncio.Semaphore]()

    async def request(
        self, node_id: str, request: VolumeRequest, progress: Progress = lambda _: None
    ) -> VolumeReply:
        """Send `request` with a new id, and return the node's last reply.

        `progress` is called with the replies before the last one. If they arrive too fast, some are
        skipped.

        Raises Conflict if the node reports an error. Raises Unavailable if too many requests are
        unfinished, or if the node is disconnected or sends no reply for `WORK_S` seconds. After an
        error or a cancellation, a connected node is told to stop working on the request.
        """
        if request.action not in (BACKUPS, SWAP):
            return await self._send(node_id, request, progress)
        action = request.backup.action if request.backup else request.action
        turns = self._turns.setdefault((node_id, action), asyncio.Semaphore(TURNS_MAX))
        async with turns:
            return await self._send(node_id, request, progress)

    async def _send(self, node_id: str, request: VolumeRequest, progress: Progress) -> VolumeReply:
        if self._requests.is_full(VolumeRequest):
            raise Unavailable(f"{OPEN_MAX} requests about volumes are open; try again in a moment")
        request = replace(request, request_id=self._ids.new())
        newest: VolumeReply | None = None
        news = asyncio.Event()

        def take(reply: Reply | None) -> None:
            nonlocal newest
            if reply is None or isinstance(reply, VolumeReply):
                newest = reply
                news.set()
                if reply is not None and reply.is_done:
                    self._requests.finish_request(reply.request_id)

        if not self._requests.start_request(node_id, request, take):
            raise Unavailable(f"node {node_id} is not connected; try again in a moment")
        try:
            while await wait_for_event(news, WORK_S):
                news.clear()
                if newest is None:
                    raise Unavailable(f"the connection to node {node_id} is lost; try again")
                if newest.error:
                    raise Conflict(newest.error)
                if newest.is_done:
                    return newest
                progress(newest)
            raise Unavailable(f"node {node_id} has not answered for {WORK_S:g} s; try again")
        finally:
            self._requests.cancel(replace(request, action=CANCEL))

    def on_copies_reported(self, node_id: str, copies: tuple[str, ...]) -> None:
        """Keep the ids of the copies that a node reports for `wait_reported_copies`."""
        if copies:
            self._copies[node_id] = copies[:COPIES_MAX]
            self._has_copies.set()

    async def wait_reported_copies(self) -> tuple[str, tuple[str, ...]]:
        """Wait until a node has reported copies of moves. Return its id and theirs."""
        while not self._copies:
            self._has_copies.clear()
            await self._has_copies.wait()
        node_id = next(iter(self._copies))
        return node_id, self._copies.pop(node_id)
