"""Tests which slot stays if a lower one has no task, and the numbers matter."""

import pytest

from common.model.mounts import Mount
from common.model.task import ContainerSpec, TaskState
from manager.orchestrator.reconcile_state import TaskPlan, should_run
from manager.orchestrator.replicated import plan_replicas
from tests.support import build
from tests.unit.manager.orchestrator.decisions import context, past, task, tasks_of

NUMBERED, PLAIN = "web:{{.Task.Slot}}", "web:1"
VOLUME = Mount(type="volume", source="data", target="/data")
WITH_HOME = ContainerSpec(image=PLAIN, mounts=(VOLUME,))
STOPPED = past("n1", was_stopped=True)


def slots_after_pass(image, slots, *, evicts_first):
    service = build.service(image=image, replicas=1)
    tasks = tasks_of(service, slots)
    task_plan = TaskPlan(tasks)
    if evicts_first:
        task_plan.set_desired_state(tasks[0], TaskState.SHUTDOWN)
    plan_replicas(context(service), task_plan)
    return sorted(task.slot for task in task_plan.tasks() if should_run(task))


@pytest.mark.parametrize(("image", "slots"), [(NUMBERED, [1, 2]), (PLAIN, [2])])
def test_a_slot_that_is_lost_beside_a_surplus_one_is_refilled_if_its_number_matters(image, slots):
    assert slots_after_pass(image, [task("lost"), task("n2")], evicts_first=True) == slots


def test_that_holds_after_a_failed_attempt_of_an_update_too():
    first = [task("lost", age=100), past("n1", "failed", age=20)]
    assert slots_after_pass(NUMBERED, [first, task("n2")], evicts_first=True) == [1, 2]


def test_a_higher_slot_that_has_long_since_taken_the_place_keeps_it():
    assert slots_after_pass(NUMBERED, [past("n1"), task("n2")], evicts_first=False) == [2]


@pytest.mark.parametrize("image", [NUMBERED, PLAIN])
def test_a_lost_slot_comes_before_one_that_was_scaled_away_during_a_stop(image):
    slots = [task("lost"), past("n2", was_stopped=True)]
    assert slots_after_pass(image, slots, evicts_first=True) == [1]


@pytest.mark.parametrize(
    ("options", "slots", "removed"),
    [
        ({"image": NUMBERED}, [task("n1"), task("n2"), STOPPED], [2, 3]),
        ({"container_spec": WITH_HOME}, [task("n1"), task("n2"), STOPPED], [2, 3]),
        ({"image": PLAIN}, [task("n1"), task("n2"), STOPPED], [2]),
        ({"image": NUMBERED}, [STOPPED, task("n1"), task("n2")], [3]),
        ({"image": NUMBERED}, [task("n1"), STOPPED, task("n2")], [2, 3]),
        ({"image": NUMBERED}, [task("n1"), task("n2"), past("n1")], [2]),
    ],
)
def test_scaling_down_removes_higher_stopped_slots_if_the_numbers_matter(options, slots, removed):
    service = build.service(replicas=1, **options)
    task_plan = TaskPlan(tasks_of(service, slots))
    plan_replicas(context(service), task_plan)
    gone = (task for task in task_plan.tasks() if task.desired_state is TaskState.REMOVE)
    assert sorted(task.slot for task in gone) == removed
