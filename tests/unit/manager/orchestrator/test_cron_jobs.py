"""Tests scheduled jobs: when they run, whether runs overlap, and which runs are kept."""

import asyncio
import datetime as dt
from collections import Counter
from typing import Any

import pytest
from msgspec.structs import replace

from common.errors import Invalid
from common.model import extension_labels
from common.model.node import Availability, NodeState
from common.model.service import ReplicatedJob, Service, ServiceMode
from common.model.task import RestartPolicy, TaskState
from manager.orchestrator.reconcile_state import has_completed
from tests.support import build
from tests.support.fakes.fake_agents import until
from tests.support.fakes.memory_proposer import LoopClock
from tests.unit.manager.orchestrator.conftest import World
from tests.unit.manager.orchestrator.cron_cluster import MINUTE, status, unfinished, world

__all__ = ["world"]


async def job(world: World, every: str = "* * * * *", **more: Any) -> Service:
    labels = {extension_labels.SCHEDULE: every}
    for name in ("overlap", "history"):
        if name in more:
            labels[f"{extension_labels.SCHEDULE}.{name}"] = more.pop(name)
    total = more.pop("total", 2)
    at_once = more.pop("at_once", total)
    spec = build.service("work", labels=labels, **more).spec
    size = ReplicatedJob(total_completions=total, max_concurrent=at_once)
    mode = ServiceMode(replicated_job=size)
    return await world.services.create(replace(spec, mode=mode))


def runs(world: World) -> dict[int, int]:
    """Return the number of completed tasks of each run."""
    done = [task for task in world.tasks() if has_completed(task)]
    return dict(Counter(task.job_iteration.index for task in done if task.job_iteration))


def unfinished_by_run(world: World) -> dict[int, int]:
    """Return the number of unfinished tasks of each run."""
    return dict(Counter(t.job_iteration.index for t in unfinished(world) if t.job_iteration))


async def test_a_scheduled_job_runs_on_time_and_keeps_its_last_runs(world: World) -> None:
    service = await job(world, history="2")
    await asyncio.sleep(30)
    assert world.tasks() == []  # no task exists before the scheduled time
    first = status(world, service)
    assert first.last_execution is None
    assert first.next_execution is not None
    assert first.next_execution.second == 0
    await asyncio.sleep(MINUTE)
    assert runs(world) == {0: 2}
    for _ in range(4):
        await asyncio.sleep(MINUTE)
    assert runs(world) == {2: 2, 3: 2, 4: 2}
    counts = world.services.task_counts()[service.id]
    # these are the numbers of the last run
    assert (counts.running_tasks, counts.completed_tasks) == (0, 2)
    last = status(world, service)
    assert last.skipped_at is None
    assert last.next_execution is not None
    assert last.next_execution - first.next_execution == dt.timedelta(minutes=5)


async def test_a_scheduled_run_is_skipped_while_the_previous_run_continues(world: World) -> None:
    world.agents.works_s = 150
    service = await job(world)
    await asyncio.sleep(2.5 * MINUTE)
    assert len(unfinished(world)) == 2
    assert status(world, service).skipped_at is not None
    await asyncio.sleep(2 * MINUTE)
    assert runs(world) == {0: 2}
    assert {t.job_iteration.index for t in unfinished(world) if t.job_iteration} == {1}


async def test_runs_of_a_scheduled_job_can_overlap(world: World) -> None:
    """Each run has its own slots, and repeats its failed tasks."""
    world.agents.works_s = 150
    await job(world, overlap="allow", restart=RestartPolicy(delay=10**9))
    await asyncio.sleep(2.4 * MINUTE)
    assert unfinished_by_run(world) == {0: 2, 1: 2}
    victim = next(t for t in unfinished(world) if t.job_iteration and t.job_iteration.index == 1)
    await world.put(replace(victim, status=replace(victim.status, state=TaskState.FAILED)))
    await asyncio.sleep(5)
    assert unfinished_by_run(world) == {0: 2, 1: 2}
    await asyncio.sleep(2 * MINUTE)
    assert runs(world)[0] == 2


@pytest.mark.parametrize(("rule", "left"), [("forbid", {0: 2, 1: 2}), ("replace", {2: 2})])
async def test_a_new_overlap_rule_takes_effect_when_the_next_run_is_due(
    world: World, rule: str, left: dict[int, int]
) -> None:
    """Until then, runs that already overlap continue."""
    world.agents.works_s = 600
    service = await job(world, overlap="allow")
    await asyncio.sleep(2.4 * MINUTE)
    before = world.services.get(service.id)
    labels = before.spec.labels | {extension_labels.SCHEDULE_OVERLAP: rule}
    spec = replace(before.spec, labels=labels)
    await world.services.update(service.id, before.version.index, spec)
    await asyncio.sleep(5)
    assert unfinished_by_run(world) == {0: 2, 1: 2}
    await asyncio.sleep(MINUTE)
    assert unfinished_by_run(world) == left


async def test_with_overlap_replace_the_next_run_ends_the_previous_run(world: World) -> None:
    world.agents.works_s = 600
    await job(world, overlap="replace", history="1")
    await asyncio.sleep(3.5 * MINUTE)
    assert unfinished_by_run(world) == {2: 2}
    assert {t.job_iteration.index for t in world.tasks() if t.job_iteration} == {1, 2}


