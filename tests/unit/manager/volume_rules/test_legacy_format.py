"""Tests the migration of the homes that release 0.3.0 stores."""

import random

import pytest

from common.model.extension_labels import STACK, VOLUMES
from common.model.node import Node, NodeState, VolumeInventory
from common.model.volume import VolumeHome, VolumeRecord
from tests.unit.manager.volume_operations.disks import NODES, Disks
from tests.unit.manager.volume_operations.scenarios import as_earlier_release, work_as


@pytest.mark.parametrize("seed", range(25))
async def test_no_task_moves_at_the_upgrade_or_at_its_next_update(disks: Disks, seed) -> None:
    rng = random.Random(seed)
    await as_earlier_release(disks)
    services = []
    for number in range(5):
        labels = rng.choice([{}, {STACK: "shop"}, {STACK: "shop"}, {VOLUMES: "home"}])
        source = rng.choice(["a", "b", f"own{number}", f"s{number}-{{{{.Task.Slot}}}}"])
        replicas = rng.choice([1, 1, 3])
        services.append(await disks.create(f"s{number}", source, replicas=replicas, labels=labels))
    away = rng.choice([*NODES, "", ""])
    if away:
        await disks.node(away, state=NodeState.DOWN)
    view, homes = disks.world.store.view(), disks.homes.list()
    assert view.find(VolumeHome)
    assert not view.find(VolumeRecord), "a manager of release 0.3.0 may still have to lead"
    tasks = {task.id: (task.node_id, task.desired_state) for task in disks.world.tasks()}

    await work_as(disks)
    view = disks.world.store.view()
    assert {task.id: (task.node_id, task.desired_state) for task in disks.world.tasks()} == tasks
    assert not view.find(VolumeHome)
    assert [node.volumes for node in view.find(Node)] == [VolumeInventory()] * 3
    assert {(h.volume, h.service, h.node) for h in disks.homes.list()} >= {
        (h.volume, h.service, h.node) for h in homes
    }

    if away:
        await disks.node(away, state=NodeState.READY)
    for service in services:
        first = disks.where(service)[0]
        await disks.update(service)
        assert disks.where(service)[0] == first


async def test_a_split_stack_keeps_its_placement_and_is_told(disks: Disks) -> None:
    await as_earlier_release(disks)
    web = await disks.create("web", "uploads", replicas=3, labels={STACK: "shop"})
    worker = await disks.create("worker", "uploads", labels={STACK: "shop"})
    places = disks.where(web), disks.where(worker)
    assert sorted(places[0]) == list(NODES)
    await work_as(disks)
    await disks.update(web)
    await disks.update(worker)
    assert (disks.where(web), disks.where(worker)) == places
    assert "has different files in its volume uploads on n1, n2 and n3" in disks.why(web)


async def test_the_label_home_does_not_choose_among_split_files(disks: Disks) -> None:
    await as_earlier_release(disks)
    web = await disks.create("web", "uploads", replicas=2, labels={STACK: "shop"})
    worker = await disks.create("worker", "uploads", labels={STACK: "shop"})
    await work_as(disks)
    places = disks.where(web), disks.where(worker)
    await disks.update(web, labels={STACK: "shop", VOLUMES: "home"})
    await disks.update(web)
    assert (disks.where(web), disks.where(worker)) == places
    assert "has different files" in disks.world.services.warnings(web.id)[0]
    await disks.homes.set("uploads", places[0][1])
    await disks.rest()
    assert (disks.where(web) + disks.where(worker), disks.why(web)) == ([places[0][1]] * 3, "")
