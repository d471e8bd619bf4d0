"""Tests that each shortage of a node becomes an incident once, whoever leads meanwhile."""

import asyncio
from collections import Counter
from pathlib import Path

import pytest
from msgspec.structs import replace

from common.ids import IdGenerator
from common.model.alert import Consumer, Incident, Shortage, ShortageKind
from common.protocol.shortages import ENTRIES_MAX, CountedShortage, Growth, ShortageReport
from common.protocol.validate_agent_reports import is_valid_shortage_report
from manager.history.shortages import ShortageRecorder
from tests.support.fakes.memory_proposer import START, LoopClock
from tests.support.simulation.agents_world import AgentsWorld, Machine
from worker.pressure.shortage_log import ShortageLog


class World(AgentsWorld):
    def __init__(self, directory: Path, seed: int, nodes: int) -> None:
        super().__init__(directory, seed, nodes)
        for machine in self.machines:
            machine.shortages = ShortageLog(IdGenerator(self.rng))

    async def _run_term(self) -> None:
        recorder = ShortageRecorder(self.store, LoopClock())
        self.dispatcher.add_handler(ShortageReport, recorder.on_report)
        self.dispatcher.add_observer(recorder)
        self.pressure = recorder.pressure
        async with asyncio.TaskGroup() as group:
            group.create_task(recorder.run())
            await self.dispatcher.run()

    def counts(self) -> Counter[tuple[str, str]]:
        counts = Counter[tuple[str, str]]()
        for incident in self.store.view().all(Incident):
            counts[incident.node_id, incident.shortage.victim.name] += incident.count
        return counts


def kill(machine: Machine, name: str) -> None:
    shortage = Shortage(
        kind=ShortageKind.NODE_MEMORY, at=LoopClock().now(), victim=Consumer(name=name)
    )
    machine.shortages.record(shortage)


@pytest.mark.long_matrix
@pytest.mark.parametrize("seed", range(5))
async def test_each_kill_is_counted_once_through_lost_leaders_and_sessions(
    tmp_path: Path, seed: int
) -> None:
    world, kills = World(tmp_path, seed=seed, nodes=2), Counter[tuple[str, str]]()
    async with world.running():
        for _ in range(80):
            machine, name = world.rng.choice(world.machines), world.rng.choice("abc")
            kill(machine, name)
            kills[machine.id, name] += 1
            await asyncio.sleep(world.rng.choice((0, 0.01, 0.02, 1, 3)))
            if not world.leads:
                if world.rng.random() < 0.3:
                    world.lead()
            elif world.rng.random() < 0.15:
                await world.end_term()
            elif world.rng.random() < 0.1:
                machine.cut()
        if not world.leads:
            world.lead()
        await world.until(lambda: world.counts() == kills)
        stored = world.store.view().find(Incident)
        assert len(stored) == len(kills)
        await world.end_term()
        world.lead()
        await asyncio.sleep(30)
        assert world.store.view().find(Incident) == stored


async def test_a_flood_keeps_the_latest_victims(tmp_path: Path) -> None:
    world = World(tmp_path, seed=1, nodes=1)
    async with world.running():
        for number in range(1000):
            kill(world.machines[0], str(number))
        await world.until(world.counts)
        assert {int(name) for _, name in world.counts()} == {*range(1000 - ENTRIES_MAX, 1000)}


async def test_the_pressure_of_a_node_is_known_until_it_is_down(tmp_path: Path) -> None:
    world = World(tmp_path, seed=1, nodes=1)
    [machine] = world.machines
    machine.shortages = None  # so that only its hello tells of the node
    async with world.running():
        await asyncio.sleep(5)
        assert machine.id in world.pressure
        await machine.stop()
        await world.until(lambda: not world.pressure)


SHORTAGE = Shortage(kind=ShortageKind.NODE_MEMORY, at=START)
ENTRY = CountedShortage(id="a" * 25, first_at=START, count=1, latest=SHORTAGE)
GROWTH = Growth(task_id="t", before=1, now=2, span_s=1)


@pytest.mark.parametrize(
    "wrong",
    [
        {"sent_at": START.replace(tzinfo=None)},
        {"shortages": (ENTRY,) * (ENTRIES_MAX + 1)},
        {"shortages": (replace(ENTRY, id="a" * 1000),)},
        {"shortages": (replace(ENTRY, count=0),)},
        {"shortages": (replace(ENTRY, first_at=START.replace(tzinfo=None)),)},
        {"shortages": (replace(ENTRY, latest=replace(SHORTAGE, detail="x" * 100_000)),)},
        {"growth": (replace(GROWTH, span_s=0),)},
        {"growth": (replace(GROWTH, now=1),)},
    ],
)
def test_impossible_reports_are_refused(wrong: dict[str, object]) -> None:
    report = ShortageReport(sent_at=START, shortages=(ENTRY,), growth=(GROWTH,))
    assert is_valid_shortage_report(report)
    assert not is_valid_shortage_report(replace(report, **wrong))
