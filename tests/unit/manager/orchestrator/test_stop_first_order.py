"""Tests that a new task waits for the end of the old one, however long its preparation took."""

import pytest

from common.model.service import UpdateConfig
from common.model.task import Task, TaskState
from manager.store.store import View
from tests.support.fakes.fake_agents import until
from tests.unit.manager.orchestrator.conftest import World


async def test_a_task_with_a_large_image_starts_only_after_the_old_one_has_stopped(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The image is pulled for three minutes. Then the old task takes 5 s to stop."""
    world.agents.stops_s = 5.0
    usual = world.agents._next

    def slow(view: View, task: Task) -> tuple[TaskState, float]:
        state, wait_s = usual(view, task)
        return state, 180.0 if state is TaskState.READY is not task.status.state else wait_s

    monkeypatch.setattr(world.agents, "_next", slow)
    web = await world.create(update=UpdateConfig(monitor=0))
    await world.all_running(web, 1)
    (old,) = world.tasks()
    await world.update(web, image="web:2")

    def may_start(view: View) -> bool:
        new = (task for task in view.find(Task) if task.id != old.id)
        return any(task.desired_state is TaskState.RUNNING for task in new)

    view = await until(world.store, may_start, "the new task may start")
    (ended,) = (task for task in view.find(Task) if task.id == old.id)
    assert ended.status.state is TaskState.SHUTDOWN
