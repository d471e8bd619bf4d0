"""Lets agents return that could not reach a manager for an hour.

They connect at different times, and each only once. If the manager has much to do for each agent,
it serves one after the other.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from common.model.node import Node, NodeState
from common.model.task import TaskState
from common.protocol.dispatcher import EncodedAssign
from common.protocol.endpoint_table import EncodedChange
from manager.dispatcher.assignment_sender import AssignmentSender
from tests.support.simulation.agents_world import AgentsWorld

HOUR_S = 3600.0
NODES = 20
IN_STEP = 15  # fewer agents than this may try within half a second; by chance, up to 11 do


@pytest.fixture
def world(tmp_path: Path) -> AgentsWorld:
    return AgentsWorld(tmp_path, seed=11, nodes=NODES)


def tries(world: AgentsWorld, monkeypatch: pytest.MonkeyPatch) -> list[tuple[float, str]]:
    """Return a list that records when each agent tries to reach the manager."""
    seen: list[tuple[float, str]] = []
    accept = world.accept

    def note(node_id: str, wire) -> None:  # type: ignore[no-untyped-def]
        seen.append((asyncio.get_running_loop().time(), node_id))
        accept(node_id, wire)

    monkeypatch.setattr(world, "accept", note)
    return seen


def ready(world: AgentsWorld) -> int:
    states = Counter(node.status.state for node in world.store.view().find(Node))
    return states[NodeState.READY]


@pytest.mark.release_check
async def test_agents_return_one_by_one_after_an_hour_without_a_manager(
    world: AgentsWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each agent registers once, and containers continue."""
    async with world.running():
        ids = [await world.create(machine) for machine in world.machines]
        for id in ids:
            await world.until_state(id, TaskState.RUNNING)
        await world.end_term()
        seen = tries(world, monkeypatch)
        await asyncio.sleep(HOUR_S)
        by_node = Counter(node_id for _, node_id in seen)
        assert len(by_node) == NODES
        assert max(by_node.values()) < HOUR_S / 4  # an agent's attempts are 4 to 8 s apart
        assert _most_within([at for at, _ in seen if at > 60], 0.5) < IN_STEP
        seen.clear()
        world.lead()
        await world.until(lambda: len(seen) >= NODES and ready(world) == NODES, 20)
        back = Counter(node_id for _, node_id in seen)
        assert set(back.values()) == {1}
        assert _most_within([at for at, _ in seen], 0.5) < IN_STEP
        await asyncio.sleep(30)
        assert len(seen) == NODES
        for machine, id in zip(world.machines, ids, strict=True):
            assert machine.engine.started == [id]
            assert world.state(id) is TaskState.RUNNING


async def test_an_agent_returns_after_its_manager_has_vanished(world: AgentsWorld) -> None:
    """An agent connects again if its manager vanishes without closing the connection."""
    async with world.running():
        await asyncio.sleep(10)
        machine = world.machines[0]
        old = machine.wires[-1]
        old.silence(True)
        await world.until(lambda: machine.wires[-1] is not old and ready(world) == NODES, 60)


async def test_the_leader_answers_other_requests_while_many_agents_connect(
    world: AgentsWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader prepares the assignments of one agent in each turn of the event loop."""
    turns = 0
    made: list[int] = []
    right = AssignmentSender.full_assignments

    def note(self: AssignmentSender, node_id: str, digest: str):  # type: ignore[no-untyped-def]
        made.append(turns)
        asyncio.get_running_loop().call_soon(tick)
        return right(self, node_id, digest)

    def tick() -> None:
        nonlocal turns
        turns += 1

    monkeypatch.setattr(AssignmentSender, "full_assignments", note)
    world.delay_s = 0.0
    async with world.running():
        await world.until(lambda: len(made) >= NODES, 20)
    assert max(Counter(made).values()) == 1


async def test_a_new_leader_does_not_send_known_endpoint_tables_again(
    world: AgentsWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: dict[str, EncodedAssign] = {}
    right = AssignmentSender.full_assignments

    def note(self: AssignmentSender, node_id: str, digest: str) -> EncodedAssign:
        sent[node_id] = right(self, node_id, digest)
        return sent[node_id]

    monkeypatch.setattr(AssignmentSender, "full_assignments", note)
    async with world.running():
        id = await world.create(world.machines[0])
        await world.until_state(id, TaskState.RUNNING)
        assert len(sent) == NODES
        await asyncio.sleep(10)
        await world.end_term()
        sent.clear()
        world.lead()
        await world.until(lambda: len(sent) == NODES, 20)
        await asyncio.sleep(10)
        assert [assign.network for assign in sent.values()] == [EncodedChange()] * NODES
        assert world.dispatcher.sender.mismatches == 0
        other = await world.create(world.machines[1])
        await world.until(lambda: world.machines[0].networks.active(other), 10)


def _most_within(times: list[float], seconds: float) -> int:
    """Return the largest number of the sorted `times` that are within one span of this length."""

    def counts() -> Iterator[int]:
        first = 0
        for last, at in enumerate(times):
            while times[first] <= at - seconds:
                first += 1
            yield last - first + 1

    return max(counts(), default=0)


async def test_a_failed_task_counts_as_unfinished_until_the_leader_knows(tmp_path: Path) -> None:
    """Otherwise, pruning would take the image and the volumes that its successor needs."""
    world = AgentsWorld(tmp_path, seed=11, nodes=1)
    async with world.running():
        [machine] = world.machines
        id = await world.create(machine)
        await world.until_state(id, TaskState.RUNNING)
        await world.end_term()
        machine.engine.change(id, state="exited", exit_code=1)
        await asyncio.sleep(60)
        assert [task.id for task in machine.agent.unfinished_tasks()] == [id]
