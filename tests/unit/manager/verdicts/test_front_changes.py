"""Tests how long the verdict on a release waits for a front that changes, too."""

import pytest
from msgspec.structs import replace

from common.model.extension_labels import DEPENDS_ON, ROUTE, STACK
from common.model.service import UpdateConfig, UpdateStatus
from common.model.task import TaskState, TaskStatus
from common.reason_codes import Reason
from manager.verdicts import front_changes
from tests.support import build
from tests.support.fakes.memory_proposer import memory_store

APP = build.service("shop_app", labels={STACK: "shop"}, update=UpdateConfig(order="start-first"))
LABELS = {STACK: "shop", ROUTE: "shop.example.com:80", DEPENDS_ON: "shop_app"}
FRONT = build.service("shop_nginx", labels=LABELS, image="nginx:2", replicas=2)
OLD = build.task(FRONT, spec=build.task_spec("nginx:1"), spec_version=None, state=TaskState.RUNNING)


async def view_with(task, update_state="updating"):
    """The other replica of the front is up to date, and runs."""
    front = replace(FRONT, update_status=UpdateStatus(state=update_state))
    other = build.task(FRONT, slot=2, state=TaskState.RUNNING)
    store = memory_store()
    await store.update(lambda tx: [tx.put(each) for each in (APP, front, task, other)])
    return store.view()


@pytest.mark.parametrize(
    ("update_state", "task", "is_awaited"),
    [
        ("updating", OLD, True),
        ("completed", OLD, True),
        ("paused", OLD, False),
        ("updating", build.task(FRONT, state=TaskState.PENDING), True),
        ("updating", build.task(FRONT, state=TaskState.STARTING), True),
        ("updating", build.task(FRONT, state=TaskState.RUNNING), False),
        ("updating", build.task(FRONT, desired=TaskState.SHUTDOWN), False),
        ("completed", build.task(FRONT, state=TaskState.STARTING), False),
    ],
    ids=[
        "old task",
        "update not begun",
        "paused",
        "new task without a node",
        "new task starts",
        "only monitored",
        "new task given up",
        "restart",
    ],
)
async def test_a_front_is_awaited_until_its_new_tasks_run(update_state, task, is_awaited):
    view = await view_with(task, update_state)
    assert front_changes.is_under_way(view, {APP.id}) is is_awaited
    assert not front_changes.is_under_way(view, {APP.id, FRONT.id})


@pytest.mark.parametrize(
    ("state", "reason", "fails", "awaits_health"),
    [
        (TaskState.STARTING, Reason.AWAITING_RESPONSE, True, False),
        (TaskState.STARTING, Reason.AWAITING_HEALTH, False, True),
        (TaskState.STARTING, Reason.NONE, False, True),
        (TaskState.STARTING, Reason.BOOTING, False, False),
        (TaskState.PREPARING, Reason.NONE, False, False),
    ],
)
async def test_what_keeps_the_new_task_of_a_front_from_running(state, reason, fails, awaits_health):
    status = TaskStatus(state=state, reason_code=reason.value)
    view = await view_with(build.task(FRONT, status=status))
    assert front_changes.fails_its_check(view, [FRONT.id]) is fails
    assert front_changes.awaits_health(view, [FRONT.id]) is awaits_health
