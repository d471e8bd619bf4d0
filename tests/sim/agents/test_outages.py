"""Tests how a dispatcher and its agents handle lost connections, restarts and shutdowns."""

import asyncio
import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from common.errors import NotLeader
from common.model.cluster import Cluster
from common.model.node import Node, NodeState
from common.model.task import Task, TaskState
from common.wire.message_stream import Stream
from manager.store.store import Tx
from tests.support.simulation.agents_world import AgentsWorld

S = TaskState


@pytest.fixture
def world(tmp_path: Path) -> AgentsWorld:
    return AgentsWorld(tmp_path, seed=1, nodes=3)


async def test_a_node_is_down_after_missed_heartbeats_and_ready_after_new_ones(
    world: AgentsWorld,
) -> None:
    async with world.running():
        await world.until(lambda: world.node_state(0) is NodeState.READY)
        await asyncio.sleep(30)
        assert world.node_state(0) is NodeState.READY
        begin = asyncio.get_running_loop().time()
        world.machines[0].silence(True)
        await world.until(lambda: world.node_state(0) is NodeState.DOWN)
        assert 1.9 <= asyncio.get_running_loop().time() - begin <= 4
        node = world.store.view().get(Node, "node-1")
        assert node is not None
        assert node.status.message == "heartbeat failure"
        world.machines[0].silence(False)
        world.machines[0].cut()
        await world.until(lambda: world.node_state(0) is NodeState.READY)


async def test_a_broken_connection_changes_no_node_and_no_task(world: AgentsWorld) -> None:
    async with world.running():
        id = await world.create(world.machines[0])
        await world.until_state(id, S.RUNNING)
        states: list[NodeState] = []
        with world.store.watch() as watcher:
            for _ in range(5):
                world.machines[0].cut()
                await asyncio.sleep(1.5)
            states = [
                e.object.status.state for e in watcher.take_events() if isinstance(e.object, Node)
            ]
        assert set(states) <= {NodeState.READY}
        assert world.machines[0].engine.started == [id]


async def test_a_new_leader_gives_nodes_more_time_to_connect(world: AgentsWorld) -> None:
    """In the meantime, the nodes are UNKNOWN."""
    async with world.running():
        id = await world.create(world.machines[0])
        await world.until_state(id, S.RUNNING)
        world.machines[2].silence(True)
        await world.end_term()
        begin = asyncio.get_running_loop().time()
        world.lead()
        await world.until(lambda: world.node_state(2) is NodeState.UNKNOWN)
        await world.until(lambda: world.node_state(0) is NodeState.READY, 2)
        await world.until(lambda: world.node_state(2) is NodeState.DOWN)
        assert 5.9 <= asyncio.get_running_loop().time() - begin <= 6.5
        assert world.state(id) is S.RUNNING
        assert world.machines[0].engine.started == [id]


async def test_the_node_of_a_lost_leader_is_down_after_the_usual_time(world: AgentsWorld) -> None:
    """Other nodes have extra time, because their agents must find the new leader.

    But the managers know from Raft that the old leader is gone.
    """
    async with world.running():
        await world.until(lambda: world.node_state(2) is NodeState.READY)
        for machine in world.machines[1:]:
            machine.silence(True)
        await world.end_term()
        world.silent_managers = {world.machines[2].id}
        begin = asyncio.get_running_loop().time()
        world.lead()
        await world.until(lambda: world.node_state(2) is NodeState.DOWN)
        assert 2.9 <= asyncio.get_running_loop().time() - begin <= 3.5
        assert world.node_state(1) is NodeState.UNKNOWN
        await world.until(lambda: world.node_state(1) is NodeState.DOWN)
        assert asyncio.get_running_loop().time() - begin >= 5.9


async def test_a_restarted_agent_adopts_running_containers(world: AgentsWorld) -> None:
    """Containers that ended in the meantime are reported."""
    async with world.running():
        machine = world.machines[0]
        a, b = await world.create(machine), await world.create(machine)
        await world.until_state(a, S.RUNNING)
        await world.until_state(b, S.RUNNING)
        await machine.stop()
        machine.engine.exit(b, 9)
        machine.start()
        await world.until_state(b, S.FAILED)
        assert world.state(a) is S.RUNNING
        assert sorted(machine.engine.started) == [a, b]
        assert machine.engine.stopped == []


async def test_after_a_reboot_tasks_run_again_without_a_manager(
    world: AgentsWorld,
) -> None:
    async with world.running():
        machine = world.machines[0]
        id = await world.create(machine)
        await world.until_state(id, S.RUNNING)
        await machine.stop()
        await world.end_term()
        machine.engine.reboot()
        machine.boot_id = "second"
        machine.start()

        def runs() -> bool:
            seen = machine.engine.container_state(id)
            return seen is not None and seen.is_live

        await world.until(runs)
        world.lead()
        await asyncio.sleep(10)
        assert world.state(id) is S.RUNNING
        now, said = machine.engine.container_state(id), world.task(id).status
        assert now is not None
        assert said.container_status is not None
        assert (said.node_address, said.container_status.pid) == (now.node_address, now.pid)
        assert runs()


