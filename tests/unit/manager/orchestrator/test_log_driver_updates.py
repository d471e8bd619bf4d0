"""Tests that tasks are replaced when their service no longer has a log driver of its own."""

import asyncio

from msgspec.structs import replace

from common.model.cluster import ClusterSpec, TaskDefaults
from common.model.service import ReplicatedService, ServiceMode, UpdateConfig
from common.model.task import SECOND, LogDriver, TaskState
from tests.support import build
from tests.support.fakes.fake_agents import running
from tests.unit.manager.orchestrator.conftest import World


async def test_a_service_without_its_log_driver_gets_new_tasks(world: World) -> None:
    default = LogDriver(name="syslog", options={"tag": "all"})
    spec = ClusterSpec(name="default", task_defaults=TaskDefaults(log_driver=default))
    await world.put(build.cluster(spec=spec))
    web = await world.create(update=UpdateConfig(monitor=0), log_driver=LogDriver(name="json-file"))
    await world.all_running(web, 1)
    await world.update(web, task={"log_driver": None})
    await world.state(web, "completed")
    assert [task.spec.log_driver for task in running(world.tasks())] == [default]


async def test_a_rollback_also_replaces_tasks_with_the_failed_log_driver(world: World) -> None:
    config = UpdateConfig(parallelism=1, delay=60 * SECOND, failure_action="rollback")
    web = await world.create(replicas=3, update=config)
    await world.all_running(web, 3)
    await world.update(web, task={"log_driver": LogDriver(name="syslog")})
    await asyncio.sleep(70)  # two tasks are new
    new = next(task for task in running(world.tasks()) if task.spec.log_driver is not None)
    ended = replace(new.status, state=TaskState.FAILED, timestamp=new.status.timestamp)
    await world.put(replace(new, status=ended))
    await world.state(web, "rollback_completed")
    assert [task.spec.log_driver for task in running(world.tasks())] == [None] * 3


async def test_tasks_with_the_default_log_driver_stay_when_the_service_is_autoscaled(
    world: World,
) -> None:
    driver = LogDriver(name="syslog")
    spec = ClusterSpec(name="default", task_defaults=TaskDefaults(log_driver=driver))
    await world.put(build.cluster(spec=spec))
    web = await world.create(update=UpdateConfig(monitor=0), log_driver=driver)
    await world.all_running(web, 1)
    await world.update(web, task={"log_driver": None})
    web = await world.state(web, "completed")
    (task,) = running(world.tasks())
    mode = ServiceMode(replicated=ReplicatedService(replicas=2))
    await world.put(replace(web, spec=replace(web.spec, mode=mode)))  # as the autoscaler does
    await world.all_running(web, 2)
    await asyncio.sleep(60)
    assert task.id in [one.id for one in running(world.tasks())]
