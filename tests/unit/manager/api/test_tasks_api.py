"""Tests which task runs a command for a service."""

import pytest

from common.errors import Conflict
from common.model.task import TaskState
from tests.support import build
from tests.unit.manager.api.conftest import World


@pytest.mark.parametrize(
    ("states", "expect"),
    [
        ((TaskState.STARTING, TaskState.RUNNING, TaskState.RUNNING), 2),
        ((TaskState.FAILED, TaskState.STARTING, TaskState.PREPARING), 2),
        ((TaskState.READY, TaskState.SHUTDOWN), None),
    ],
    ids=["one that runs", "one that is not healthy yet", "nothing runs"],
)
async def test_a_command_for_a_service_runs_in_a_running_or_starting_task(
    world: World, states: tuple[TaskState, ...], expect: int | None
) -> None:
    service = build.service("web", replicas=len(states))
    tasks = [build.task(service, slot=slot, state=state) for slot, state in enumerate(states, 1)]
    await world.put(service, *tasks)
    if expect is None:
        with pytest.raises(Conflict, match="no task of service web is running"):
            world.api.tasks.find_running("web")
    else:
        assert world.api.tasks.find_running("web").slot == expect
