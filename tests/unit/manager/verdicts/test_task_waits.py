"""Tests what a waiting command says about tasks with which nothing is wrong."""

import datetime as dt

import pytest
from msgspec.structs import replace

from common.model.service import UpdateConfig, UpdateStatus
from common.model.task import SECOND, ContainerSpec, TaskState
from common.reason_codes import Reason
from manager.verdicts.progress import ProgressState, ServiceProgress
from manager.verdicts.task_waits import NOTICEABLE, describe_wait, with_wait
from tests.support import build
from tests.support.fakes.memory_proposer import memory_store

SLOW_TO_STOP = build.service(container_spec=ContainerSpec(image="a", stop_grace_period=90 * SECOND))


async def wait_of(service, task, *others, after=NOTICEABLE):
    store = memory_store()
    objects = build.node("n1", id="n1"), service, task, *others
    await store.update(lambda tx: [tx.put(each) for each in objects])
    stored = store.view().get(type(task), task.id)
    return describe_wait(store.view(), service, [stored], stored.updated_at + after)


@pytest.mark.parametrize(
    ("state", "reason", "words"),
    [
        (TaskState.PREPARING, Reason.NONE, "image"),
        (TaskState.STARTING, Reason.NONE, "health check"),
        (TaskState.STARTING, Reason.AWAITING_PORT, "listens"),
        (TaskState.STARTING, Reason.AWAITING_RESPONSE, "status check"),
    ],
)
async def test_a_wait_is_named_once_it_is_noticeable(state, reason, words):
    service = build.service()
    task = build.task(service, node="n1", state=state)
    task = replace(task, status=replace(task.status, reason_code=reason))
    assert words in await wait_of(service, task)
    assert not await wait_of(service, task, after=NOTICEABLE - dt.timedelta(seconds=1))


@pytest.mark.parametrize(
    ("state", "text"),
    [
        (TaskState.RUNNING, "waits for the earlier task to stop, for at most 90 s"),
        (TaskState.SHUTDOWN, ""),
    ],
)
async def test_the_limit_is_that_of_the_earlier_task(state, text):
    service = build.service()
    old = build.task(SLOW_TO_STOP, id="old", node="n1", state=state, desired=TaskState.SHUTDOWN)
    new = build.task(service, node="n1", state=TaskState.READY, desired=TaskState.READY)
    assert await wait_of(service, new, old) == text


@pytest.mark.parametrize(("state", "is_named"), [("updating", True), ("completed", False)])
async def test_the_delay_of_an_update_is_named(state, is_named):
    service = build.service(replicas=2, update=UpdateConfig(delay=30 * SECOND))
    service = replace(service, update_status=UpdateStatus(state=state))
    task = build.task(service, node="n1", state=TaskState.RUNNING)
    assert ("30 s after each task" in await wait_of(service, task)) is is_named


def explained(service, task_state, **fields):
    task = build.task(service, node="n1", state=task_state)
    progress = ServiceProgress("updating", service=service, tasks=[task], **fields)
    return with_wait(memory_store().view(), progress, task.updated_at + NOTICEABLE)


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"state": ProgressState.WAITING}, "updating: waits for its health check"),
        ({"state": ProgressState.WAITING, "reason": "its node is down"}, "updating"),
        ({"state": ProgressState.FAILED}, "updating"),
        ({"state": ProgressState.OVERTAKEN}, "updating"),
    ],
)
async def test_only_a_service_that_waits_without_a_reason_gets_one(fields, text):
    assert explained(build.service(), TaskState.STARTING, **fields).text == text


@pytest.mark.parametrize(
    ("state", "is_named"), [(ProgressState.LIVE, True), (ProgressState.READY, False)]
)
async def test_the_delay_is_named_after_the_last_task_too(state, is_named):
    service = build.service(update=UpdateConfig(delay=30 * SECOND))
    service = replace(service, update_status=UpdateStatus(state="updating"))
    progress = explained(service, TaskState.RUNNING, state=state)
    assert ("30 s after each task" in progress.reason) is is_named
