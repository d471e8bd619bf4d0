"""Sends messages to one agent during its session.

Assignments are sent in order. If too many are waiting for a slow agent, they are dropped, and the
agent gets its complete assignments as soon as it is ready. So a slow agent neither delays other
agents nor fills the memory. Only the newest heartbeat reply, the newest session update and the
newest confirmation are kept. All other messages wait in a queue; if it is full, the session ends.
"""

import asyncio
from collections import deque
from collections.abc import Callable

from common.protocol.dispatcher import (
    EncodedAssign,
    HeartbeatAck,
    Hello,
    SessionUpdate,
    StatusStored,
    ToAgent,
    encode,
)
from common.protocol.timeouts import ANSWER_S
from common.wire.message_stream import Stream, StreamClosed

ASSIGNS_MAX = 64
QUEUE_MAX = 4096


class AgentConnection:
    """The connection to one agent during one session."""

    def __init__(
        self,
        *,
        node_id: str,
        session_id: str,
        stream: Stream,
        complete: Callable[[str], EncodedAssign],
        ask: Callable[["AgentConnection"], None],
        hello: Hello,
    ) -> None:
        """`complete` returns the complete assignments.

        Its argument is the digest of the agent's endpoint table.

        Before the connection calls `complete`, it calls `ask` and waits for `allow_full_sync`, so
        that not all agents get their assignments at the same time.
        """
        self._ask = ask
        self._asked = self._granted = self._over = False
        self._turn: asyncio.Future[None] | None = None
        self._digest = hello.digest
        self.node_id = node_id
        self.hello = hello  # with the node's latest warnings
        self.warned = asyncio.Event()  # set while these have to be stored
        self.stirred = asyncio.Event()  # set when a message arrives, and when the session ends
        self.session_id = session_id
        self._stream = stream
        self._complete = complete
        self._stale = True  # True: the next assignment has to be a complete one
        self._assigns: deque[EncodedAssign] = deque()
        self._queue: deque[ToAgent] = deque()
        self._stored = 0
        self._update: SessionUpdate | None = None
        self._has_heartbeat = False
        self._last: ToAgent | None = None
        self.ended = False  # True: messages are ignored, and only `_last` is still sent
        self._news = asyncio.Event()
        self._news.set()

    # Messages to send

    def queue_assignment(self, increment: EncodedAssign) -> None:
        if self._stale:
            return  # the complete assignments will include this change
        if len(self._assigns) >= ASSIGNS_MAX:
            self.resync()
            return
        self._assigns.append(increment)
        self._news.set()

    def resync(self) -> None:
        """Drop the waiting increments, and send the complete assignments instead."""
        self._assigns.clear()
        self._stale = True
        self._news.set()

    def allow_full_sync(self) -> "asyncio.Future[None]":
        """Allow this connection to send complete assignments.

        The returned future is done when they have been sent, or the session has ended.
        """
        self._granted = True
        self._turn = asyncio.get_running_loop().create_future()
        if self._over:
            self._end_turn()
        self._news.set()
        return self._turn

    def acknowledge_report(self, number: int) -> None:
        self._stored = number
        self._news.set()

    def queue_session_update(self, update: SessionUpdate) -> None:
        self._update = update
        self._news.set()

    def answer_heartbeat(self) -> None:
        self._has_heartbeat = True
        self._news.set()

    def queue_message(self, message: ToAgent) -> None:
        """Queue a message of any kind that has no method of its own here."""
        if len(self._queue) >= QUEUE_MAX:
            self.end()
            return
        self._queue.append(message)
        self._news.set()

    def end(self, last: ToAgent | None = None) -> None:
        """End the session. If the agent still accepts messages, `last` is sent first."""
        if not self.ended:
            self.ended, self._last = True, last
            self.stirred.set()
            self._news.set()

    # Sending

    async def run(self, first: ToAgent) -> None:
        """Send `first`, and then further messages until `end` is called. Raises StreamClosed."""
        try:
            await self._run(first)
        finally:
            self._over = True
            self._end_turn()

    async def _run(self, first: ToAgent) -> None:
        await self._send(first)
        while not self.ended:
            await self._news.wait()
            self._news.clear()
            while not self.ended and (message := self._next()) is not None:
                await self._send(message)
                if isinstance(message, EncodedAssign) and message.complete:
                    self._end_turn()
        if self._last is not None:
            await self._send(self._last)

    def _end_turn(self) -> None:
        if self._turn is not None and not self._turn.done():
            self._turn.set_result(None)

    async def _send(self, message: ToAgent | EncodedAssign) -> None:
        try:
            async with asyncio.timeout(ANSWER_S):
                await self._stream.send(encode(message))
        except TimeoutError as error:
            raise StreamClosed(
                f"node {self.node_id} accepted no data for {ANSWER_S:g} s"
            ) from error

    def _completed(self) -> EncodedAssign | None:
        """Return the complete assignments, if `allow_full_sync` has allowed it.

        Otherwise, return None, and call `ask` if this connection has not asked yet.
        """
        if not self._granted:
            if not self._asked:
                self._asked = True
                self._ask(self)
            return None
        # If the agent requests complete assignments again, it needs the whole endpoint table. So
        # forget the digest.
        digest, self._digest = self._digest, ""
        assign = self._complete(digest)
        self._asked = self._granted = self._stale = False
        return assign

    def _next(self) -> ToAgent | EncodedAssign | None:
        if self._has_heartbeat:
            self._has_heartbeat = False
            return HeartbeatAck()
        if self._update is not None:
            update, self._update = self._update, None
            return update
        if self._stale:
            return self._completed()
        if self._assigns:
            return self._assigns.popleft()
        if self._stored:
            number, self._stored = self._stored, 0
            return StatusStored(number=number)
        return self._queue.popleft() if self._queue else None
