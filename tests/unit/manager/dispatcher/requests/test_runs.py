"""Tests how the leader follows a run (`stack run`) from its job to its end."""

import asyncio
import random

import pytest
from msgspec.structs import replace

from common.asyncio_tasks import cancel_and_wait
from common.ids import IdGenerator
from common.model.extension_labels import RUN_OF
from common.model.service import Service
from common.model.task import Task, TaskState
from common.protocol.exec import ExecEnd, ExecOutput, ExecRequest
from manager.dispatcher.requests.exec_relay import ExecRelay
from manager.dispatcher.requests.one_off_runs import PLACE_S, OneOffRuns
from manager.dispatcher.requests.pending import PendingRequests
from tests.support import build
from tests.support.fakes.memory_proposer import memory_store

JOB = build.service("job", labels={RUN_OF: "web"})
TASK = build.task(JOB, node="n1")


class World:
    def __init__(self) -> None:
        self.store, self.table = memory_store(), PendingRequests(lambda *_: True)
        self.runs = OneOffRuns(self.store, ExecRelay(IdGenerator(random.Random(1)), self.table))
        self.run = self.runs.register(JOB.id, ExecRequest(request_id="", task_id="", command=()))

    async def report(self, state: TaskState, err: str = "") -> None:
        status = replace(TASK.status, state=state, err=err)
        await self.store.update(
            lambda tx: tx.put(replace(tx.get(Task, TASK.id) or TASK, status=status))
        )
        await asyncio.sleep(0.001)


@pytest.fixture
async def world():
    made = World()
    following = asyncio.get_running_loop().create_task(made.runs.run())
    await made.store.update(lambda tx: tx.put(JOB))
    yield made
    assert not following.done()
    await cancel_and_wait(following)
    await made.store.close()


async def test_a_run_without_a_node_fails_at_its_deadline_and_is_removed(world):
    await asyncio.sleep(PLACE_S - 1)
    assert not world.run.ended.is_set()
    await asyncio.sleep(2)
    assert "no node takes the command" in world.run.error
    assert world.store.view().get(Service, JOB.id).pending_delete


async def test_a_run_with_a_node_waits_for_its_start_or_its_rejection(world):
    await world.report(TaskState.PREPARING)
    assert (world.run.placed.is_set(), world.run.node_id) == (True, "n1")
    await asyncio.sleep(2 * PLACE_S)
    await world.report(TaskState.REJECTED, "no such image")
    assert world.run.error == "the command was not started: no such image"


async def test_a_run_with_output_is_ended_by_its_agent_and_not_by_its_status(world):
    await world.report(TaskState.STARTING)
    world.run.start()
    id = world.run.request.request_id
    world.table.on_reply("n1", ExecOutput(request_id=id, stream=1, data=b""))
    await world.report(TaskState.COMPLETE)
    world.table.on_reply("n1", ExecEnd(request_id=id, exit_code=0))
    assert (world.run.exit_code, world.run.error) == (0, "")
