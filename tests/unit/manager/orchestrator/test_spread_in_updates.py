"""Tests that an update leaves the tasks of a service as evenly spread as they were."""

from collections import Counter

import pytest

from common.model.service import UpdateConfig
from tests.support.fakes.fake_agents import running
from tests.unit.manager.orchestrator.conftest import World


@pytest.mark.parametrize("order", ["stop-first", "start-first"])
@pytest.mark.parametrize(("each", "parallelism"), [(1, 1), (3, 2)])
async def test_an_update_keeps_the_spread_over_nodes(
    full_world: World, order: str, each: int, parallelism: int
) -> None:
    other = await full_world.create("other", replicas=4, constraints=["node.id!=n1"])
    await full_world.all_running(other, 4)
    config = UpdateConfig(order=order, parallelism=parallelism, monitor=0)
    web = await full_world.create(replicas=3 * each, update=config)
    await full_world.all_running(web, 3 * each)
    await full_world.update(web, image="web:2")
    await full_world.state(web, "completed")
    found = Counter(task.node_id for task in running(full_world.tasks(web.id)))
    assert found == {"n1": each, "n2": each, "n3": each}


async def test_an_update_keeps_the_spread_over_zones(full_world: World) -> None:
    zones = {"n1": "a", "n2": "a", "n3": "b"}
    for id, zone in zones.items():
        await full_world.node(id, labels={"zone": zone})
    web = await full_world.create(replicas=2, preferences=["node.labels.zone"])
    await full_world.all_running(web, 2)
    await full_world.update(web, image="web:2")
    await full_world.state(web, "completed")
    assert {zones[task.node_id] for task in running(full_world.tasks(web.id))} == {"a", "b"}


@pytest.mark.parametrize("order", ["stop-first", "start-first"])
async def test_an_update_keeps_tasks_that_prefer_it_apart(full_world: World, order: str) -> None:
    zones = {"n1": "a", "n2": "a", "n3": "b"}
    for id, zone in zones.items():
        await full_world.node(id, labels={"zone": zone})
    await full_world.all_running(await full_world.create("db", constraints=["node.id==n3"]), 1)
    labels = {"shoal.apart.preferred": "web:node.labels.zone"}
    web = await full_world.create(replicas=2, labels=labels, update=UpdateConfig(order=order))
    await full_world.all_running(web, 2)
    await full_world.update(web, image="web:2")
    await full_world.state(web, "completed")
    assert {zones[task.node_id] for task in running(full_world.tasks(web.id))} == {"a", "b"}
