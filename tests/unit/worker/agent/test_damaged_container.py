"""Tests a task whose container's record is damaged: it continues, and never runs twice."""

import datetime as dt
from types import SimpleNamespace

import pytest

from common.model.container import ContainerConfig, HostConfig
from common.model.task import TaskState
from worker.agent.executor import EngineExecutor
from worker.agent.task_states import TaskStep, final_task_state, next_step
from worker.engine.model.container import (
    Container,
    ContainerRecord,
    ContainerState,
    RecordCorruption,
)

TASK = "0123456789abcdefghijklmno"


def container(**state):
    record = ContainerRecord(
        id="a" * 64,
        name="web",
        created_at=dt.datetime(2026, 1, 2, tzinfo=dt.UTC),
        image_id="",
        config=ContainerConfig(),
        host_config=HostConfig(),
        path="",
        args=(),
        owner=TASK,
        damage=RecordCorruption(error="container.json is damaged"),
    )
    return Container(record, ContainerState(**state))


def observe_task(found):
    engine = SimpleNamespace(list=lambda all: [found], find=lambda _: found)
    executor = EngineExecutor(engine, None, None, None, None, peers=None, sockets=None)
    assert executor.task_ids() == [TASK]
    return executor.container_state(TASK)


def test_a_task_continues_while_its_damaged_container_runs():
    seen = observe_task(container(status="running", pid=7))
    assert next_step(TaskState.RUNNING, TaskState.RUNNING, seen) is TaskStep.WATCH


@pytest.mark.parametrize(("code", "state"), [(0, TaskState.COMPLETE), (1, TaskState.FAILED)])
def test_the_exit_code_of_a_damaged_container_decides_its_tasks_state(code, state):
    seen = observe_task(container(status="exited", exit_code=code))
    assert next_step(TaskState.RUNNING, TaskState.RUNNING, seen) is TaskStep.REPORT_EXITED
    assert final_task_state(seen)[0] is state


def test_a_damaged_container_that_cannot_start_fails_its_task():
    seen = observe_task(container())
    assert next_step(TaskState.STARTING, TaskState.RUNNING, seen) is TaskStep.REPORT_EXITED
    assert final_task_state(seen) == (
        TaskState.FAILED,
        "task: container failed: container.json is damaged",
    )