async def test_a_new_leader_starts_a_job_once_for_all_missed_runs(world: World) -> None:
    service = await job(world)
    await asyncio.sleep(1.5 * MINUTE)
    await world.leader.kill()
    await asyncio.sleep(10 * MINUTE)
    world.leader.start()
    await asyncio.sleep(5)
    assert runs(world) == {0: 2, 1: 2}
    following = status(world, service).next_execution
    assert following is not None
    assert following > LoopClock().now()


async def test_an_updated_job_waits_for_its_schedule_unless_it_is_forced(world: World) -> None:
    service = await job(world, every="@yearly")
    await asyncio.sleep(5)
    await world.update(service, image="web:2")
    await asyncio.sleep(5)
    assert world.tasks() == []
    await world.update(service, task={"force_update": 1})
    await until(world.store, lambda view: len(runs(world)) == 1, "runs now")
    await asyncio.sleep(5)
    due = status(world, service).next_execution
    assert due is not None
    assert (due.month, due.day) == (1, 1)
    await world.update(service, labels={})  # a job without a schedule runs at once
    await until(world.store, lambda view: runs(world) == {1: 2}, "a run, and no history")
    assert status(world, service).next_execution is None


async def test_invalid_schedule_labels_are_refused(world: World) -> None:
    for labels, why in (
        ({extension_labels.SCHEDULE: "@daily"}, "is for jobs, and this service is replicated"),
        ({extension_labels.SCHEDULE_OVERLAP: "allow"}, "shoal.schedule is missing"),
        ({extension_labels.SCHEDULE: "soon"}, "schedule 'soon' is not valid"),
        (
            {extension_labels.SCHEDULE: "@daily", extension_labels.SCHEDULE_OVERLAP: "maybe"},
            "use forbid, allow",
        ),
        (
            {extension_labels.SCHEDULE: "@daily", extension_labels.SCHEDULE_HISTORY: "-1"},
            "number from 0 to 100",
        ),
    ):
        with pytest.raises(Invalid, match=why):
            await world.create(labels=labels)


@pytest.mark.parametrize("history", ["0", "3"])
async def test_an_overlapped_run_fills_each_of_its_slots_once(world: World, history: str) -> None:
    world.agents.works_s = 20
    service = await job(world, "@yearly", overlap="allow", history=history, total=3, at_once=1)
    seen = {}
    for step in range(30):
        if step < 2:
            await world.update(service, task={"force_update": step + 1})
        await asyncio.sleep(5)
        seen |= {task.id: (task.job_iteration.index, task.slot) for task in world.tasks()}
        assert set(unfinished_by_run(world).values()) <= {1}
    assert sorted(seen.values()) == [(run, slot) for run in (0, 1) for slot in (1, 2, 3)]
    assert runs(world) == ({1: 3} if history == "0" else {0: 3, 1: 3})


async def test_more_completions_do_not_reopen_earlier_runs(world: World) -> None:
    service = await job(world, overlap="allow")
    await asyncio.sleep(2.5 * MINUTE)
    more = ReplicatedJob(total_completions=3, max_concurrent=3)
    await world.update(service, mode=ServiceMode(replicated_job=more))
    await asyncio.sleep(MINUTE)
    assert (runs(world)[0], runs(world)[2]) == (2, 3)


@pytest.mark.parametrize("loss", [{"state": NodeState.DOWN}, {"availability": Availability.DRAIN}])
async def test_an_overlapped_run_leaves_only_a_lost_node(
    world: World, loss: dict[str, Any]
) -> None:
    world.agents.works_s = 150
    await job(world, overlap="allow", history="9", total=1)
    await asyncio.sleep(1.5 * MINUTE)
    [first] = world.tasks()
    await asyncio.sleep(MINUTE)
    await world.node(first.node_id, **loss)
    await asyncio.sleep(5 * MINUTE)
    [done] = [t for t in world.tasks() if has_completed(t) and not t.job_iteration.index]
    assert (done.node_id != first.node_id) == ("state" in loss)


async def test_more_completions_wait_for_the_next_run(world: World) -> None:
    service = await job(world)
    await until(world.store, lambda _: sum(map(has_completed, world.tasks())) == 2, "a run")
    more = ReplicatedJob(total_completions=3, max_concurrent=3)
    await world.update(service, mode=ServiceMode(replicated_job=more))
    await until(world.store, lambda _: 1 in runs(world), "the next run")
    assert runs(world) == {0: 2, 1: 3}
    assert status(world, service).skipped_at is None


@pytest.mark.parametrize("overlap", ["forbid", "allow"])
async def test_a_forced_run_says_that_it_stops_another(world: World, overlap: str) -> None:
    world.agents.works_s = 100
    service, said = await job(world, "@yearly", overlap=overlap), []
    for number, pause_s in enumerate((10, 1000, 0), 1):
        await world.update(service, task={"force_update": number})
        said.append("that run is stopped" in "".join(world.services.warnings(service.id)))
        await asyncio.sleep(pause_s)
    assert said == [False, overlap == "forbid", False]
