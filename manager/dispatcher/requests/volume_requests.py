"""Sends requests about local volumes to nodes, through the sessions of their agents.

The requests are known only to the current leader. If the leader changes or the node disconnects,
the caller gets an error.
"""

import asyncio
from collections.abc import Callable

from msgspec.structs import replace

from common.errors import Conflict, Unavailable
from common.ids import Ids
from common.protocol.local_volumes import CANCEL, VolumeReply, VolumeRequest

IDLE_S = 30.0  # a request fails if the node sends nothing for this many seconds
OPEN_MAX = 256  # maximum number of unfinished requests; further requests are refused
COPIES_MAX = 64  # further copies of a node are checked in its next session

Send = Callable[[str, VolumeRequest], bool]
Progress = Callable[[VolumeReply], object]


class _Open:
    """A request whose last reply has not arrived yet. Only the newest reply is kept."""

    def __init__(self, node_id: str) -> None:
        self.node_id = node_id
        self.reply: VolumeReply | None = None
        self.news = asyncio.Event()


class VolumeRequests:
    """The unfinished requests about local volumes that this leader has sent."""

    def __init__(self, ids: Ids, send: Send) -> None:
        """`send` sends a message to the agent of a node.

        It returns False if the agent is not connected.
        """
        self._ids = ids
        self._send = send
        self._open: dict[str, _Open] = {}
        self._copies: dict[str, tuple[str, ...]] = {}  # by node id, until they are checked
        self._has_copies = asyncio.Event()

    async def ask(
        self,
        node_id: str,
        request: VolumeRequest,
        progress: Progress = lambda _: None,
        idle_s: float = IDLE_S,
    ) -> VolumeReply:
        """Send `request` with a new id, and return the node's last reply.

        `progress` is called with the replies before the last one. If they arrive too fast, some are
        skipped.

        Raises Conflict if the node reports an error. Raises Unavailable if too many requests are
        unfinished, or if the node is disconnected or sends no reply for `idle_s` seconds. After an
        error or a cancellation, a connected node is told to stop working on the request.
        """
        if len(self._open) >= OPEN_MAX:
            raise Unavailable(f"{OPEN_MAX} requests about volumes are open; try again in a moment")
        request = replace(request, request_id=self._ids.new())
        entry = self._open[request.request_id] = _Open(node_id)
        try:
            if not self._send(node_id, request):
                raise Unavailable(f"node {node_id} is not connected; try again in a moment")
            while True:
                reply = await self._next(entry, idle_s)
                if reply.error:
                    raise Conflict(reply.error)
                if reply.is_done:
                    return reply
                progress(reply)
        finally:
            del self._open[request.request_id]
            if entry.reply is None or not entry.reply.is_done:
                self._send(node_id, replace(request, action=CANCEL))

    async def _next(self, entry: _Open, idle_s: float) -> VolumeReply:
        try:
            async with asyncio.timeout(idle_s):
                await entry.news.wait()
        except TimeoutError as error:
            raise Unavailable(
                f"node {entry.node_id} has not answered for {idle_s:g} s; try again"
            ) from error
        entry.news.clear()
        if entry.reply is None:
            raise Unavailable(f"the connection to node {entry.node_id} is lost; try again")
        return entry.reply

    def take(self, node_id: str, reply: VolumeReply) -> None:
        """Store the reply of an agent. Replies to unknown requests are ignored."""
        entry = self._open.get(reply.request_id)
        if entry is not None and entry.node_id == node_id:
            entry.reply = reply
            entry.news.set()

    def take_copies(self, node_id: str, copies: tuple[str, ...]) -> None:
        """Keep the ids of the copies that a node reports for `next_copies`."""
        if copies:
            self._copies[node_id] = copies[:COPIES_MAX]
            self._has_copies.set()

    async def next_copies(self) -> tuple[str, tuple[str, ...]]:
        """Wait until a node has reported copies of moves. Return its id and theirs."""
        while not self._copies:
            self._has_copies.clear()
            await self._has_copies.wait()
        node_id = next(iter(self._copies))
        return node_id, self._copies.pop(node_id)

    def disconnected(self, node_id: str) -> None:
        """End all requests to a node whose session has ended."""
        for entry in self._open.values():
            if entry.node_id == node_id:
                entry.reply = None
                entry.news.set()
