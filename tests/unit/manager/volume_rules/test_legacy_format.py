"""Tests the migration of what releases before 0.4.0 have stored about volumes."""

import random

import pytest

from common.model.extension_labels import STACK, VOLUMES
from common.model.node import Node, NodeState, VolumeInventory
from common.model.service import Service
from common.model.volume import VolumeHome, VolumeRecord
from tests.unit.manager.volume_operations.disks import NODES, Disks
from tests.unit.manager.volume_operations.scenarios import data_of_release


@pytest.mark.sweep
@pytest.mark.parametrize("release", ["0.2.0", "0.3.0"])
@pytest.mark.parametrize("seed", range(12))
async def test_no_task_moves_at_the_upgrade_or_at_its_next_update(disks, seed, release) -> None:
    rng = random.Random(seed)
    services = []
    async with data_of_release(disks, release):
        for number in range(5):
            at_home = {VOLUMES: "home"} if release == "0.3.0" else {}
            labels = rng.choice([{}, {STACK: "shop"}, {STACK: "shop"}, at_home])
            source = rng.choice(["a", "b", f"own{number}", f"s{number}-{{{{.Task.Slot}}}}"])
            replicas = rng.choice([1, 1, 3])
            service = await disks.create(f"s{number}", source, replicas=replicas, labels=labels)
            services.append(service)
        away = rng.choice([*NODES, "", ""])
        if away:
            await disks.node(away, state=NodeState.DOWN)
        tasks = {task.id: (task.node_id, task.desired_state) for task in disks.world.tasks()}

    view = disks.world.store.view()
    assert {task.id: (task.node_id, task.desired_state) for task in disks.world.tasks()} == tasks
    assert view.find(VolumeRecord)
    assert not view.find(VolumeHome)
    assert all(node.volumes == VolumeInventory() for node in view.find(Node) if node.id != away)

    if away:
        await disks.node(away, state=NodeState.READY)
    for service in services:
        first = disks.where(service)[0]
        await disks.update(service)
        assert disks.where(service)[0] == first


async def join_stack(disks: Disks, *services: Service) -> None:
    """Make a stack of services that were placed one by one, as releases before 0.4.0 did."""
    for service in services:
        await disks.update(service, labels={STACK: "shop"})


async def test_running_services_of_0_2_0_get_their_homes(disks: Disks) -> None:
    async with data_of_release(disks, "0.2.0"):
        await disks.create("one", constraints=["node.id==n1"])
        two = await disks.create("two", constraints=["node.id==n2"])
        await disks.update(two, constraints=[])
    homes = {home.service: home.node for home in disks.homes.list()}
    assert homes == {"one": "n1", "two": "n2"}
    await disks.update(two)
    assert disks.where(two) == ["n2"]


async def test_ended_tasks_of_0_2_0_show_where_earlier_files_are(disks: Disks) -> None:
    async with data_of_release(disks, "0.2.0"):
        db = await disks.create()
        [home] = disks.where(db)
        await disks.node(home, state=NodeState.DOWN)
    assert f"files of its volume data are on {home}" in disks.why(db)


async def test_a_split_stack_keeps_its_placement_and_is_told(disks: Disks) -> None:
    async with data_of_release(disks):
        web = await disks.create("web", "uploads", replicas=3)
        worker = await disks.create("worker", "uploads")
        await join_stack(disks, web, worker)
        places = disks.where(web), disks.where(worker)
    assert sorted(places[0]) == list(NODES)
    await disks.update(web)
    await disks.update(worker)
    assert (disks.where(web), disks.where(worker)) == places
    assert "has different files in its volume uploads on n1, n2 and n3" in disks.why(web)


async def test_the_label_home_names_the_split_files_that_stay_behind(disks: Disks) -> None:
    async with data_of_release(disks):
        web = await disks.create("web", "uploads", replicas=2)
        worker = await disks.create("worker", "uploads")
        await join_stack(disks, web, worker)
    places = disks.where(web), disks.where(worker)
    await disks.update(web, labels={STACK: "shop", VOLUMES: "home"})
    await disks.update(web)
    assert (disks.where(web), disks.where(worker)) == ([places[0][0]] * 2, places[1])
    assert f"uploads are on {places[0][1]}" in disks.world.services.warnings(web.id)[0]
    await disks.homes.set("uploads", places[0][1])
    await disks.rest()
    assert (disks.where(web) + disks.where(worker), disks.why(web)) == ([places[0][1]] * 3, "")
