"""Tests when an update begins, and how it ends if no task has tried its spec."""

import pytest

from common.model.mounts import Mount
from common.model.service import UpdateConfig
from common.model.task import ContainerSpec, TaskState
from manager.orchestrator import update, update_steps
from manager.orchestrator.reconcile_state import TaskPlan
from tests.unit.manager.orchestrator.decisions import (
    context,
    past,
    released,
    task,
    tasks_of,
    unplaced,
)

LOST = task("removed", "orphaned", image="1")


@pytest.mark.parametrize(
    ("slots", "replicas", "begins"),
    [
        pytest.param([task(image="1")], 1, True, id="an old task runs"),
        pytest.param([task("n1", "failed", image="1")], 1, True, id="it has just crashed"),
        pytest.param([task("lost", image="1")], 1, True, id="its node is down"),
        pytest.param([LOST, LOST], 2, False, id="all were lost, as in a restored cluster"),
        pytest.param([LOST, task(image="1")], 2, True, id="one was left"),
        pytest.param([task("", "new", image="1", waits_for="db")], 1, True, id="it is held back"),
        pytest.param([task()], 1, False, id="it has the spec"),
        pytest.param([task(image="1")], 0, False, id="no replica is wanted"),
    ],
)
def test_an_update_begins_if_it_has_a_task_to_replace(slots, replicas, begins):
    service = released("1+", "2", replicas=replicas)
    task_plan = TaskPlan(tasks_of(service, slots))
    begun = update_steps.begin(context(service), task_plan, lambda _: True)
    assert update.is_in_progress(begun) == begins


def test_no_update_begins_for_the_held_tasks_of_a_first_release():
    service = released("1", "2", replicas=1)
    task_plan = TaskPlan(tasks_of(service, [task("", "new", image="1", waits_for="db")]))
    assert update_steps.begin(context(service), task_plan, lambda _: True) is service


@pytest.mark.parametrize(
    ("settings", "slots", "lacks_node", "state"),
    [
        pytest.param({}, [task()], False, "completed", id="its spec has run"),
        pytest.param({}, [unplaced()], False, "updating", id="its task has no node"),
        pytest.param({"global_": True}, [past()], True, "updating", id="its node is away"),
        pytest.param({"global_": True}, [past()], False, None, id="no node suits it any more"),
        pytest.param({"replicas": 0}, [past()], False, None, id="it is scaled to 0"),
        pytest.param({"replicas": 0}, [past()], True, None, id="also while a node is away"),
    ],
)
def test_an_untried_update_goes_on_unless_the_service_is_switched_off(
    settings, slots, lacks_node, state
):
    service = released("1+", "2", state="updating", **settings)
    task_plan = TaskPlan(tasks_of(service, slots))
    known = context(service, lacks_node=lacks_node)
    status = update_steps.advance(known, task_plan, lambda _: True).update_status
    assert (status and status.state) == state


@pytest.mark.parametrize("age", [10, 30])
def test_of_two_new_tasks_in_a_slot_the_one_that_runs_is_kept(age):
    service = released("1+", "2", state="updating", replicas=1)
    runs, prepares = tasks_of(service, [[task(age=20), task("n2", "preparing", age=age)]])
    task_plan = TaskPlan([runs, prepares])
    update_steps.advance(context(service), task_plan, lambda _: True)
    desired = {one.id: one.desired_state for one in task_plan.tasks()}
    assert desired == {runs.id: TaskState.RUNNING, prepares.id: TaskState.SHUTDOWN}


VOLUME = Mount(type="volume", source="data", target="/data")


@pytest.mark.parametrize(
    ("order", "mounts", "old", "is_kept"),
    [
        pytest.param("start-first", (), unplaced(image="1"), True, id="start-first counts on it"),
        pytest.param("stop-first", (), unplaced(image="1"), False, id="stop-first does not"),
        pytest.param("start-first", (VOLUME,), unplaced(image="1"), False, id="both would write"),
        pytest.param("start-first", (), unplaced(image="2"), False, id="an earlier attempt"),
        pytest.param("stop-first", (), task("n1", "preparing", image="1"), True, id="on a node"),
    ],
)
def test_an_old_task_without_a_node_is_kept_only_as_the_way_back(order, mounts, old, is_kept):
    settings = {
        "update": UpdateConfig(order=order),
        "container_spec": ContainerSpec(image="1", mounts=mounts),
    }
    service = released("1+", "2", "3", state="updating", **settings)
    [waiting] = tasks_of(service, [old])
    task_plan = TaskPlan([waiting])
    known = context(service, before=context(released("1+", **settings)))
    update_steps.advance(known, task_plan, lambda _: True)
    active = task_plan.slots()[1].active
    assert [one.spec for one in active if one.id != waiting.id] == [service.spec.task_template]
    assert (waiting in active) is is_kept


@pytest.mark.parametrize(
    ("ended", "goes_on"), [("completed", "updating"), ("rollback_completed", "rollback_started")]
)
def test_an_old_task_that_turns_up_later_continues_what_has_ended(ended, goes_on):
    service = released("1", "2+", state=ended, replicas=2)
    task_plan = TaskPlan(tasks_of(service, [task(), task("n2", image="1")]))
    advanced = update_steps.advance(context(service), task_plan, lambda _: True)
    assert update.state_of(advanced) == goes_on


@pytest.mark.parametrize(("age", "count"), [(0, 1), (1, 2)])
def test_the_next_attempt_is_younger_than_the_task_that_went_back(age, count):
    """With stop-first, only the older task of a slot starts. Of two equals, both might."""
    service = released("1+", "2", state="updating")
    slot = [past("", "shutdown", age=5), unplaced(image="1", age=age)]
    task_plan = TaskPlan(tasks_of(service, [slot]))
    known = context(service, before=context(released("1+")))
    update_steps.advance(known, task_plan, lambda _: True)
    assert len(task_plan.slots()[1].active) == count
