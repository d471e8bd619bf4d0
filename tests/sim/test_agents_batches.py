"""Tests that a stream of changes reaches the nodes in batches."""

import asyncio
from pathlib import Path

from common.model.task import TaskState
from tests.support.agents_world import AgentsWorld


async def test_a_slow_node_catches_up_in_few_steps(tmp_path: Path) -> None:
    world = AgentsWorld(tmp_path, seed=3, nodes=2)
    busy, slow = world.machines
    async with world.running():
        await world.until_state(await world.create(slow), TaskState.RUNNING)
        slow.networks.step_s, before = 1.0, slow.networks.applied
        tasks = []
        for _ in range(40):
            tasks.append(await world.create(busy))
            await asyncio.sleep(0.02)
        await world.until(lambda: all(map(slow.networks.active, tasks)))
        assert slow.networks.applied - before < 15
        assert world.dispatcher.sender.mismatches == 0
