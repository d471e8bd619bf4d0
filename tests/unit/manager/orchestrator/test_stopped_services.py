"""Tests what `stack stop` does to the tasks of a service, and to its update."""

import pytest
from msgspec.structs import replace

from common.model.task import TaskState
from manager.orchestrator import stopped_services, update
from manager.orchestrator.reconcile_state import TaskPlan
from tests.unit.manager.orchestrator.decisions import NOW, ago, context, released, task, tasks_of

HELD_UNTIL = ago(-10)


def stop(service, slots, held_until=None):
    """Return the state of the update and the plan. Its dependents stop by `held_until`."""
    service = replace(service, stopped_at=NOW)
    task_plan = TaskPlan(tasks_of(service, slots))
    written = stopped_services.plan_stop(context(service, stop_held_until=held_until), task_plan)
    return update.state_of(written), task_plan


@pytest.mark.parametrize(
    ("state", "is_kept"),
    [("running", True), ("starting", True), ("preparing", False), ("failed", False)],
)
@pytest.mark.parametrize("held_until", [None, HELD_UNTIL], ids=["its turn", "held"])
def test_only_processes_wait_for_the_services_that_depend_on_them(state, is_kept, held_until):
    _, task_plan = stop(released("1+"), [task(state=state)], held_until)
    [planned] = task_plan.tasks()
    stays = is_kept and held_until is not None
    assert planned.desired_state is (TaskState.RUNNING if stays else TaskState.SHUTDOWN)
    assert planned.was_stopped == (not stays and state != "failed")
    assert task_plan.wake_at == held_until


@pytest.mark.parametrize(
    ("images", "state", "ends_as"),
    [
        pytest.param("1+ 2", "updating", "updating", id="an untried spec goes on after the start"),
        pytest.param("1+ 2+", "updating", "completed", id="a proven one needs no more watching"),
        pytest.param("1 2", "rollback_started", "rollback_completed", id="nor does a rollback"),
        pytest.param("1+ 2+", "paused", "paused", id="a failure is not forgotten"),
        pytest.param("1+ 2", "rollback_paused", "rollback_paused", id="nor that of a rollback"),
        pytest.param("1+", "", "", id="there is no update"),
    ],
)
def test_an_update_ends_no_sooner_than_the_tasks_that_it_was_to_replace(images, state, ends_as):
    service, slots = released(*images.split(), state=state), [task(image="1")]
    assert stop(service, slots, HELD_UNTIL)[0] == state
    assert stop(service, slots)[0] == ends_as


def test_the_rollback_of_a_stack_ends_with_the_stop_too():
    service = released("1+", "2", state="updating")
    service = replace(service, revision=replace(service.revision, cause="rollback"))
    assert stop(service, [task(image="1")])[0] == "completed"
