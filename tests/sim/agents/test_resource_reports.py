"""Tests how the free memory and disk space of nodes get from the agents to the leader."""

import asyncio
from pathlib import Path

from msgspec.structs import replace

from common.protocol.node_resources import ResourceReport
from tests.support.simulation.agents_world import AgentsWorld
from worker.pressure.resource_reporter import ResourceReporter

MIB = 1 << 20
REPORT = ResourceReport(
    memory_total=1000 * MIB, memory_available=600 * MIB, disk_total=0, disk_available=0
)


async def test_the_leader_has_the_report_of_a_ready_node_and_gets_its_changes(
    tmp_path: Path,
) -> None:
    world = AgentsWorld(tmp_path, seed=1, nodes=2)
    new, old = world.machines
    reports = [REPORT]
    new.resources = ResourceReporter(lambda: reports[-1])
    async with world.running():
        table = world.dispatcher.resources
        await world.until(lambda: table.has_heard(new.id) and table.has_heard(old.id))
        assert table.by_node == {new.id: REPORT}

        table.take_changed(table)
        reports.append(replace(REPORT, memory_available=599 * MIB))
        await asyncio.sleep(60)
        assert not table.take_changed(table)

        reports.append(replace(REPORT, memory_available=100 * MIB))
        await world.until(lambda: table.get(new.id) == reports[-1])

        reports.append(replace(REPORT, memory_available=-1))
        await world.until(lambda: table.get(new.id) is None)
        assert new.in_session

        reports.append(REPORT)
        await world.until(lambda: table.get(new.id) == REPORT)
        await new.stop()
        await world.until(lambda: not table.by_node)
        assert table.last_before_loss(new.id) == REPORT
