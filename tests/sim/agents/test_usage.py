"""Tests how the resource use of tasks gets from the agents to the leader."""

import datetime as dt
from pathlib import Path

import pytest

from common.model.task import SECOND, TaskState
from common.protocol.task_usage import TaskUsage, UsageReport
from manager.dispatcher.requests.task_stats import TaskUsageCache
from tests.support.fakes.memory_proposer import LoopClock
from tests.support.simulation.agents_world import AgentsWorld


@pytest.fixture
def world(tmp_path: Path) -> AgentsWorld:
    return AgentsWorld(tmp_path, seed=1, nodes=2)


async def test_the_leader_learns_the_cpu_and_memory_use_of_tasks(world: AgentsWorld) -> None:
    async with world.running():
        first, second = world.machines
        first.engine.cpus, first.engine.memory = 0.25, 7
        tasks = [await world.create(machine) for machine in (first, second, first)]
        for task in tasks[:2]:
            await world.until_state(task, TaskState.RUNNING)
        await world.until_state(tasks[2], TaskState.RUNNING)
        book: TaskUsageCache = world.dispatcher.shown_usage
        wanted = {tasks[0]: first.id, tasks[1]: second.id, "task-gone": first.id}
        book.request(wanted)
        await world.until(lambda: book.get(tasks[0]) is not None)
        used = book.get(tasks[0])
        assert used is not None
        # the CPU usage is the difference between two reports
        assert (used.cpus, used.memory) == (None, 7)
        await world.until(lambda: book.get(tasks[1]) is not None)
        book.request(wanted)
        await world.until(lambda: (book.get(tasks[0]) or used).cpus is not None)
        again = book.get(tasks[0])
        assert again is not None
        assert again.cpus == pytest.approx(0.25, rel=0.01)
        assert book.get(tasks[2]) is None  # nobody requested the usage of this task
        assert book.get("task-gone") is None
        book.request({})
        assert book.get(tasks[0]) is None


async def test_a_node_can_report_only_the_usage_of_its_own_tasks(world: AgentsWorld) -> None:
    book = TaskUsageCache(lambda node_id, message: True, lambda: None)  # type: ignore[arg-type, return-value]
    book.request({"a": "n1"})
    lies = UsageReport(at_ns=1, tasks=(TaskUsage(task_id="a", cpu_ns=1, memory=1),))
    book.on_report("n2", lies)
    assert book.get("a") is None
    book.on_report("n1", lies)
    book.on_report(
        "n1", UsageReport(at_ns=1, tasks=lies.tasks)
    )  # a second report with the same time
    used = book.get("a")
    assert used is not None
    assert used.cpus is None


async def test_requests_of_users_do_not_shorten_a_cpu_measurement(world: AgentsWorld) -> None:
    """Autoscaling measures over its whole period, even if users read the usage in between."""
    book = TaskUsageCache(lambda node_id, message: True, LoopClock().now, dt.timedelta(seconds=5))
    book.request({"a": "n1"})
    for at_s, cpu_s in ((0, 0), (1, 1), (10, 2)):
        used = TaskUsage(task_id="a", cpu_ns=cpu_s * SECOND, memory=1)
        book.on_report("n1", UsageReport(at_ns=at_s * SECOND + 1, tasks=(used,)))
    found = book.get("a")
    assert found is not None
    assert found.cpus == pytest.approx(0.2)