async def test_after_a_reboot_tasks_run_again_although_the_daemon_is_killed(
    world: AgentsWorld,
) -> None:
    async with world.running():
        machine = world.machines[0]
        ids = [await world.create(machine) for _ in range(9)]
        for id in ids:
            await world.until_state(id, S.RUNNING)
        await machine.stop()
        machine.engine.reboot()
        machine.engine.step_s = 20.0  # new containers now take up to 20 s to start
        machine.boot_id = "second"
        machine.start()
        for _ in range(3):
            await asyncio.sleep(10)
            await machine.restart()
        await world.until(lambda: all(world.task(id).status.boot_id == "second" for id in ids), 300)
        assert {world.state(id) for id in ids} == {S.RUNNING}


async def test_a_task_whose_start_hangs_fails_and_does_not_block_others(
    world: AgentsWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with world.running():
        machine = world.machines[0]
        hung = [await world.create(machine) for _ in range(2 * (os.cpu_count() or 1))]
        for id in hung:
            await world.until_state(id, S.RUNNING)
        await machine.stop()
        machine.engine.reboot()
        machine.boot_id = "second"
        start = machine.engine.start

        async def hanging(task: Task) -> tuple[str, ...]:
            if task.id in hung:
                await asyncio.Event().wait()
            return await start(task)

        monkeypatch.setattr(machine.engine, "start", hanging)
        machine.start()
        await asyncio.sleep(10)
        await world.until_state(await world.create(machine), S.RUNNING)
        for id in hung:
            task = await world.until_state(id, S.FAILED, 400)
            assert task.status.err == "the container was not started within 300 s"


async def test_after_a_reboot_deleted_tasks_are_not_started(
    world: AgentsWorld,
) -> None:
    """The node asks a manager before it starts its stored tasks."""
    async with world.running():
        machine = world.machines[0]
        id = await world.create(machine)
        await world.until_state(id, S.RUNNING)
        await machine.stop()
        machine.engine.reboot()
        await world.delete(id)
        machine.boot_id = "second"
        machine.start()
        await world.until(lambda: machine.engine.container_state(id) is None)
        assert machine.engine.started == [id]


async def test_a_rebooted_nodes_tasks_get_no_requests_until_they_run_again(
    world: AgentsWorld,
) -> None:
    async with world.running():
        machine, other = world.machines[:2]
        id, far = await world.create(machine), await world.create(other)
        await world.until_state(id, S.RUNNING)
        await world.until_state(far, S.RUNNING)
        await world.until(lambda: other.networks.active(id))
        machine.engine.step_s = 20.0  # new containers now take up to 20 s to start
        await machine.stop()
        machine.engine.reboot()
        machine.boot_id = "second"
        machine.start()
        await world.until(lambda: not other.networks.active(id), 3)
        assert world.node_state(0) is NodeState.READY
        await world.until(lambda: other.networks.active(id))
        assert world.state(id) is S.RUNNING
        assert machine.engine.started == [id, id]


async def test_a_node_that_is_slow_to_connect_gets_its_session(
    world: AgentsWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with world.running():
        machine = world.machines[0]
        await world.until(lambda: world.node_state(0) is NodeState.READY)
        await machine.stop()
        connect = machine.connect

        async def slowly(address: str) -> Stream:
            await asyncio.sleep(15)
            return await connect(address)

        monkeypatch.setattr(machine, "connect", slowly)
        await world.until(lambda: world.node_state(0) is NodeState.DOWN)
        machine.start()
        await world.until(lambda: world.node_state(0) is NodeState.READY, 300)


async def test_a_node_that_shuts_down_is_down_at_once_and_can_return(
    world: AgentsWorld,
) -> None:
    async with world.running():
        machine = world.machines[0]
        await world.until(lambda: world.node_state(0) is NodeState.READY)
        await machine.stop()
        await world.dispatcher.on_node_left(machine.id)
        assert world.node_state(0) is NodeState.DOWN
        machine.start()
        await world.until(lambda: world.node_state(0) is NodeState.READY)
        await asyncio.sleep(10)
        assert world.node_state(0) is NodeState.READY


async def test_a_shutdown_waits_until_no_node_sends_requests_to_the_tasks(
    world: AgentsWorld,
) -> None:
    async with world.running():
        machine, other = world.machines[:2]
        id, far = await world.create(machine), await world.create(other)
        await world.until_state(id, S.RUNNING)
        await world.until_state(far, S.RUNNING)
        await world.until(lambda: other.networks.active(id))
        await machine.stop()
        await world.dispatcher.on_node_left(machine.id)
        assert not other.networks.active(id)
        assert other.networks.active(far)


async def test_a_shutdown_waits_for_nodes_without_assignments(
    world: AgentsWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nodes that wait for their assignments may still send requests to other nodes.

    This happens after a change of the leader.
    """
    async with world.running():
        machine = world.machines[0]
        await world.until(lambda: world.node_state(0) is NodeState.READY)
        await world.end_term()
        # the new leader sends no assignments
        monkeypatch.setattr("manager.dispatcher.assignment_sender.SETS_MAX", 0)
        world.lead()
        connected = world.dispatcher.node_address
        await world.until(lambda: all(connected(machine.id) for machine in world.machines))
        async with asyncio.TaskGroup() as group:
            goodbye = group.create_task(world.dispatcher.on_node_left(machine.id))
            await asyncio.sleep(6)  # a node that has just booted may need this long
            assert not goodbye.done()


async def test_a_node_whose_daemon_restarts_has_more_time_to_connect(
    world: AgentsWorld,
) -> None:
    async with world.running():
        machine = world.machines[0]
        await asyncio.sleep(3)  # now the new leader has heard from all agents
        for pause_s, state in ((9, NodeState.READY), (12, NodeState.DOWN)):
            await machine.stop()
            await world.dispatcher.on_node_restarting(machine.id)
            await asyncio.sleep(pause_s)
            assert world.node_state(0) is state
            machine.start()
            await world.until(lambda: world.node_state(0) is NodeState.READY)


async def test_a_leader_whose_daemon_restarts_has_more_time_to_connect(world: AgentsWorld) -> None:
    """The next leader learns of the restart, and waits for the node."""
    async with world.running():
        machine = world.machines[0]
        await world.until(lambda: world.node_state(0) is NodeState.READY)
        await world.end_term()
        world.silent_managers.add(machine.id)
        await machine.stop()
        world.lead()
        await world.dispatcher.on_node_restarting(machine.id)
        await asyncio.sleep(9)
        assert world.node_state(0) is NodeState.UNKNOWN
        machine.start()
        await world.until(lambda: world.node_state(0) is NodeState.READY)


async def test_a_former_leader_refuses_reports_of_shutdowns(world: AgentsWorld) -> None:
    async with world.running():
        before = world.dispatcher
        await world.until(lambda: world.node_state(0) is NodeState.READY)
        await world.end_term()
        with pytest.raises(NotLeader):
            await before.on_node_restarting(world.machines[0].id)
        with pytest.raises(NotLeader):
            await before.on_node_left(world.machines[0].id)


async def test_containers_of_unknown_tasks_are_removed(
    world: AgentsWorld,
) -> None:
    """The complete set of tasks from the manager does not contain their tasks."""
    async with world.running():
        machine = world.machines[0]
        id = await world.create(machine)
        await world.until_state(id, S.RUNNING)
        await machine.stop()
        (world.directory / "node-1.sqlite").unlink()
        await world.delete(id)
        machine.start()
        await world.until(lambda: machine.engine.container_state(id) is None)


async def test_containers_continue_when_the_task_database_is_damaged(world: AgentsWorld) -> None:
    async with world.running():
        machine = world.machines[0]
        id = await world.create(machine)
        await world.until_state(id, S.RUNNING)
        await machine.stop()
        (world.directory / "node-1.sqlite").write_bytes(b"garbage" * 1000)
        machine.start()
        await asyncio.sleep(10)
        assert world.state(id) is S.RUNNING
        assert machine.engine.started == [id]
        assert (world.directory / "node-1.sqlite.damaged").exists()


async def test_a_node_that_is_removed_deletes_its_containers(world: AgentsWorld) -> None:
    async with world.running():
        machine = world.machines[0]
        id = await world.create(machine)
        await world.until_state(id, S.RUNNING)
        await world.store.update(lambda tx: tx.delete(Node, machine.id))
        await machine.ended()
        assert machine.engine.container_state(id) is None
        machine.start()  # because the simulation stops all machines at its end


async def test_a_node_that_was_removed_while_away_deletes_its_containers(
    world: AgentsWorld,
) -> None:
    """Managers give the removed node no session."""
    async with world.running():
        machine = world.machines[0]
        id = await world.create(machine)
        await world.until_state(id, S.RUNNING)
        await machine.stop()

        def remove(tx: Tx) -> None:
            tx.delete(Node, machine.id)
            gone = {machine.id: "2100-01-01T00:00:00+00:00"}
            tx.put(replace(tx.find(Cluster)[0], removed_nodes=gone))

        await world.store.update(remove)
        machine.start()
        async with asyncio.timeout(60):
            await machine.ended()
        assert machine.engine.container_state(id) is None


async def test_tasks_of_a_node_that_is_down_for_long_are_orphaned(world: AgentsWorld) -> None:
    """Tasks can be removed once they are ORPHANED."""
    world.orphan_s = 600
    async with world.running():
        id = await world.create(world.machines[0])
        await world.until_state(id, S.RUNNING)
        world.machines[0].silence(True)
        await asyncio.sleep(595)
        assert world.state(id) is S.RUNNING
        await asyncio.sleep(10)
        assert world.state(id) is S.ORPHANED
