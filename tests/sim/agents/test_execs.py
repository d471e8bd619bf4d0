"""Runs commands in a task's container, from the leader through the agent's session."""

import asyncio
from pathlib import Path
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from common.errors import Unavailable
from common.model.node import Node, NodeDescription
from common.model.task import TaskState
from common.protocol.exec import PIECE, ExecRequest
from common.protocol.local_volumes import BACKUPS, VolumeReply, VolumeRequest
from common.protocol.validate_agent_reports import HELLO_BYTES_MAX
from manager.dispatcher.requests.exec_relay import RemoteExec
from tests.support.simulation.agents_world import AgentsWorld
from worker.agent.session import REQUEST_LIMITS


@pytest.fixture
def world(tmp_path: Path) -> AgentsWorld:
    return AgentsWorld(tmp_path, seed=1, nodes=2)


async def started(world: AgentsWorld, *command: str, task: str = "") -> RemoteExec:
    machine = world.machines[0]
    if not task:
        task = await world.create(machine)
        await world.until_state(task, TaskState.RUNNING)
    request = ExecRequest(request_id="", task_id=task, command=command, stdin=True, tty=True)
    entry: RemoteExec = world.dispatcher.execs.create(machine.id, request)
    entry.start()
    return entry


async def output(entry: RemoteExec) -> bytes:
    said = b""
    async with asyncio.timeout(60):
        while (piece := await entry.read()) is not None:
            said += piece[1]
    return said


async def test_a_remote_exec_passes_on_input_output_size_and_exit_code(world: AgentsWorld) -> None:
    async with world.running():
        entry = await started(world, "sh")
        assert await entry.read() == (1, b"hello")
        entry.resize(24, 80)
        await entry.write(b"abc")
        assert await entry.read() == (2, b"ABC")
        for _ in range(100):  # far more pieces of input than may be on their way at once
            await entry.write(b"x" * PIECE)
            assert await entry.read() == (2, b"X" * PIECE)
        await entry.close_stdin()
        assert await output(entry) == b""
        assert (entry.exit_code, entry.error) == (7, "")
        assert world.machines[0].engine.process.size == (24, 80)
        assert world.machines[0].engine.process.closed


async def test_a_failed_remote_exec_reports_the_reason(world: AgentsWorld) -> None:
    async with world.running():
        entry = await started(world, "nothing")
        assert await output(entry) == b"exec failed: nothing: not found\r\n"
        assert entry.exit_code == 127
        entry = await started(world, "sh", task="task-unknown")
        assert await output(entry) == b""
        assert entry.exit_code is None
        assert "is not running" in entry.error


async def test_a_remote_exec_is_closed_when_its_client_or_node_disconnects(
    world: AgentsWorld,
) -> None:
    async with world.running():
        engine = world.machines[0].engine
        entry = await started(world, "sh")
        await entry.read()
        await entry.close()
        await world.until(lambda: engine.process.closed)
        entry = await started(world, "sh")
        await entry.read()
        world.machines[0].cut()
        assert await output(entry) == b""
        assert "is lost; the process may still be running" in entry.error
        await world.until(lambda: engine.process.closed)


async def busy(world: AgentsWorld) -> str:
    """Start a task on a node whose network takes a while to apply the next changes."""
    machine = world.machines[0]
    task = await world.create(machine)
    await world.until_state(task, TaskState.RUNNING)
    machine.networks.step_s = 5.0
    await world.create(machine)
    await asyncio.sleep(0.2)  # wait until the node has received the second task
    return task


async def test_input_before_the_start_of_a_remote_exec_is_kept(world: AgentsWorld) -> None:
    """The node first has to apply an assignment."""
    async with world.running():
        entry = await started(world, "cat", task=await busy(world))
        await entry.write(b"abc")
        await entry.close_stdin()
        assert await output(entry) == b"helloABC"
        assert entry.exit_code == 7


async def test_a_remote_exec_that_is_closed_before_its_start_is_forgotten(
    world: AgentsWorld,
) -> None:
    async with world.running():
        task = await busy(world)
        for _ in range(REQUEST_LIMITS[ExecRequest][0]):
            await (await started(world, "sh", task=task)).close()
        entry = await started(world, "sh", task=task)
        await entry.close_stdin()
        assert await output(entry) == b"hello"


async def test_a_changed_node_description_waits_for_an_open_remote_exec(world: AgentsWorld) -> None:
    """The description needs a new session, which would interrupt the shell."""
    async with world.running():
        machine = world.machines[0]
        entry = await started(world, "sh")
        assert await entry.read() == (1, b"hello")
        sessions = len(machine.wires)
        machine.description = NodeDescription(hostname="renamed")
        await asyncio.sleep(60)
        await entry.write(b"abc")
        assert await entry.read() == (2, b"ABC")
        assert len(machine.wires) == sessions
        await entry.close_stdin()
        assert await output(entry) == b""
        await world.until(lambda: len(machine.wires) > sessions)


async def test_a_new_host_name_interrupts_no_backup_however_long(world: AgentsWorld) -> None:
    async def back_up(_, request, send) -> None:
        for second in range(120):
            await asyncio.sleep(1)
            await send(VolumeReply(request_id=request.request_id, is_done=second == 119))

    with (
        patch("worker.agent.agent.HOLD_S", 30),
        patch("worker.agent.agent.Agent.handle_volume_request", back_up),
    ):
        async with world.running():
            machine = world.machines[0]
            await world.until_state(await world.create(machine), TaskState.RUNNING)
            sessions, machine.description = len(machine.wires), NodeDescription(hostname="renamed")
            request = VolumeRequest(request_id="", action=BACKUPS)
            assert (await world.dispatcher.local_volumes.request(machine.id, request)).is_done
            await world.until(lambda: len(machine.wires) > sessions)


async def warn(world: AgentsWorld, *warnings: str) -> Node:
    """Give the first machine these warnings, and return its stored node a while later."""
    machine = world.machines[0]
    machine.description = replace(machine.description, warnings=warnings)
    await asyncio.sleep(20)
    node = world.store.view().get(Node, machine.id)
    assert node is not None
    return node


async def test_warnings_neither_wait_for_a_remote_exec_nor_end_it(world: AgentsWorld) -> None:
    async with world.running():
        entry = await started(world, "sh")
        assert await entry.read() == (1, b"hello")
        with patch("worker.agent.agent.HOLD_S", 30):
            node = await warn(world, "full")
            assert (node.description.warnings, node.status.message) == (("full",), "full")
            await asyncio.sleep(60)
        machine = world.machines[0]
        machine.description = replace(machine.description, hostname="renamed")  # this waits
        with patch.object(world.store, "update", side_effect=Unavailable("busy")):
            await warn(world)
        node = await warn(world)
        assert (node.description.warnings, node.status.message) == ((), "")
        await entry.write(b"abc")
        assert await entry.read() == (2, b"ABC")


async def test_warnings_that_are_too_large_are_not_stored(world: AgentsWorld) -> None:
    async with world.running():
        await started(world, "sh")
        assert not (await warn(world, "x" * HELLO_BYTES_MAX)).description.warnings


async def test_an_open_remote_exec_does_not_keep_a_node_at_a_replaced_manager(
    world: AgentsWorld,
) -> None:
    async with world.running():
        machine = world.machines[0]
        await started(world, "sh")
        sessions = len(machine.wires)
        machine.description = NodeDescription(hostname="renamed")  # this alone waits for the shell
        await asyncio.sleep(60)
        machine.agent.try_managers(["elsewhere:2377"], leave=True)
        await world.until(lambda: len(machine.wires) > sessions, 15)
