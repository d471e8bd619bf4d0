"""Tests single steps between a dispatcher and its agents, in virtual time."""

import asyncio
import contextlib
import os
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from common.errors import Invalid, NotLeader, PortTaken
from common.model.cluster import Cluster
from common.model.node import Node, NodeDescription, NodeState
from common.model.task import Task, TaskState
from common.wire.message_stream import Stream
from manager.dispatcher.assignments import send_pause
from manager.store.store import Tx
from tests.support.agents_world import AgentsWorld

S = TaskState


@pytest.fixture
def world(tmp_path: Path) -> AgentsWorld:
    return AgentsWorld(tmp_path, seed=1, nodes=3)


def node_state(world: AgentsWorld, number: int) -> NodeState:
    node = world.store.view().get(Node, world.machines[number].id)
    assert node is not None
    return node.status.state


async def test_a_task_runs_and_its_endpoint_reaches_every_node_of_its_network(
    world: AgentsWorld,
) -> None:
    """When a task runs, all nodes on its network get its address.

    The manager sends an agent all its tasks first, and then only changes. The agent reports each
    state in order.
    """
    async with world.running():
        first, second = world.machines[:2]
        a, b = await world.create(first), await world.create(second)
        task = await world.until_state(a, S.RUNNING, 5)
        assert task.status.node_address.startswith("10.192.4.")
        assert task.status.container_status is not None
        assert task.status.container_status.pid
        await world.until_state(b, S.RUNNING, 5)
        await world.until(lambda: first.networks.active(b) and second.networks.active(a), 5)
        # this node has no container on that network
        assert not world.machines[2].networks.active(a)


async def test_an_agent_reports_each_task_state_once_and_in_order(world: AgentsWorld) -> None:
    seen: list[TaskState] = []
    async with world.running():
        with world.store.watch() as watcher:
            id = await world.create(world.machines[0])
            await world.until_state(id, S.RUNNING)
            world.machines[0].engine.exit(id, 0)
            await world.until_state(id, S.COMPLETE)
            seen = [e.object.status.state for e in watcher.take() if isinstance(e.object, Task)]
    assert seen == sorted(seen)
    assert len(seen) == len(set(seen))  # each status was stored only once


@pytest.mark.parametrize(
    ("code", "oom", "state", "text"),
    [
        pytest.param(0, False, S.COMPLETE, "", id="exit 0"),
        pytest.param(3, False, S.FAILED, "non-zero exit (3)", id="exit 3"),
        pytest.param(137, True, S.FAILED, "memory", id="out of memory"),
    ],
)
async def test_an_ended_task_is_complete_or_failed(
    world: AgentsWorld, code: int, oom: bool, state: TaskState, text: str
) -> None:
    """A task is COMPLETE with exit code 0, and otherwise FAILED."""
    async with world.running():
        id = await world.create(world.machines[0])
        await world.until_state(id, S.RUNNING)
        world.machines[0].engine.exit(id, code, oom=oom)
        task = await world.until_state(id, state)
        assert text in task.status.err
        assert task.status.container_status is not None
        assert task.status.container_status.exit_code == code


async def test_a_container_that_a_user_restarts_after_its_task_is_stopped(
    world: AgentsWorld,
) -> None:
    """The task is already replaced.

    `docker restart` stops the container first, and this ends its task.
    """
    async with world.running():
        engine = world.machines[0].engine
        id = await world.create(world.machines[0])
        await world.until_state(id, S.RUNNING)
        engine.exit(id, 143)
        await world.until_state(id, S.FAILED)
        engine.change(id, state="running", pid=9)
        await world.until(lambda: engine.stopped == [id])


async def test_a_task_whose_image_cannot_be_pulled_is_rejected(world: AgentsWorld) -> None:
    async with world.running():
        world.machines[0].engine.pull_error = Invalid("No such image: web:1")
        id = await world.create(world.machines[0])
        task = await world.until_state(id, S.REJECTED)
        assert task.status.err == "No such image: web:1"


