"""Tests what the agent does next for a task in each state."""

import pytest
from msgspec.structs import replace

from common.model.task import ContainerStatus, TaskState, TaskStatus
from common.reason_codes import Cause, Reason
from worker.agent.task_states import (
    ObservedContainer,
    TaskStep,
    final_task_state,
    has_container_changed,
    next_step,
)

KILLED = "out of memory: process web (pid 7) was killed"
S = TaskState


def observed(state: str, **more: object) -> ObservedContainer:
    return ObservedContainer(id="c", state=state, **more)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("state", "desired", "container", "expect"),
    [
        pytest.param(S.ASSIGNED, S.RUNNING, None, TaskStep.ACCEPT, id="new"),
        pytest.param(S.ACCEPTED, S.RUNNING, None, TaskStep.PREPARE, id="accepted"),
        pytest.param(S.PREPARING, S.RUNNING, None, TaskStep.PREPARE, id="crashed while preparing"),
        pytest.param(
            S.PREPARING,
            S.RUNNING,
            observed("created"),
            TaskStep.REPORT_READY,
            id="container created",
        ),
        pytest.param(
            S.ACCEPTED,
            S.RUNNING,
            observed("created"),
            TaskStep.REPORT_READY,
            id="container created earlier",
        ),
        pytest.param(S.READY, S.READY, observed("created"), TaskStep.WAIT, id="start is delayed"),
        pytest.param(S.READY, S.RUNNING, observed("created"), TaskStep.START, id="start is due"),
        pytest.param(
            S.READY, S.COMPLETE, observed("created"), TaskStep.START, id="a job starts too"
        ),
        pytest.param(
            S.STARTING, S.RUNNING, observed("created"), TaskStep.START, id="crashed at start"
        ),
        pytest.param(
            S.STARTING, S.RUNNING, observed("running"), TaskStep.REPORT_RUNNING, id="started"
        ),
        pytest.param(
            S.STARTING,
            S.RUNNING,
            observed("running", health="starting"),
            TaskStep.WATCH,
            id="not healthy",
        ),
        pytest.param(
            S.STARTING,
            S.RUNNING,
            observed("running", health="healthy"),
            TaskStep.REPORT_RUNNING,
            id="healthy",
        ),
        pytest.param(
            S.RUNNING,
            S.RUNNING,
            observed("running", health="unhealthy"),
            TaskStep.STOP_UNHEALTHY,
            id="unhealthy",
        ),
        pytest.param(S.RUNNING, S.RUNNING, observed("paused"), TaskStep.WATCH, id="paused is live"),
        pytest.param(S.RUNNING, S.RUNNING, observed("running"), TaskStep.WATCH, id="running"),
        pytest.param(S.RUNNING, S.COMPLETE, observed("running"), TaskStep.WATCH, id="a job runs"),
        pytest.param(S.RUNNING, S.RUNNING, observed("exited"), TaskStep.REPORT_EXITED, id="ended"),
        pytest.param(S.RUNNING, S.RUNNING, None, TaskStep.REPORT_MISSING, id="removed by somebody"),
        pytest.param(S.RUNNING, S.SHUTDOWN, observed("running"), TaskStep.STOP, id="has to stop"),
        pytest.param(
            S.RUNNING, S.SHUTDOWN, observed("exited"), TaskStep.REPORT_SHUTDOWN, id="stopped"
        ),
        pytest.param(S.ASSIGNED, S.SHUTDOWN, None, TaskStep.REPORT_SHUTDOWN, id="never begun"),
        pytest.param(
            S.SHUTDOWN,
            S.SHUTDOWN,
            observed("exited"),
            TaskStep.WAIT,
            id="stopped task keeps its log",
        ),
        pytest.param(
            S.SHUTDOWN,
            S.REMOVE,
            observed("exited"),
            TaskStep.REMOVE,
            id="removed task loses its container",
        ),
        pytest.param(S.FAILED, S.REMOVE, None, TaskStep.WAIT, id="failed task without container"),
        pytest.param(
            S.COMPLETE,
            S.RUNNING,
            observed("exited"),
            TaskStep.WAIT,
            id="complete task is not restarted",
        ),
        pytest.param(
            S.FAILED, S.SHUTDOWN, observed("running"), TaskStep.STOP, id="started by somebody"
        ),
    ],
)
def test_state_and_container_decide_the_next_step_of_a_task(
    state: TaskState, desired: TaskState, container: ObservedContainer | None, expect: TaskStep
) -> None:
    assert next_step(state, desired, container) is expect


def test_a_new_pid_or_address_of_a_running_task_is_reported() -> None:
    reported = TaskStatus(
        state=S.RUNNING,
        container_status=ContainerStatus(container_id="c", pid=7),
        node_address="10.0.0.2",
    )
    same = observed("running", pid=7, node_address="10.0.0.2")
    assert not has_container_changed(reported, same)
    # A node that has lost its database takes the leader's status, which must not stay.
    assert has_container_changed(reported.with_cause(Cause(Reason.RESTARTING)), same)
    assert not has_container_changed(reported, None)
    assert not has_container_changed(reported, observed("exited"))
    for other in (replace(same, pid=8), replace(same, node_address="10.0.0.3")):
        assert has_container_changed(reported, other)
        assert next_step(S.RUNNING, S.RUNNING, other, moved=True) is TaskStep.REPORT_RUNNING
        assert next_step(S.RUNNING, S.SHUTDOWN, other, moved=True) is TaskStep.STOP
    sick = replace(same, pid=8, health="starting")
    assert next_step(S.STARTING, S.RUNNING, sick, moved=True) is TaskStep.WATCH


def test_running_tasks_are_started_again_after_a_reboot() -> None:
    ended = observed("exited", exit_code=137)
    assert next_step(S.RUNNING, S.RUNNING, ended, revive=True) is TaskStep.START
    assert next_step(S.RUNNING, S.SHUTDOWN, ended, revive=True) is TaskStep.REPORT_SHUTDOWN
    assert next_step(S.FAILED, S.RUNNING, ended, revive=True) is TaskStep.WAIT


@pytest.mark.parametrize(
    ("container", "state", "words"),
    [
        pytest.param(observed("exited"), S.COMPLETE, "", id="exit code 0"),
        pytest.param(
            observed("exited", exit_code=2), S.FAILED, "non-zero exit (2)", id="exit code 2"
        ),
        pytest.param(
            observed("exited", exit_code=137, oom_killed=True),
            S.FAILED,
            "task: non-zero exit (137): out of memory",
            id="out of memory",
        ),
        pytest.param(
            observed("exited", exit_code=137, oom_killed=True, error=KILLED),
            S.FAILED,
            f"task: non-zero exit (137): {KILLED}",
            id="out of memory with process name",
        ),
        pytest.param(
            observed("exited", error="no such file"), S.FAILED, "no such file", id="error"
        ),
    ],
)
def test_exit_code_and_errors_decide_the_final_state_of_a_task(
    container: ObservedContainer, state: TaskState, words: str
) -> None:
    found, reason = final_task_state(container)
    assert found is state
    assert reason.endswith(words)
