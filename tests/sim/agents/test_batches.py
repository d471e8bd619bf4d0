"""Tests that a stream of changes reaches the nodes in batches."""

import asyncio
import contextlib
from pathlib import Path

import pytest
from msgspec.structs import replace

from common.model.node import Node
from common.model.task import TaskState
from common.protocol.timeouts import GATHER_S
from manager.store.watch import CommitBuffer
from tests.support import build
from tests.support.simulation.agents_world import AgentsWorld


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


@pytest.mark.parametrize("slow_on", [0, 1])
@pytest.mark.parametrize("service", ["web", "other"])
async def test_a_slow_task_delays_only_the_reports_of_its_own_service(
    tmp_path: Path, slow_on: int, service: str
) -> None:
    world = AgentsWorld(tmp_path, seed=3, nodes=2)
    world.delay_s, machine = 0.001, world.machines[0]
    async with world.running():
        world.machines[slow_on].engine.step_s = 10_000
        await world.create(world.machines[slow_on], service)
        await asyncio.sleep(3)
        machine.engine.step_s = 0
        id = await world.create(machine, "web")
        await asyncio.sleep(GATHER_S / 2)
        assert (world.state(id) is TaskState.RUNNING) == (service == "other")
        await world.until_state(id, TaskState.RUNNING, GATHER_S)


async def test_a_leader_that_has_missed_events_catches_up(tmp_path: Path) -> None:
    world = AgentsWorld(tmp_path, seed=3, nodes=3)
    first, second, removed = world.machines
    async with world.running():
        old, _, lost = [await world.create(machine) for machine in world.machines]
        await world.until(lambda: all(map(second.networks.active, (old, lost))))
        await removed.stop()
        lines = world.dispatcher.logs(service_id="late", follow=True)
        async with contextlib.aclosing(lines), asyncio.timeout(2), asyncio.TaskGroup() as group:
            line = group.create_task(anext(lines))
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(CommitBuffer, "push", lambda ring, *_: ring.reset())
                await world.delete(old)
                await world.store.update(lambda tx: tx.delete(Node, removed.id))
                new = await world.create(first, "late")
                first.engine.lines[new] = [b"first\n"]
                await world.until(lambda: second.networks.active(new))
        assert line.result().data == b"first\n"
        assert not any(map(second.networks.active, (old, lost)))
        await world.until(lambda: first.engine.container_state(old) is None)
        await world.want(new, TaskState.SHUTDOWN)
        await world.until_state(new, TaskState.SHUTDOWN, 1)  # no wait for the removed node


async def test_a_leader_that_is_still_loading_returns_no_empty_log(tmp_path: Path) -> None:
    world = AgentsWorld(tmp_path, seed=3, nodes=1)
    (machine,) = world.machines
    async with world.running():
        await world.until_state(await world.create(machine, "web"), TaskState.RUNNING)
        await machine.stop()
        await world.end_term()
        world.lead()
        (line,) = [line async for line in world.dispatcher.logs(service_id="web")]
        assert b"is not available" in line.data


@pytest.mark.parametrize("of", [{"service_id": "global"}, {"task_id": "new"}])
async def test_followed_logs_include_a_global_task_that_waits_for_the_scheduler(
    tmp_path: Path, of: dict[str, str]
) -> None:
    world = AgentsWorld(tmp_path, seed=3, nodes=1)
    (machine,) = world.machines
    machine.engine.lines["new"] = [b"first\n"]

    async def put(state: TaskState) -> None:
        task = replace(build.task(id="new", node=machine.id, state=state), service_id="global")
        await world.store.update(lambda tx: tx.put(task))

    async with world.running():
        await world.until_state(await world.create(machine), TaskState.RUNNING)
        lines = world.dispatcher.logs(**of, follow=True)
        async with contextlib.aclosing(lines), asyncio.timeout(10), asyncio.TaskGroup() as group:
            line = group.create_task(anext(lines))
            await put(TaskState.PENDING)
            await asyncio.sleep(1)
            await put(TaskState.ASSIGNED)
        assert line.result().data == b"first\n"