async def test_a_task_whose_port_is_taken_is_rejected_with_the_reason(world: AgentsWorld) -> None:
    async with world.running():
        world.machines[0].engine.start_error = PortTaken("0.0.0.0:80: address already in use")
        id = await world.create(world.machines[0])
        task = await world.until_state(id, S.REJECTED)
        assert task.status.err == "0.0.0.0:80: address already in use"


async def test_a_pull_is_repeated_after_a_temporary_error(world: AgentsWorld) -> None:
    """The state of the task stays the same in the meantime."""
    async with world.running():
        world.machines[0].engine.pull_failures = 2
        id = await world.create(world.machines[0])
        await world.until_state(id, S.RUNNING)


async def test_a_task_is_running_when_healthy_and_fails_when_unhealthy(world: AgentsWorld) -> None:
    async with world.running():
        engine = world.machines[0].engine
        engine.health = "starting"
        id = await world.create(world.machines[0])
        await world.until_state(id, S.STARTING)
        await asyncio.sleep(5)
        assert world.state(id) is S.STARTING
        engine.change(id, health="healthy")
        await world.until_state(id, S.RUNNING)
        engine.change(id, health="unhealthy")
        task = await world.until_state(id, S.FAILED)
        assert "unhealthy" in task.status.err
        assert engine.stopped == [id]


async def test_a_delayed_task_is_created_but_starts_only_on_request(world: AgentsWorld) -> None:
    async with world.running():
        id = await world.create(world.machines[0], desired=S.READY)
        await world.until_state(id, S.READY)
        await asyncio.sleep(3)
        assert world.machines[0].engine.started == []
        await world.want(id, S.RUNNING)
        await world.until_state(id, S.RUNNING)


async def test_a_task_stops_after_all_nodes_have_removed_its_endpoint(world: AgentsWorld) -> None:
    async with world.running():
        first, second = world.machines[:2]
        a, b = await world.create(first), await world.create(second)
        await world.until(lambda: first.networks.active(b) and second.networks.active(a))
        # seconds for a change of the node's network; slow, but within the time limit
        second.networks.step_s = 9.0
        known: list[bool] = []
        first.engine.on_stop = lambda id: known.append(second.networks.active(id))
        begin = asyncio.get_running_loop().time()
        await world.want(a, S.SHUTDOWN)
        await world.until_state(a, S.SHUTDOWN)
        assert known == [False]
        # 0.2 seconds, so that open requests can finish
        assert asyncio.get_running_loop().time() - begin >= 0.2


async def test_the_leader_does_not_wait_for_a_node_that_drains_itself(world: AgentsWorld) -> None:
    world.machines[0].engine.drains = True
    async with world.running():
        first, second = world.machines[:2]
        a, b = await world.create(first, "a"), await world.create(second, "b")
        await world.until(lambda: first.networks.active(b) and second.networks.active(a))
        second.networks.error = Invalid("the kernel refuses")
        begin = asyncio.get_running_loop().time()
        await world.want(a, S.SHUTDOWN)
        await world.until_state(a, S.SHUTDOWN)
        assert 10 <= asyncio.get_running_loop().time() - begin < 10.2  # the confirmation's limit


async def test_a_node_that_does_not_answer_delays_a_stop_until_it_is_down(
    world: AgentsWorld,
) -> None:
    async with world.running():
        first, second = world.machines[:2]
        a, b = await world.create(first, "a"), await world.create(second, "b")
        await world.until(lambda: first.networks.active(b) and second.networks.active(a))
        second.silence(True)
        begin = asyncio.get_running_loop().time()
        await world.want(a, S.SHUTDOWN)
        await world.until_state(a, S.SHUTDOWN)
        assert 2.2 <= asyncio.get_running_loop().time() - begin < 3.5


