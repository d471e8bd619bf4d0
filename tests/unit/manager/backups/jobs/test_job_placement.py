"""Tests the backups of a service whose tasks move to another node."""

import asyncio

from msgspec.structs import replace

from common.model.node import NodeState
from common.model.service import Service
from common.model.task import RestartPolicy, TaskState
from common.model.volume import CopyState, VolumeCopy, VolumeRecord
from tests.support import build
from tests.unit.manager.backups.jobs.job_cluster import (
    backup_template,
    database_settings,
    task_states,
    wait_for_job,
    world,
)
from tests.unit.manager.orchestrator.conftest import World

__all__ = ["world"]


async def move(world: World, service: Service) -> None:
    """Move a service to another node, by a constraint."""
    [node] = {task.node_id for task in world.tasks(service.id)}
    to = "n1" if node != "n1" else "n2"
    await world.update(
        service, task={"placement": build.task_spec(constraints=[f"node.id=={to}"]).placement}
    )


async def test_a_move_of_a_service_starts_no_backup_between_two_scheduled_ones(
    world: World,
) -> None:
    await world.services.create(backup_template())
    service = await world.create("db", **database_settings())
    made = await wait_for_job(world)
    await asyncio.sleep(3700)
    assert len(task_states(world, made)) == 1
    await move(world, service)
    await asyncio.sleep(600)
    assert len(task_states(world, made)) == 1
    await asyncio.sleep(3600)
    assert len(task_states(world, made)) == 2


async def test_a_node_that_was_away_during_a_backup_makes_it_when_it_returns(world: World) -> None:
    await world.services.create(backup_template())
    labels = {"shoal.loss_grace": "2h", "shoal.volumes": "per-node"}
    await world.create("db", replicas=2, **database_settings(**labels))
    made = await wait_for_job(world)
    await asyncio.sleep(60)
    node = world.tasks()[0].node_id
    await world.node(node, state=NodeState.DOWN)
    await asyncio.sleep(3700)
    assert len(task_states(world, made)) == 1
    await world.node(node, state=NodeState.READY)
    await asyncio.sleep(60)
    assert len(task_states(world, made)) == 2


async def test_a_move_of_a_service_does_not_repeat_a_failed_backup(world: World) -> None:
    world.agents.fails = {"restic:1": TaskState.FAILED}
    template = backup_template()
    limited = replace(template.task_template, restart_policy=RestartPolicy(max_attempts=1))
    await world.services.create(replace(template, task_template=limited))
    service = await world.create("db", **database_settings())
    made = await wait_for_job(world)
    await asyncio.sleep(3700)
    assert len(task_states(world, made)) == 2
    await move(world, service)
    await asyncio.sleep(600)
    assert len(task_states(world, made)) == 2


async def test_backups_go_on_after_a_forgotten_volume_has_moved_to_a_file_server(
    world: World,
) -> None:
    await world.services.create(backup_template())
    copies = tuple(VolumeCopy(node_id=f"n{n}", state=CopyState.MOUNTED) for n in (1, 2, 3))
    await world.put(VolumeRecord(id="data", copies=copies, key="forgotten", generation=2))
    await world.create("db", **database_settings())
    await wait_for_job(world)
