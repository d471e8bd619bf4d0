"""Tests the manager's end of a session with an agent that may read slowly or not at all."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from common.model.node import NodeDescription
from common.protocol.dispatcher import EncodedAssign, HeartbeatAck, Hello, decode_to_agent
from manager.dispatcher.agent_connection import AgentConnection


class Peer:
    """An agent's end of the connection, which reads only while `open` is set."""

    def __init__(self) -> None:
        self.open = asyncio.Event()
        self.got: list[str] = []

    async def send(self, data: bytes) -> None:
        await self.open.wait()
        self.got.append(type(decode_to_agent(data)).__name__)

    async def receive(self) -> bytes:
        raise NotImplementedError

    async def close(self) -> None:
        pass


class World:
    """Runs the connection to one agent. `asked` has the connections that wait for a turn."""

    def __init__(self) -> None:
        self.peer = Peer()
        self.asked: list[AgentConnection] = []
        self.digests: list[str] = []
        self.connection = AgentConnection(
            node_id="node-1",
            session_id="session",
            stream=self.peer,
            complete=self._complete,
            ask=self.asked.append,
            hello=Hello(description=NodeDescription(), address="", digest="its own"),
        )
        self.running = asyncio.get_running_loop().create_task(self.connection.run(HeartbeatAck()))

    def _complete(self, digest: str) -> EncodedAssign:
        self.digests.append(digest)
        return EncodedAssign(sequence=1, complete=True)


@pytest.fixture
async def world() -> AsyncIterator[World]:
    world = World()
    yield world
    world.running.cancel()
    await asyncio.wait([world.running])


async def test_an_agents_turn_lasts_until_its_complete_assignments_are_sent(world: World) -> None:
    """Only a few agents at a time get their complete assignments.

    Agents that wait for their turn still get heartbeats of the manager.
    """
    world.peer.open.set()
    await asyncio.sleep(1)
    assert world.asked == [world.connection]
    world.connection.answer_heartbeat()
    await asyncio.sleep(1)
    assert world.peer.got == ["HeartbeatAck", "HeartbeatAck"]
    world.peer.open.clear()
    turn = world.connection.allow_full_sync()
    await asyncio.sleep(1)
    assert world.digests == ["its own"]
    assert not turn.done()
    world.peer.open.set()
    await asyncio.sleep(1)
    assert turn.done()
    assert world.peer.got[2:] == ["Assign"]
    world.connection.resync()
    await asyncio.sleep(1)
    await world.connection.allow_full_sync()
    assert world.digests == ["its own", ""]  # after `resync`, the agent gets all data again


@pytest.mark.parametrize("granted_before", [True, False])
async def test_the_turn_of_an_ended_session_ends_at_once(
    world: World, granted_before: bool
) -> None:
    """Otherwise, other agents would have to wait for their assignments."""
    world.peer.open.set()
    await asyncio.sleep(1)
    world.peer.open.clear()
    turn = world.connection.allow_full_sync() if granted_before else None
    await asyncio.sleep(1)
    world.running.cancel()
    await asyncio.wait([world.running])
    turn = turn or world.connection.allow_full_sync()
    assert turn.done()