async def test_a_node_that_never_confirms_delays_a_stop_until_the_time_limit(
    world: AgentsWorld,
) -> None:
    async with world.running():
        first, second = world.machines[:2]
        a, b = await world.create(first, "a"), await world.create(second, "b")
        await world.until(lambda: first.networks.active(b) and second.networks.active(a))
        second.networks.error = Invalid("the kernel refuses")
        begin = asyncio.get_running_loop().time()
        await world.want(a, S.SHUTDOWN)
        await world.until_state(a, S.SHUTDOWN)
        assert 10.2 <= asyncio.get_running_loop().time() - begin < 10.5
        assert world.dispatcher.stops.unanswered == 1


async def test_tasks_of_a_lost_node_get_no_new_requests(
    world: AgentsWorld,
) -> None:
    """Other nodes need at most 100 ms after the leader's decision to change their kernels."""
    async with world.running():
        dead, other = world.machines[:2]
        id, far = await world.create(dead), await world.create(other)
        await world.until(lambda: other.networks.active(id))
        dead.silence(True)
        await world.until(lambda: node_state(world, 0) is NodeState.DOWN)
        assert other.networks.active(id)
        await world.until(lambda: not other.networks.active(id), 0.1)
        assert other.networks.active(far)


def pause_after_each_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"FEW_NODES": 0, "MANY_NODES": 1, "SHARE": 1e-9, "LONGEST_S": 30}.items():
        monkeypatch.setattr(send_pause, name, value)


