"""Tests how long a node lets the statuses of its tasks wait for each other."""

import asyncio
import random

import pytest

from common.model.mounts import Mount
from common.model.task import ContainerSpec, TaskState, TaskStatus
from common.protocol.dispatcher import Assign
from tests.support import build
from tests.support.fake_engine import FakeEngine
from tests.support.memory_proposer import LoopClock
from worker.agent.node_tasks import NodeTasks
from worker.agent.reporter import RESULT_S, STEP_S, delay_s

S = TaskState


@pytest.mark.parametrize(
    ("desired", "state", "is_node_busy", "seconds"),
    [
        (S.RUNNING, S.STARTING, True, STEP_S),
        (S.RUNNING, S.READY, True, STEP_S),
        (S.READY, S.READY, True, RESULT_S),
        (S.RUNNING, S.RUNNING, True, RESULT_S),
        (S.SHUTDOWN, S.SHUTDOWN, True, RESULT_S),
        (S.RUNNING, S.RUNNING, False, 0),
        (S.SHUTDOWN, S.SHUTDOWN, False, 0),
        (S.COMPLETE, S.RUNNING, False, 0),
        (S.COMPLETE, S.COMPLETE, True, 0),
        (S.RUNNING, S.COMPLETE, True, 0),
        (S.RUNNING, S.FAILED, True, 0),
    ],
)
def test_only_expected_statuses_wait(desired, state, is_node_busy, seconds) -> None:
    task, status = build.task(desired=desired), TaskStatus(state=state)
    assert delay_s(task, status, is_node_busy=is_node_busy) == seconds
    assert delay_s(task, TaskStatus(state=state, err="why"), is_node_busy=is_node_busy) == 0
    mounts = (Mount(type="volume", source="data", target="/data"),)
    spec = build.task_spec(container_spec=ContainerSpec(image="db", mounts=mounts))
    assert delay_s(build.task(desired=desired, spec=spec), status, is_node_busy=is_node_busy) == 0


class SlowEngine(FakeEngine):
    """Each task needs as many milliseconds for its start as its id says."""

    async def start(self, task) -> None:
        await asyncio.sleep(int(task.id) / 1000)
        await super().start(task)


@pytest.mark.parametrize(
    ("ids", "reports"),
    [
        (["10"], [(0.01, {"10": S.RUNNING})]),
        (["10", "30"], [(0.03, {"10": S.RUNNING, "30": S.RUNNING})]),
        (
            ["10", "900"],
            [(0.01 + RESULT_S, {"10": S.RUNNING, "900": S.STARTING}), (0.9, {"900": S.RUNNING})],
        ),
        (["900"], [(STEP_S, {"900": S.STARTING}), (0.9, {"900": S.RUNNING})]),
    ],
)
async def test_tasks_that_start_together_share_a_report(tmp_path, ids, reports) -> None:
    engine, loop, found = SlowEngine(random.Random(1)), asyncio.get_running_loop(), []
    engine.step_s = 0
    tasks = NodeTasks(engine, tmp_path / "tasks.db", LoopClock(), "boot", starts=4)
    async with asyncio.TaskGroup() as group:
        await tasks.begin(group)
        began = loop.time()
        assigned = tuple(build.task(id=id, node="a", state=S.ASSIGNED) for id in ids)
        tasks.apply(Assign(sequence=1, tasks=assigned))
        for _ in reports:
            await tasks.reports.wait()
            tasks.reports.clear()
            report = tasks.reporter.next()
            tasks.reporter.stored(report.number)
            states = {one.task_id: one.status.state for one in report.updates}
            found.append((pytest.approx(loop.time() - began, abs=0.002), states))
        await tasks.remove_all()
    await tasks.close()
    assert reports == found
