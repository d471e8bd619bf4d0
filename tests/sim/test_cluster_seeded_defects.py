"""Adds faults to the code, and checks that the simulation of a whole cluster finds them."""

import dataclasses
import datetime as dt
from collections.abc import Callable, Collection

import pytest
from msgspec.structs import replace

from common.model.node import Node
from common.model.service import ReplicatedJob, ServiceMode
from common.model.task import Task, TaskState
from manager.allocator import allocations, allocator
from manager.allocator.id_pool import IdPool
from manager.orchestrator import jobs, orchestrator, update_steps
from manager.orchestrator.reconcile_state import ServiceContext, TaskPlan
from manager.orchestrator.slot_tracker import SlotTracker
from manager.orchestrator.task_reaper import Reaper
from manager.scheduler import task_resources
from manager.scheduler.scheduler import Scheduler
from manager.store.store import Tx
from tests.support.ci_sample import first_in_ci
from tests.support.simulation.cluster_chaos import run

Patch = pytest.MonkeyPatch
SEEDS = 12  # random runs for each defect; most are found by the first or second


def updates_take_all_at_once(patch: Patch) -> None:
    patch.setattr(update_steps, "is_busy", lambda *_: False)


def jobs_run_all_at_once(patch: Patch) -> None:
    right = jobs.plan_replicated_job

    def wrong(context: ServiceContext, task_plan: TaskPlan) -> None:
        job = context.service.spec.mode.replicated_job or ReplicatedJob()
        all_at_once = replace(job, max_concurrent=job.total_completions)
        spec = replace(context.service.spec, mode=ServiceMode(replicated_job=all_at_once))
        right(dataclasses.replace(context, service=replace(context.service, spec=spec)), task_plan)

    patch.setattr(jobs, "plan_replicated_job", wrong)


def addresses_are_free_when_a_task_is_told_to_stop(patch: Patch) -> None:
    def wrong(task: Task) -> bool:
        return max(task.status.state, task.desired_state) <= TaskState.RUNNING

    take = IdPool.allocate

    def lowest(self: IdPool, avoid: Collection[range] = ()) -> int | None:
        self._next = self._first
        return take(self, avoid)

    patch.setattr(allocator, "holds_addresses", wrong)
    patch.setattr(allocations, "holds_addresses", wrong)
    patch.setattr(IdPool, "allocate", lowest)


def host_ports_are_not_counted(patch: Patch) -> None:
    patch.setattr(task_resources, "_host_ports", lambda ports: ())


def old_tasks_are_never_deleted(patch: Patch) -> None:
    patch.setattr(Reaper, "_observe_task", lambda *_: None)


def changes_in_large_services_are_missed(patch: Patch) -> None:
    patch.setattr(orchestrator, "LARGE", 0)
    patch.setattr(SlotTracker, "record_task_change", lambda *_: None)


def a_loop_writes_without_end(patch: Patch) -> None:
    right, due = Scheduler.reconcile, dict[int, dt.datetime]()

    def wrong(self: Scheduler, tx: Tx, now: dt.datetime) -> None:
        right(self, tx, now)
        if now < due.get(id(self), now):
            return  # its own write has woken the loop
        due[id(self)] = now + dt.timedelta(seconds=1)
        node = tx.find(Node)[0]
        tx.put(replace(node, spec=replace(node.spec, labels={"seen": now.isoformat()})))

    patch.setattr(Scheduler, "reconcile", wrong)
    patch.setattr(Scheduler, "wake_at", property(lambda self: due.get(id(self))))


# These defects show in few runs, so their search begins with a seed that has found them.
FIRST_SEEDS = {host_ports_are_not_counted: 2, changes_in_large_services_are_missed: 6}


@pytest.mark.parametrize(
    ("defect", "words"),
    first_in_ci(
        (updates_take_all_at_once, "updated at once"),
        (jobs_run_all_at_once, "at once"),
        (addresses_are_free_when_a_task_is_told_to_stop, "belongs to"),
        (host_ports_are_not_counted, "belongs to"),
        (old_tasks_are_never_deleted, "still being removed"),
        (changes_in_large_services_are_missed, "wanted"),
        (a_loop_writes_without_end, "still writing"),
    ),
)
async def test_the_simulation_finds_an_added_defect(
    monkeypatch: Patch, defect: Callable[[Patch], None], words: str
) -> None:
    defect(monkeypatch)
    first = FIRST_SEEDS.get(defect, 0)
    for seed in range(first, first + SEEDS):
        if any(words in what for what in await run(seed, steps=40)):
            return
    pytest.fail(f"not found in {SEEDS} runs")