async def test_the_loss_of_a_node_does_not_wait_for_the_next_batch(
    world: AgentsWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with world.running():
        dead, other = world.machines[:2]
        id, _ = await world.create(dead), await world.create(other)
        await world.until(lambda: other.networks.active(id))
        pause_after_each_batch(monkeypatch)
        await world.create(other)
        await asyncio.sleep(1)  # that batch is applied, and the pause has begun
        dead.silence(True)
        await world.until(lambda: node_state(world, 0) is NodeState.DOWN)
        await world.until(lambda: not other.networks.active(id), 0.1)


async def test_a_stopped_task_keeps_its_container_until_its_removal(world: AgentsWorld) -> None:
    """The desired state of a removed task is REMOVE."""
    async with world.running():
        engine = world.machines[0].engine
        a, b = await world.create(world.machines[0]), await world.create(world.machines[0])
        await world.until_state(a, S.RUNNING)
        await world.until_state(b, S.RUNNING)
        await world.want(a, S.SHUTDOWN)
        await world.want(b, S.REMOVE)
        await world.until_state(a, S.SHUTDOWN)
        await world.until_state(b, S.SHUTDOWN)
        await world.until(lambda: engine.observe(b) is None)
        await asyncio.sleep(5)
        assert engine.observe(a) is not None
        await world.delete(a)
        await world.until(lambda: engine.observe(a) is None)


async def test_a_task_that_is_deleted_while_it_runs_is_stopped_and_removed(
    world: AgentsWorld,
) -> None:
    async with world.running():
        engine = world.machines[0].engine
        id = await world.create(world.machines[0])
        await world.until_state(id, S.RUNNING)
        await world.delete(id)
        await world.until(lambda: engine.observe(id) is None)
        assert engine.stopped == [id]


async def test_a_node_is_down_after_missed_heartbeats_and_ready_after_new_ones(
    world: AgentsWorld,
) -> None:
    async with world.running():
        await world.until(lambda: node_state(world, 0) is NodeState.READY)
        await asyncio.sleep(30)
        assert node_state(world, 0) is NodeState.READY
        begin = asyncio.get_running_loop().time()
        world.machines[0].silence(True)
        await world.until(lambda: node_state(world, 0) is NodeState.DOWN)
        assert 1.9 <= asyncio.get_running_loop().time() - begin <= 4
        node = world.store.view().get(Node, "node-1")
        assert node is not None
        assert node.status.message == "heartbeat failure"
        world.machines[0].silence(False)
        world.machines[0].cut()
        await world.until(lambda: node_state(world, 0) is NodeState.READY)


async def test_a_broken_connection_changes_no_node_and_no_task(world: AgentsWorld) -> None:
    async with world.running():
        id = await world.create(world.machines[0])
        await world.until_state(id, S.RUNNING)
        states: list[NodeState] = []
        with world.store.watch() as watcher:
            for _ in range(5):
                world.machines[0].cut()
                await asyncio.sleep(1.5)
            states = [e.object.status.state for e in watcher.take() if isinstance(e.object, Node)]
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
        await world.until(lambda: node_state(world, 2) is NodeState.UNKNOWN)
        await world.until(lambda: node_state(world, 0) is NodeState.READY, 2)
        await world.until(lambda: node_state(world, 2) is NodeState.DOWN)
        assert 5.9 <= asyncio.get_running_loop().time() - begin <= 6.5
        assert world.state(id) is S.RUNNING
        assert world.machines[0].engine.started == [id]


async def test_the_node_of_a_lost_leader_is_down_after_the_usual_time(world: AgentsWorld) -> None:
    """Other nodes have extra time, because their agents must find the new leader.

    But the managers know from Raft that the old leader is gone.
    """
    async with world.running():
        await world.until(lambda: node_state(world, 2) is NodeState.READY)
        for machine in world.machines[1:]:
            machine.silence(True)
        await world.end_term()
        world.silent_managers = {world.machines[2].id}
        begin = asyncio.get_running_loop().time()
        world.lead()
        await world.until(lambda: node_state(world, 2) is NodeState.DOWN)
        assert 2.9 <= asyncio.get_running_loop().time() - begin <= 3.5
        assert node_state(world, 1) is NodeState.UNKNOWN
        await world.until(lambda: node_state(world, 1) is NodeState.DOWN)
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
            seen = machine.engine.observe(id)
            return seen is not None and seen.live

        await world.until(runs)
        world.lead()
        await asyncio.sleep(10)
        assert world.state(id) is S.RUNNING
        now, said = machine.engine.observe(id), world.task(id).status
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
        await world.until(lambda: machine.engine.observe(id) is None)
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
        assert node_state(world, 0) is NodeState.READY
        await world.until(lambda: other.networks.active(id))
        assert world.state(id) is S.RUNNING
        assert machine.engine.started == [id, id]


async def test_a_node_that_is_slow_to_connect_gets_its_session(
    world: AgentsWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with world.running():
        machine = world.machines[0]
        await world.until(lambda: node_state(world, 0) is NodeState.READY)
        await machine.stop()
        connect = machine.connect

        async def slowly(address: str) -> Stream:
            await asyncio.sleep(15)
            return await connect(address)

        monkeypatch.setattr(machine, "connect", slowly)
        await world.until(lambda: node_state(world, 0) is NodeState.DOWN)
        machine.start()
        await world.until(lambda: node_state(world, 0) is NodeState.READY, 300)


async def test_a_node_that_shuts_down_is_down_at_once_and_can_return(
    world: AgentsWorld,
) -> None:
    async with world.running():
        machine = world.machines[0]
        await world.until(lambda: node_state(world, 0) is NodeState.READY)
        await machine.stop()
        await world.dispatcher.left(machine.id)
        assert node_state(world, 0) is NodeState.DOWN
        machine.start()
        await world.until(lambda: node_state(world, 0) is NodeState.READY)
        await asyncio.sleep(10)
        assert node_state(world, 0) is NodeState.READY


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
        await world.dispatcher.left(machine.id)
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
        await world.until(lambda: node_state(world, 0) is NodeState.READY)
        await world.end_term()
        # the new leader sends no assignments
        monkeypatch.setattr("manager.dispatcher.sender.SETS_MAX", 0)
        world.lead()
        connected = world.dispatcher.listener_of
        await world.until(lambda: all(connected(machine.id) for machine in world.machines))
        async with asyncio.TaskGroup() as group:
            goodbye = group.create_task(world.dispatcher.left(machine.id))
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
            await world.dispatcher.pauses(machine.id)
            await asyncio.sleep(pause_s)
            assert node_state(world, 0) is state
            machine.start()
            await world.until(lambda: node_state(world, 0) is NodeState.READY)


async def test_a_leader_whose_daemon_restarts_has_more_time_to_connect(world: AgentsWorld) -> None:
    """The next leader learns of the restart, and waits for the node."""
    async with world.running():
        machine = world.machines[0]
        await world.until(lambda: node_state(world, 0) is NodeState.READY)
        await world.end_term()
        world.silent_managers.add(machine.id)
        await machine.stop()
        world.lead()
        await world.dispatcher.pauses(machine.id)
        await asyncio.sleep(9)
        assert node_state(world, 0) is NodeState.UNKNOWN
        machine.start()
        await world.until(lambda: node_state(world, 0) is NodeState.READY)


async def test_a_former_leader_refuses_reports_of_shutdowns(world: AgentsWorld) -> None:
    async with world.running():
        before = world.dispatcher
        await world.until(lambda: node_state(world, 0) is NodeState.READY)
        await world.end_term()
        with pytest.raises(NotLeader):
            await before.pauses(world.machines[0].id)
        with pytest.raises(NotLeader):
            await before.left(world.machines[0].id)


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
        await world.until(lambda: machine.engine.observe(id) is None)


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
        assert machine.engine.observe(id) is None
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
        assert machine.engine.observe(id) is None


async def test_a_wrong_endpoint_table_is_noticed_and_repaired(world: AgentsWorld) -> None:
    async with world.running():
        machine = world.machines[0]
        a = await world.create(machine)
        await world.until(lambda: machine.networks.active(a))
        machine.networks.items.popitem()
        await world.until(lambda: machine.networks.active(a) and len(machine.networks.items) == 5)


async def test_an_endpoint_table_that_the_kernel_refuses_is_applied_again(
    world: AgentsWorld,
) -> None:
    async with world.running():
        machine = world.machines[0]
        machine.networks.error = Invalid("the kernel refuses")
        id = await world.create(machine)
        await asyncio.sleep(10)
        assert world.state(id) is S.ASSIGNED  # no task starts without its network
        machine.networks.error = None
        await world.until_state(id, S.RUNNING)


async def test_a_changed_description_of_a_node_reaches_the_managers(world: AgentsWorld) -> None:
    """The agent opens a new session for this."""
    async with world.running():
        machine = world.machines[0]
        machine.description = NodeDescription(hostname="renamed")

        def told() -> bool:
            node = world.store.view().get(Node, machine.id)
            return node is not None and node.description.hostname == "renamed"

        await world.until(told, 30)


async def test_new_and_removed_networks_of_a_node_are_reported_at_once(
    world: AgentsWorld,
) -> None:
    """Otherwise, an overlay could get the same subnet."""
    async with world.running():
        machine = world.machines[0]
        for networks in (("10.5.0.0/24",), ()):
            await asyncio.sleep(2)
            machine.description = NodeDescription(hostname="m", networks=networks)
            machine.networks.news.set()

            def told(networks: tuple[str, ...] = networks) -> bool:
                node = world.store.view().get(Node, machine.id)
                return node is not None and node.description.networks == networks

            await world.until(told, 1)


async def test_a_new_heartbeat_period_reaches_running_agents(world: AgentsWorld) -> None:
    async with world.running():
        await asyncio.sleep(2)

        def slower(tx) -> None:  # type: ignore[no-untyped-def]
            (cluster,) = tx.find(Cluster)
            config = replace(cluster.spec.dispatcher, heartbeat_period=5_000_000_000)
            tx.put(replace(cluster, spec=replace(cluster.spec, dispatcher=config)))

        await world.store.update(slower)
        await asyncio.sleep(40)
        assert [node_state(world, n) for n in range(3)] == [NodeState.READY] * 3
        told = world.machines[0].roles[-1]
        assert msgspec.structs.asdict(told)["heartbeat_s"] == 5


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


async def test_thirty_tasks_start_quickly_and_with_few_messages(world: AgentsWorld) -> None:
    """If many tasks change at once, the changes are sent in a few messages."""
    async with world.running():
        await asyncio.sleep(1)
        applied = [machine.networks.applied for machine in world.machines]
        begin = asyncio.get_running_loop().time()
        ids = [await world.create(world.machines[n % 3]) for n in range(30)]
        await world.until(lambda: all(world.state(id) is S.RUNNING for id in ids))
        assert asyncio.get_running_loop().time() - begin < 1.5
        messages = [m.networks.applied - n for m, n in zip(world.machines, applied, strict=True)]
        assert max(messages) < 60


async def test_logs_of_a_service_come_from_all_nodes_each_line_once(world: AgentsWorld) -> None:
    """A service's log ends when all nodes have sent their lines. An unknown task has no log."""
    async with world.running():
        ids = [await world.create(machine, "web") for machine in world.machines]
        for number, (id, machine) in enumerate(zip(ids, world.machines, strict=True)):
            await world.until_state(id, S.RUNNING)
            machine.engine.lines[id] = [b"%d.%d\n" % (number, line) for line in range(700)]
        lines = [line.data async for line in world.dispatcher.logs(service_id="web")]
        assert sorted(lines) == sorted(b"%d.%d\n" % (n, i) for n in range(3) for i in range(700))
        one = [line.data async for line in world.dispatcher.logs(task_id=ids[1])]
        assert one == [b"1.%d\n" % i for i in range(700)]
        assert [line async for line in world.dispatcher.logs(task_id="nobody's")] == []


async def test_followed_logs_have_a_task_that_waits_for_the_next_batch(
    world: AgentsWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with world.running():
        machine = world.machines[0]
        await world.until_state(await world.create(machine), S.RUNNING)
        pause_after_each_batch(monkeypatch)
        await world.create(machine)
        await asyncio.sleep(1)  # the pause has begun
        id = await world.create(machine, "late")
        machine.engine.lines[id] = [b"first\n"]
        await asyncio.sleep(1)
        lines = world.dispatcher.logs(service_id="late", follow=True)
        async with contextlib.aclosing(lines), asyncio.timeout(60):
            assert (await anext(lines)).data == b"first\n"


async def test_followed_logs_survive_a_broken_connection_and_have_new_tasks(
    world: AgentsWorld,
) -> None:
    async with world.running():
        first, second = world.machines[:2]
        a = await world.create(first, "web")
        await world.until_state(a, S.RUNNING)
        first.engine.lines[a] = [b"a\n" * 3000] * 50  # more bytes than the node may send at once
        found: list[bytes] = []

        async def follow() -> None:
            lines = world.dispatcher.logs(service_id="web", follow=True)
            async with contextlib.aclosing(lines) as open_lines:
                async for line in open_lines:
                    found.append(line.data)  # noqa: PERF401 - read while it grows

        following = asyncio.get_running_loop().create_task(follow())
        await world.until(lambda: len(found) == 50)
        first.engine.lines[a].append(b"late\n")
        first.cut()
        await world.until(lambda: found[-1] == b"late\n")
        b = await world.create(second, "web")
        second.engine.lines[b] = [b"b\n"]
        await world.until(lambda: found[-1] == b"b\n")
        assert len(found) == 52
        following.cancel()


async def test_the_volumes_of_an_image_are_reported_again_if_a_leader_has_dropped_them(
    world: AgentsWorld,
) -> None:
    def drop(tx: Tx) -> None:
        task = world.task(id)
        tx.put(replace(task, status=replace(task.status, image_volumes=())))

    async with world.running():
        machine = world.machines[0]
        id = await world.create(machine)
        await world.until_state(id, S.RUNNING, 5)
        # As after an upgrade of the node: the container has more than its last status says.
        machine.engine.set(id, replace(machine.engine.observe(id), image_volumes=("/data",)))
        await world.until(lambda: world.task(id).status.image_volumes == ("/data",), 5)
        await world.end_term()
        await world.store.update(drop)
        world.lead()
        await world.until(lambda: world.task(id).status.image_volumes == ("/data",))
