"""Sends messages to other managers, over connections that stay open while they are used.

This module does not open connections itself: `Peers` gets a function for this, which can use
sockets, for example. If a connection is open, messages are sent at once. This module does not
receive messages: the cluster's listener passes them to `RaftNode.receive`.
"""

import asyncio
import collections
import contextlib
from collections.abc import Awaitable, Callable
from typing import Protocol

from common.backoff import Backoff
from manager.raft.message import Member

# Maximum total size of the messages that wait for one peer, in bytes. Further messages are dropped,
# and Raft sends them again.
QUEUE_BYTES = 32 << 20
QUEUE_MESSAGES = 4096
CONNECT_S = 3.0  # time limit for one attempt to connect, in seconds
BACKOFF_MIN_S = 0.05
BACKOFF_MAX_S = 1.0
# Seconds after which an unused connection is closed. It may take up to twice as long.
IDLE_S = 60.0


class RaftTransport(Protocol):
    """The interface to send messages. Messages may be lost, delayed, repeated or reordered."""

    def send(self, member: Member, message: bytes) -> None:
        """Send the message without waiting, or drop it. This method never blocks."""
        ...


class PeerConnection(Protocol):
    """A connection that sends messages to one peer."""

    @property
    def buffered_bytes(self) -> int:
        """Return how many bytes this connection has not passed to the kernel yet."""
        ...

    def send(self, message: bytes) -> None:
        """Send the message without waiting. If the connection is broken, nothing happens."""
        ...

    async def wait_disconnected(self) -> None:
        """Wait until the connection is broken."""
        ...

    def close(self) -> None: ...


Dial = Callable[[Member], Awaitable[PeerConnection]]
"""Opens a connection to a member. Raises OSError, also if another member answers."""


class Peers:
    """Implements `RaftTransport`, with one connection and one limited queue for each peer."""

    def __init__(self, dial: Dial) -> None:
        self._dial = dial
        self._peers: dict[tuple[str, str], _Peer] = {}
        self._new: asyncio.Queue[_Peer] = asyncio.Queue(64)

    async def run(self) -> None:
        """Send messages until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                peer = await self._new.get()
                group.create_task(self._serve(peer), name=f"raft to {peer.member.address}")

    def send(self, member: Member, message: bytes) -> None:
        key = (member.id, member.address)
        peer = self._peers.get(key)
        if peer is None:
            if self._new.full():
                return
            peer = self._peers[key] = _Peer(member)
            self._new.put_nowait(peer)
        peer.put(message)

    async def _serve(self, peer: "_Peer") -> None:
        try:
            await peer.run(self._dial)
        finally:
            self._peers = {key: kept for key, kept in self._peers.items() if kept is not peer}


class _Peer:
    """The messages for one member at one address, and the connection to it."""

    def __init__(self, member: Member) -> None:
        self.member = member
        self._queue: collections.deque[bytes] = collections.deque()
        self._bytes = 0
        self._filled = asyncio.Event()
        self._connection: PeerConnection | None = None
        self._used = False  # True: a message was sent since the last check

    def put(self, message: bytes) -> None:
        self._used = True
        if self._connection is not None:
            if self._connection.buffered_bytes + len(message) <= QUEUE_BYTES:
                self._connection.send(message)
        elif len(self._queue) < QUEUE_MESSAGES and self._bytes + len(message) <= QUEUE_BYTES:
            self._queue.append(message)
            self._bytes += len(message)
            self._filled.set()

    async def run(self, dial: Dial) -> None:
        """Connect and send, until there was nothing to send for IDLE_S."""
        backoff = Backoff(BACKOFF_MIN_S, BACKOFF_MAX_S)
        while await self._wait():
            try:
                async with asyncio.timeout(CONNECT_S):
                    connection = await dial(self.member)
            except (OSError, ValueError, OverflowError):  # the last two: the address is invalid
                # No connection was possible. Drop the waiting messages: they are outdated, and
                # would only slow the peer down later.
                self._clear()
                await asyncio.sleep(backoff.next_delay_s())
                continue
            backoff.reset()
            try:
                await self._send_all(connection)
            finally:
                self._connection = None
                connection.close()
            await asyncio.sleep(BACKOFF_MIN_S)

    async def _send_all(self, connection: PeerConnection) -> None:
        """Send all waiting messages.

        After that, `put` sends new messages, until the connection breaks or is not used any more.
        """
        for message in self._queue:
            connection.send(message)
        self._clear()
        self._connection = connection
        self._used = True
        while self._used:
            self._used = False
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(IDLE_S):
                    await connection.wait_disconnected()
                    return

    async def _wait(self) -> bool:
        """Wait for a message to send. Return False if there is none for IDLE_S."""
        while not self._queue:
            self._filled.clear()
            try:
                async with asyncio.timeout(IDLE_S):
                    await self._filled.wait()
            except TimeoutError:
                if not self._queue:
                    return False
        return True

    def _clear(self) -> None:
        self._queue.clear()
        self._bytes = 0
