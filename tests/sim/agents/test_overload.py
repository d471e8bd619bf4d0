"""Checks that overloaded nodes and leaders are not treated as dead."""

import asyncio
from pathlib import Path

import pytest

from common.model.node import Node, NodeState
from common.model.task import TaskState
from manager.dispatcher.liveness.liveness import BUSY_S
from manager.dispatcher.liveness.node_loss_limit import ROUND_S
from tests.support.fakes.memory_proposer import MemoryProposer
from tests.support.simulation.agents_world import AgentsWorld, Machine
from tests.support.simulation.virtual_time import VirtualTimeLoop


def state(world: AgentsWorld, machine: Machine) -> NodeState:
    node = world.store.view().get(Node, machine.id)
    assert node is not None
    return node.status.state


def count_down(world: AgentsWorld) -> int:
    return sum(state(world, machine) is NodeState.DOWN for machine in world.machines)


async def all_ready(world: AgentsWorld) -> None:
    """Wait until all nodes have registered and none is down."""
    nodes = world.store.view
    await world.until(
        lambda: all(node.listener for node in nodes().find(Node)) and not count_down(world)
    )


async def seconds_until_down(world: AgentsWorld, machine: Machine) -> float:
    loop = asyncio.get_running_loop()
    begin = loop.time()
    await world.until(lambda: state(world, machine) is NodeState.DOWN, BUSY_S + 5)
    return loop.time() - begin


async def test_a_dead_machine_is_down_after_three_heartbeats(tmp_path: Path) -> None:
    world = AgentsWorld(tmp_path, seed=1, nodes=3)
    async with world.running():
        await all_ready(world)
        world.machines[0].silence(True)
        assert 1.8 <= await seconds_until_down(world, world.machines[0]) <= 3.1


async def test_an_overloaded_machine_has_a_minute_before_it_is_down(tmp_path: Path) -> None:
    """The kernel of an overloaded machine still accepts connections."""
    world = AgentsWorld(tmp_path, seed=1, nodes=3)
    async with world.running():
        await all_ready(world)
        busy = world.machines[0]
        world.busy.add(busy.listener)
        busy.silence(True)
        await asyncio.sleep(BUSY_S - 5)
        assert state(world, busy) is NodeState.READY
        busy.silence(False)
        await world.until(lambda: busy.in_session)
        await asyncio.sleep(5)
        busy.silence(True)
        assert BUSY_S - 2 <= await seconds_until_down(world, busy) <= BUSY_S + 0.1


async def test_an_overloaded_machine_that_dies_is_down_soon(tmp_path: Path) -> None:
    world = AgentsWorld(tmp_path, seed=1, nodes=3)
    async with world.running():
        await all_ready(world)
        busy = world.machines[0]
        world.busy.add(busy.listener)
        busy.silence(True)
        await asyncio.sleep(20)
        world.busy.clear()
        assert await seconds_until_down(world, busy) <= 3.1


@pytest.mark.parametrize("seconds", [2, 10, 100])
async def test_a_leader_that_was_suspended_reports_no_node_as_down(
    tmp_path: Path, seconds: float
) -> None:
    """The agents stay connected to this leader."""
    world = AgentsWorld(tmp_path, seed=1, nodes=5)
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualTimeLoop)
    async with world.running():
        await all_ready(world)
        sessions = [machine.connected_at for machine in world.machines]
        for _ in range(5):
            await asyncio.sleep(3.3)
            # as if a computation had blocked the leader's event loop for so long
            loop.now += seconds
        await asyncio.sleep(5)
        assert not any(node.status.down_since for node in world.store.view().find(Node))
        assert [machine.connected_at for machine in world.machines] == sessions
        world.machines[0].silence(True)
        assert await seconds_until_down(world, world.machines[0]) <= 3.1


