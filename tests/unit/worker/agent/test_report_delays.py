"""Tests how long a node lets the statuses of its tasks wait for each other."""

import asyncio
import random

import pytest
from msgspec.structs import replace

from common.model.mounts import Mount
from common.model.task import ContainerSpec, TaskState, TaskStatus
from common.protocol.dispatcher import Assign
from common.protocol.timeouts import GATHER_S
from tests.support import build
from tests.support.fakes.fake_engine import FakeEngine
from tests.support.fakes.memory_proposer import LoopClock
from worker.agent.node_tasks import NodeTasks
from worker.agent.status_reporter import can_batch_status

S = TaskState


@pytest.mark.parametrize(
    ("desired", "state", "waits"),
    [
        (S.RUNNING, S.STARTING, True),
        (S.RUNNING, S.READY, True),
        (S.READY, S.READY, True),
        (S.RUNNING, S.RUNNING, True),
        (S.SHUTDOWN, S.SHUTDOWN, True),
        (S.COMPLETE, S.RUNNING, True),
        (S.COMPLETE, S.COMPLETE, False),
        (S.RUNNING, S.COMPLETE, False),
        (S.RUNNING, S.FAILED, False),
    ],
)
def test_only_expected_statuses_wait(desired, state, waits) -> None:
    task, status = build.task(desired=desired), TaskStatus(state=state)
    assert can_batch_status(task, status) is waits
    assert not can_batch_status(task, TaskStatus(state=state, err="why"))
    mounts = (Mount(type="volume", source="data", target="/data"),)
    spec = build.task_spec(container_spec=ContainerSpec(image="db", mounts=mounts))
    assert not can_batch_status(build.task(desired=desired, spec=spec), status)


class SlowEngine(FakeEngine):
    """Each task needs as many milliseconds for its start as its id says."""

    async def start(self, task) -> tuple[str, ...]:
        await asyncio.sleep(int(task.id) / 1000)
        return await super().start(task)


@pytest.mark.parametrize(
    ("ids", "reports"),
    [
        (["10"], [(0.01, {"10": S.RUNNING})]),
        (["10", "30"], [(0.03, {"10": S.RUNNING, "30": S.RUNNING})]),
        (
            ["10", "900"],
            [(GATHER_S, {"10": S.RUNNING, "900": S.STARTING}), (0.9, {"900": S.RUNNING})],
        ),
        (["900"], [(GATHER_S, {"900": S.STARTING}), (0.9, {"900": S.RUNNING})]),
    ],
)
async def test_tasks_that_start_together_share_a_report(tmp_path, ids, reports) -> None:
    engine, loop, found = SlowEngine(random.Random(1)), asyncio.get_running_loop(), []
    engine.step_s = 0
    tasks = NodeTasks(engine, tmp_path / "tasks.db", LoopClock(), "boot", starts=4, gate=engine)
    async with asyncio.TaskGroup() as group:
        await tasks.resume_stored_tasks(group)
        began = loop.time()
        assigned = tuple(build.task(id=id, node="a", state=S.ASSIGNED) for id in ids)
        tasks.apply_assignment(Assign(sequence=1, tasks=assigned))
        for _ in reports:
            await tasks.reporter.changed.wait()
            report = tasks.reporter.next_report()
            tasks.reporter.acknowledge(report.number)
            tasks.reporter.changed.clear()
            states = {one.task_id: one.status.state for one in report.updates}
            found.append((pytest.approx(loop.time() - began, abs=0.002), states))
        await tasks.remove_all()
    await tasks.close()
    assert reports == found


@pytest.mark.parametrize(
    "outdated", [{"boot_id": "earlier"}, {"node_address": "10.192.4.99"}, {"state": S.READY}, {}]
)
async def test_a_status_is_sent_again_if_a_restored_cluster_lacks_it(tmp_path, outdated) -> None:
    engine, task = FakeEngine(random.Random(1)), build.task(node="a", state=S.ASSIGNED)
    tasks = NodeTasks(engine, tmp_path / "tasks.db", LoopClock(), "boot", starts=4, gate=engine)
    async with asyncio.TaskGroup() as group:
        await tasks.resume_stored_tasks(group)
        tasks.apply_assignment(Assign(sequence=1, tasks=(task,)))
        await asyncio.sleep(1)
        first = tasks.reporter.next_report()
        tasks.reporter.acknowledge(first.number)
        known = replace(task, status=replace(first.updates[0].status, **outdated))
        tasks.reporter.begin_session()
        tasks.apply_assignment(Assign(sequence=1, complete=True, tasks=(known,)))
        await asyncio.sleep(1)
        again = tasks.reporter.next_report()
        await tasks.remove_all()
    await tasks.close()
    assert again == (first if outdated else None)
