"""Tests the way back of services with one directory that are too large for full passes."""

import asyncio

from msgspec.structs import replace

from common.model.mounts import DriverConfig, Mount, VolumeOptions
from common.model.service import ReplicatedService, ServiceMode, UpdateConfig
from common.model.task import ContainerSpec, TaskState
from manager.orchestrator import replicated, way_back
from manager.orchestrator.slot_tracker import LARGE
from tests.support import build
from tests.support.fakes.fake_agents import image_of

ON_A_SERVER = VolumeOptions(driver_config=DriverConfig(name="nfs"))
MOUNT = Mount(type="volume", source="data", target="/data", volume_options=ON_A_SERVER)


async def create(world, replicas):
    spec = replace(build.task_spec(), container_spec=ContainerSpec(image="web:1", mounts=(MOUNT,)))
    web = await world.create(replicas=replicas, task=spec, update=UpdateConfig(parallelism=1))
    await world.all_running(web, replicas)
    await asyncio.sleep(120)
    return web


async def test_no_added_replica_gets_the_earlier_release_on_touched_files(world, monkeypatch):
    monkeypatch.setattr(replicated, "NEW_PER_PASS", LARGE)
    web = await create(world, 2)
    world.agents.fails["web:2"] = TaskState.FAILED
    await world.update(web, image="web:2")
    await world.state(web, "paused")
    await world.update(web, mode=ServiceMode(replicated=ReplicatedService(replicas=LARGE + 10)))
    await asyncio.sleep(1)
    added = [task for task in world.tasks() if task.slot > 2]
    assert len({task.slot for task in added}) == LARGE + 8
    assert set(map(image_of, added)) == {"web:2"}


async def test_a_restart_does_not_read_all_slots_for_each_one(world, monkeypatch):
    def has_touched_files(context, slot):
        asked.append(slot.key)
        return really_ask(context, slot)

    web = await create(world, LARGE + 10)
    asked, really_ask = [], way_back.has_touched_files
    monkeypatch.setattr(way_back, "has_touched_files", has_touched_files)
    await world.update(web, task={"force_update": 1})
    await asyncio.sleep(2000)
    assert world.services.get(web.id).update_status.state == "completed"
    assert len(asked) < LARGE * LARGE / 2
