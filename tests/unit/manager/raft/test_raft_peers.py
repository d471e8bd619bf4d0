"""Tests connections to other managers. Their queues are limited, and they reconnect quickly."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from manager.raft import peers as network
from manager.raft.message import Member
from manager.raft.peers import Peers
from tests.support.raft.world import member


class FakeConnection:
    """A connection in memory, which can be refused."""

    def __init__(self) -> None:
        self.received: list[bytes] = []
        self.waiting: list[bytes] = []
        self.dialled: list[str] = []
        self.reachable = True
        self.blocked = False
        self.closed = 0
        self.broken = asyncio.Event()

    async def dial(self, to: Member) -> "FakeConnection":
        self.dialled.append(to.address)
        if not self.reachable:
            raise ConnectionRefusedError
        self.broken.clear()
        return self

    @property
    def buffered_bytes(self) -> int:
        return sum(map(len, self.waiting))

    def send(self, message: bytes) -> None:
        if self.broken.is_set():
            return
        (self.waiting if self.blocked else self.received).append(message)

    async def wait_disconnected(self) -> None:
        await self.broken.wait()

    def cut(self) -> None:
        self.reachable = False
        self.broken.set()

    def unblock(self) -> None:
        self.blocked = False
        self.received += self.waiting
        self.waiting.clear()

    def close(self) -> None:
        self.closed += 1


@contextlib.asynccontextmanager
async def sending(connection: FakeConnection) -> AsyncIterator[Peers]:
    peers = Peers(connection.dial)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(peers.run())
        yield peers
        task.cancel()


async def test_messages_arrive_in_order_over_one_connection() -> None:
    connection = FakeConnection()
    async with sending(connection) as peers:
        for number in range(100):
            peers.send(member("b"), b"%d" % number)
        await asyncio.sleep(0.1)
    assert connection.received == [b"%d" % number for number in range(100)]
    assert len(connection.dialled) == 1
    assert connection.closed == 1


async def test_a_peer_that_comes_back_is_reached_within_a_second() -> None:
    connection = FakeConnection()
    connection.reachable = False
    async with sending(connection) as peers:
        for _ in range(100):
            peers.send(member("b"), b"old")
            await asyncio.sleep(0.1)
        assert len(connection.dialled) < 30
        connection.reachable = True
        await asyncio.sleep(network.BACKOFF_MAX_S)
        peers.send(member("b"), b"new")
        await asyncio.sleep(0.1)
    assert connection.received[-1] == b"new"


async def test_messages_to_other_members_are_sent_although_one_address_is_invalid() -> None:
    connection = FakeConnection()

    async def dial(to: Member) -> FakeConnection:
        if to.id == "b":
            raise UnicodeError("label empty or too long")  # as for the name b..example
        return connection

    peers = Peers(dial)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(peers.run())
        peers.send(Member("b", "node-b", "b..example"), b"lost")
        await asyncio.sleep(0.1)
        peers.send(member("c"), b"sent")
        await asyncio.sleep(0.1)
        task.cancel()
    assert connection.received == [b"sent"]


async def test_a_broken_connection_is_opened_again() -> None:
    connection = FakeConnection()
    async with sending(connection) as peers:
        peers.send(member("b"), b"1")
        await asyncio.sleep(0.1)
        connection.cut()
        peers.send(member("b"), b"2")
        await asyncio.sleep(0.1)
        connection.reachable = True
        await asyncio.sleep(2)
        peers.send(member("b"), b"3")
        await asyncio.sleep(0.1)
    assert connection.received == [b"1", b"3"]


async def test_messages_for_a_peer_that_does_not_read_are_limited() -> None:
    connection = FakeConnection()
    connection.blocked = True
    async with sending(connection) as peers:
        large = bytes(network.QUEUE_BYTES // 50)
        for _ in range(2 * network.QUEUE_MESSAGES):
            peers.send(member("b"), large)
        assert len(peers._peers["b", "b.example:2377"]._queue) <= 50
        await asyncio.sleep(0.01)
        for _ in range(100):
            peers.send(member("b"), large)
        assert len(connection.waiting) <= 50
        connection.unblock()
        peers.send(member("b"), b"after")
    assert connection.received[-1] == b"after"


async def test_messages_on_an_open_connection_are_sent_at_once() -> None:
    connection = FakeConnection()
    async with sending(connection) as peers:
        peers.send(member("b"), b"1")
        await asyncio.sleep(0.1)
        peers.send(member("b"), b"2")
        assert connection.received == [b"1", b"2"]


async def test_a_connection_in_use_is_kept() -> None:
    connection = FakeConnection()
    async with sending(connection) as peers:
        for _ in range(5):
            peers.send(member("b"), b"1")
            await asyncio.sleep(network.IDLE_S * 0.7)
    assert len(connection.dialled) == 1


async def test_a_new_address_is_used_at_once_and_idle_connections_are_closed() -> None:
    connection = FakeConnection()
    async with sending(connection) as peers:
        peers.send(member("b"), b"1")
        peers.send(Member("b", "node-b", "new:1"), b"2")
        await asyncio.sleep(0.1)
        assert sorted(connection.dialled) == ["b.example:2377", "new:1"]
        await asyncio.sleep(network.IDLE_S * 2)
        assert not peers._peers
        peers.send(member("b"), b"3")
        await asyncio.sleep(0.1)
    assert connection.received == [b"1", b"2", b"3"]