async def test_most_nodes_are_marked_as_down_only_one_after_the_other(tmp_path: Path) -> None:
    """The leader's own network may have failed.

    When it works again, most nodes still have their tasks.
    """
    world = AgentsWorld(tmp_path, seed=1, nodes=10)
    async with world.running():
        await all_ready(world)
        for machine in world.machines[:8]:
            machine.silence(True)
        await asyncio.sleep(5)
        assert count_down(world) == 1
        await asyncio.sleep(2 * ROUND_S)
        assert count_down(world) == 3
        for machine in world.machines[:8]:
            machine.silence(False)
        await all_ready(world)


async def test_all_lost_machines_are_down_in_the_end(tmp_path: Path) -> None:
    world = AgentsWorld(tmp_path, seed=1, nodes=10)
    async with world.running():
        await all_ready(world)
        for machine in world.machines[:8]:
            machine.silence(True)
        await world.until(lambda: count_down(world) == 8, 8 * ROUND_S)


async def power_cut(world: AgentsWorld) -> None:
    """Switch off all machines, and start a new leader that has not seen them."""
    for machine in world.machines:
        await machine.stop()
        machine.boot_id = "second"
    await world.end_term()
    world.first_leader = True
    world.lead()


@pytest.mark.parametrize("elections", [1, 2])
async def test_after_a_power_failure_leaders_wait_for_slow_machines(
    tmp_path: Path, elections: int
) -> None:
    """A machine that has connected and then fails is down after the usual time."""
    world = AgentsWorld(tmp_path, seed=1, nodes=8)
    async with world.running():
        await all_ready(world)
        await power_cut(world)
        for number, machine in enumerate(world.machines[:7]):
            machine.start()
            if number == 2 and elections == 2:
                await world.end_term()
                world.first_leader = False
                world.lead()
            await asyncio.sleep(9)
        # The seventh machine came 54 s after the start, so the leader waits 108 s for the eighth.
        assert not any(node.status.down_since for node in world.store.view().find(Node))
        world.machines[0].silence(True)
        assert await seconds_until_down(world, world.machines[0]) <= 3.1
        absent_s = asyncio.get_running_loop().time() - world.lead_since
        absent_s += await seconds_until_down(world, world.machines[7])
        assert 60 <= absent_s <= 120
        world.machines[7].start()
        await world.until(lambda: state(world, world.machines[7]) is NodeState.READY)


async def test_a_leader_after_an_election_does_not_wait_for_dead_machines(
    tmp_path: Path,
) -> None:
    world = AgentsWorld(tmp_path, seed=1, nodes=4)
    async with world.running():
        await all_ready(world)
        world.machines[0].silence(True)
        await world.end_term()
        world.lead()
        assert await seconds_until_down(world, world.machines[0]) <= 6.2


async def test_a_node_sends_heartbeats_while_it_creates_its_networks(tmp_path: Path) -> None:
    world = AgentsWorld(tmp_path, seed=1, nodes=2)
    slow, ready = world.machines[0], asyncio.Event()
    slow.networks.join = lambda *_, **__: ready.wait()
    async with world.running():
        await all_ready(world)
        await asyncio.sleep(300)
        assert count_down(world) == 0
        assert slow.roles == []  # the leader's first message has not been handled yet
        ready.set()
        await world.until_state(await world.create(slow), TaskState.RUNNING)


async def test_a_node_stays_ready_if_the_managers_are_slow_to_store_its_hello(
    tmp_path: Path,
) -> None:
    """The leader cannot reach the node's listener, and the node is silent until its welcome."""
    world = AgentsWorld(tmp_path, seed=1, nodes=1)
    (machine,) = world.machines
    world.store.become_leader(proposer := MemoryProposer(world.store))
    async with world.running():
        await all_ready(world)
        await world.end_term()
        await machine.stop()
        world.lead()
        await world.until(lambda: state(world, machine) is NodeState.UNKNOWN)
        proposer.hold()
        machine.start()
        await asyncio.sleep(5)
        proposer.release()
        await asyncio.sleep(BUSY_S)
        assert state(world, machine) is NodeState.READY
        machine.silence(True)
        assert await seconds_until_down(world, machine) <= 3.1
