"""Tests an agent that knows no working manager any more, until it gets the address of one."""

import asyncio
from pathlib import Path

from common.errors import Unavailable
from common.model.task import TaskState
from common.wire.message_stream import Stream
from tests.support.simulation.agents_world import MANAGER, AgentsWorld, Machine

NEW = "elsewhere:2377"


class Seeker(Machine):
    """An agent that can reach the leader at one address only."""

    leader = MANAGER

    async def connect(self, address: str) -> Stream:
        if address != self.leader:
            raise Unavailable("nobody is there")
        return await super().connect(address)


async def test_an_agent_tries_a_new_manager_address_at_once(tmp_path: Path) -> None:
    world = AgentsWorld(tmp_path, seed=1, nodes=1, machine=Seeker)
    async with world.running():
        seeker = world.machines[0]
        assert isinstance(seeker, Seeker)
        task_id = await world.create(seeker)
        await world.until_state(task_id, TaskState.RUNNING, 5)
        # the agent has a manager, and stays connected to it
        assert seeker.agent.try_managers([NEW]) == MANAGER
        assert seeker.in_session

        seeker.leader = NEW
        seeker.cut()
        await asyncio.sleep(60)  # the agent now waits for many seconds between its attempts
        assert not seeker.in_session
        assert seeker.agent.try_managers([NEW]) == ""
        await world.until(lambda: seeker.in_session, 0.5)
        task = await world.until_state(task_id, TaskState.RUNNING, 5)
        assert task.id == task_id


async def test_an_agent_leaves_a_manager_that_was_replaced(tmp_path: Path) -> None:
    world = AgentsWorld(tmp_path, seed=2, nodes=1, machine=Seeker)
    async with world.running():
        seeker = world.machines[0]
        assert isinstance(seeker, Seeker)
        await world.until(lambda: seeker.agent.try_managers([]) == MANAGER, 5)
        seeker.leader = NEW
        assert seeker.agent.try_managers([NEW], leave=True) == MANAGER
        await world.until(lambda: seeker.agent.try_managers([]) == NEW, 15)
        await asyncio.sleep(60)
        assert len(seeker.wires) == 2, "it stays there"
