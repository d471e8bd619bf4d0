"""Tests the handlers that the platform adds to the dispatcher and the agent."""

import asyncio
from pathlib import Path

from common.protocol.port_checks import PortCheck, PortReport
from tests.support.simulation.agents_world import AgentsWorld

CHECK = PortCheck(targets=())


async def slow_check(check: PortCheck) -> PortReport:
    await asyncio.sleep(60)
    return PortReport(faults=())


async def test_a_handler_gets_no_further_message_until_it_has_answered(tmp_path: Path) -> None:
    world = AgentsWorld(tmp_path, seed=1, nodes=1)
    [machine] = world.machines
    senders: list[str] = []
    async with world.running():
        await world.until(lambda: machine.agent.leader_address)
        machine.agent.add_handler(PortCheck, slow_check)
        world.dispatcher.add_handler(PortReport, lambda node_id, _: senders.append(node_id))

        assert world.dispatcher.queue_message(machine.id, CHECK)
        assert world.dispatcher.queue_message(machine.id, CHECK)
        await asyncio.sleep(200)
        assert senders == [machine.id]

        assert world.dispatcher.queue_message(machine.id, CHECK)
        await asyncio.sleep(200)
        assert senders == [machine.id, machine.id]
