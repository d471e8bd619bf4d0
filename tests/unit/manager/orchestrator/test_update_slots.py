"""Tests which slots an update has to replace, and which failures count against it."""

import pytest

from common.model.service import UpdateConfig
from manager.orchestrator import update, update_failures, update_slots
from manager.orchestrator.reconcile_state import TaskPlan
from tests.unit.manager.orchestrator.decisions import context, past, released, task, tasks_of

# The update to image 2 began 35 seconds ago.
OLD = task(image="1", age=100)
OLD_CRASH = past("n1", "failed", image="1", age=20)
CRASH = past("n1", "failed", age=20)
EARLIER_CRASH = past("n1", "failed", age=50)


@pytest.mark.parametrize(
    ("tasks", "state", "is_replaced"),
    [
        pytest.param([OLD], "updating", True, id="it has not been tried"),
        pytest.param([OLD, task(state="starting")], "updating", False, id="its new task starts"),
        pytest.param([OLD, CRASH], "updating", False, id="its new task has failed"),
        pytest.param([OLD, past(age=20)], "updating", True, id="its new task was withdrawn"),
        pytest.param([OLD, OLD_CRASH], "updating", True, id="another spec has failed"),
        pytest.param([OLD, EARLIER_CRASH], "updating", True, id="an earlier update has failed"),
        pytest.param([OLD, EARLIER_CRASH], "", True, id="and this one has yet to begin"),
        pytest.param(
            [CRASH, task(image="1", age=10)], "updating", True, id="it has gone back since"
        ),
        pytest.param([task(leaving=True), CRASH], "updating", False, id="its move has failed"),
        pytest.param([OLD_CRASH], "updating", False, id="a restart will fill it"),
    ],
)
def test_an_old_task_is_replaced_unless_this_update_has_failed_beside_it(tasks, state, is_replaced):
    service = released("1+", "2", state=state)
    assert update_slots.needs_replacement(context(service), tasks_of(service, [tasks])) == (
        is_replaced
    )


def state_after(tasks, **settings):
    service = released("1+", "2", state="updating", **settings)
    task_plan = TaskPlan(tasks_of(service, [tasks]))
    judged = update_failures.apply_failure_action(context(service), task_plan, lambda _: None)
    return update.state_of(judged)


@pytest.mark.parametrize(
    ("tasks", "has_failed"),
    [
        pytest.param([OLD, CRASH], True, id="a new task crashes"),
        pytest.param([CRASH, task(age=10)], True, id="and its restart runs"),
        pytest.param([past("n1", "failed", age=20, ran_s=600)], False, id="after its watch"),
        pytest.param([OLD_CRASH], False, id="a restart with the old spec crashes"),
        pytest.param([OLD, EARLIER_CRASH], False, id="it crashed in an earlier update"),
        pytest.param([task(front_error="502", age=50)], True, id="its front rejects it"),
        pytest.param([past(front_error="502", age=50)], False, id="and did so earlier"),
        pytest.param([task(front_error="502", image="1")], False, id="it rejects an old task"),
    ],
)
@pytest.mark.parametrize(
    ("action", "state"), [("pause", "paused"), ("rollback", "rollback_started")]
)
def test_only_its_own_tasks_fail_an_update(tasks, has_failed, action, state):
    found = state_after(tasks, update=UpdateConfig(failure_action=action))
    assert found == (state if has_failed else "updating")
