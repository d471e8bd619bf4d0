"""Tests what a move refuses or waits for, before it copies files."""

import pytest

from common.errors import Conflict
from common.model.node import NodeState
from common.model.task import Task, TaskState
from common.protocol.local_volumes import OFFER
from manager.specs.backup_job_names import backup_job_name
from tests.unit.manager.volume_operations.disks import Disks, other
from tests.unit.manager.volume_operations.scenarios import with_backups


async def test_a_move_is_refused_if_another_volume_of_the_service_is_lost(disks: Disks) -> None:
    [home] = disks.where(await disks.create("db", "data", "wal"))
    await disks.delete(home, "wal")
    with pytest.raises(Conflict, match="volume wal has lost its files"):
        await disks.move("data", other(home))


async def test_a_move_waits_for_the_end_of_the_backup_that_it_stops(
    disks: Disks, monkeypatch: pytest.MonkeyPatch
) -> None:
    world, plays = disks.world, disks.world.agents._next
    world.agents.works_s = 1000
    db = await with_backups(disks)
    [home], job = disks.where(db), world.services.get(backup_job_name("db"))

    def backup_runs() -> bool:
        return any(task.status.state is TaskState.RUNNING for task in world.tasks(job.id))

    def stops_slowly(view, task: Task) -> tuple[TaskState, float]:
        state, wait_s = plays(view, task)
        return state, wait_s + 10 * (task.service_id == job.id)

    await disks.update(job, task={"force_update": 1})
    assert backup_runs()
    monkeypatch.setattr(world.agents, "_next", stops_slowly)
    disks.refuses = lambda request: request.action == OFFER and backup_runs()
    await disks.move("data", other(home))
    assert disks.where(db) == [other(home)]


async def test_a_move_from_a_lost_node_points_to_the_diagnosis_of_its_service(disks: Disks) -> None:
    db = await disks.create()
    [home] = disks.where(db)
    await disks.node(home, state=NodeState.DOWN)
    with pytest.raises(Conflict, match=r"which is down; .* see: shoal why db$"):
        await disks.move("data", other(home))
