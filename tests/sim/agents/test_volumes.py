"""Tests cluster volumes between a leader's dispatcher and its nodes."""

import asyncio
import os
from pathlib import Path

from msgspec.structs import replace

from common.model.base import Object
from common.model.secret import Secret, SecretSpec
from common.model.task import Task, TaskState, VolumeAttachment
from common.model.volume import ClusterVolume, PublishState, PublishStatus, VolumeSecret
from tests.support import build
from tests.support.fakes.fake_agents import until
from tests.support.fakes.fake_storage import FakeStorage
from tests.support.simulation.agents_world import AgentsWorld, Machine


async def test_a_node_mounts_a_volume_only_while_it_is_published(tmp_path: Path) -> None:
    """A new leader continues the steps that its predecessor began."""
    world = AgentsWorld(tmp_path, seed=1, nodes=2)
    machine = world.machines[0]
    machine.storage = storage = FakeStorage()

    async def put(state: PublishState) -> None:
        status = PublishStatus(node_id=machine.id, state=state)
        await world.store.update(lambda tx: tx.put(build.volume(publish_status=(status,))))

    def state() -> PublishState:
        (found,) = world.store.view().find(ClusterVolume)
        return found.publish_status[0].state

    async with world.running():
        await put(PublishState.PENDING_PUBLISH)
        await asyncio.sleep(10)
        assert storage.calls == []
        await put(PublishState.PUBLISHED)
        await asyncio.sleep(10)
        assert storage.calls == ["NodeStageVolume", "NodePublishVolume"]
        storage.broken.add("NodeUnstageVolume")
        await put(PublishState.PENDING_NODE_UNPUBLISH)
        await asyncio.sleep(10)
        assert state() is PublishState.PENDING_NODE_UNPUBLISH
        await world.end_term()
        storage.broken.clear()
        await asyncio.sleep(60)
        world.lead()
        await until(world.store, lambda _: state() is PublishState.PENDING_UNPUBLISH)


async def test_a_storage_plugin_gets_a_changed_secret_at_once(tmp_path: Path) -> None:
    """The plugin could not mount the volume with the old secret."""
    world = AgentsWorld(tmp_path, seed=1, nodes=1)
    machine = world.machines[0]
    machine.storage = storage = FakeStorage()
    storage.broken.add("NodeStageVolume")

    async def put(object: Object) -> None:
        await world.store.update(lambda tx: tx.put(object))

    async with world.running():
        await put(Secret(id="s", spec=SecretSpec(name="Key", data=b"old")))
        status = PublishStatus(node_id=machine.id, state=PublishState.PUBLISHED)
        volume = build.volume(publish_status=(status,))
        secrets = (VolumeSecret(key="password", secret="Key"),)
        await put(replace(volume, spec=replace(volume.spec, secrets=secrets)))
        await asyncio.sleep(3600)
        assert storage.requests["NodeStageVolume"]["secrets"] == {"password": "old"}
        await put(Secret(id="s", spec=SecretSpec(name="Key", data=b"new")))
        await asyncio.sleep(1)
        assert storage.requests["NodeStageVolume"]["secrets"] == {"password": "new"}


async def test_after_a_reboot_a_task_whose_volume_was_removed_fails(tmp_path: Path) -> None:
    """After `volume rm --force`, running containers keep the volume, but it is not mounted again.

    If a volume exists, but its storage plugin does not run yet, the task waits.
    """
    world = AgentsWorld(tmp_path, seed=1, nodes=2)
    storage = FakeStorage()
    tasks = {}

    async def create(machine: Machine, name: str) -> None:
        status = PublishStatus(node_id=machine.id, state=PublishState.PUBLISHED)
        volume = build.volume(name, publish_status=(status,))
        await world.store.update(lambda tx: tx.put(volume))
        has = VolumeAttachment(id=volume.id, source=name, target="/data")
        tasks[name] = await world.create(machine, volumes=(has,))
        await world.until_state(tasks[name], TaskState.RUNNING)

    for machine in world.machines:
        machine.storage = storage
    one, other = world.machines
    async with world.running():
        await create(one, "gone")
        await create(one, "kept")
        # this node has no other volume, so it gets an empty list of volumes
        await create(other, "only")
        removed = [f"volume-{name}" for name in ("gone", "only")]
        await world.store.update(lambda tx: [tx.delete(ClusterVolume, id) for id in removed])
        await asyncio.sleep(60)
        assert {world.state(id) for id in tasks.values()} == {TaskState.RUNNING}
        storage.is_there = False
        for machine in world.machines:
            await machine.stop()
            machine.engine.reboot()
            machine.boot_id = "second"
            machine.start()
        for name in ("gone", "only"):
            task = await world.until_state(tasks[name], TaskState.FAILED)
            assert task.status.err == f"volume {name} is not on this node any more: it was removed"
        await asyncio.sleep(3600)
        assert world.task(tasks["kept"]).status.boot_id == "first"
        storage.is_there = True
        await world.until(lambda: world.task(tasks["kept"]).status.boot_id == "second")
        assert world.state(tasks["kept"]) is TaskState.RUNNING


async def test_tasks_without_volumes_do_not_wait_for_hanging_volumes(tmp_path: Path) -> None:
    world = AgentsWorld(tmp_path, seed=1, nodes=1)
    (machine,) = world.machines
    machine.storage = FakeStorage()
    create = machine.engine.create

    async def hanging(task: Task) -> None:
        if task.volumes:
            await asyncio.Event().wait()
        await create(task)

    machine.engine.create = hanging  # type: ignore[method-assign]
    status = PublishStatus(node_id=machine.id, state=PublishState.PUBLISHED)
    volume = build.volume("data", "multi", "all", publish_status=(status,))
    has = VolumeAttachment(id=volume.id, source="data", target="/data")
    async with world.running():
        await world.store.update(lambda tx: tx.put(volume))
        for _ in range(2 * (os.cpu_count() or 1)):
            await world.create(machine, volumes=(has,))
        await asyncio.sleep(60)
        await world.until_state(await world.create(machine), TaskState.RUNNING)
