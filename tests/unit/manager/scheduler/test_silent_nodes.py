"""A node that does not answer gets a task only if it has its volume, or no other node takes it."""

import pytest

from common.model.volume import PublishState
from tests.support import build
from tests.unit.manager.scheduler.cluster_volumes import set_publish_state
from tests.unit.manager.scheduler.world import World, nodes


@pytest.fixture
async def world() -> World:
    world = World()
    await world.put(*nodes(3))
    world.silent.add("n1")
    return world


@pytest.mark.parametrize(
    "options",
    [{}, {"preferences": ["node.labels.zone"]}, {"labels": {"shoal.strategy": "pack"}}],
)
async def test_other_nodes_get_the_tasks(world, options):
    web = build.service("web", **options)
    await world.put(web)
    await world.run(web, range(1, 7))
    assert sum(world.spread(web).values()) == 6
    assert "n1" not in world.spread(web)


@pytest.mark.parametrize("options", [{"max_replicas": 1}, {"memory": 5 * build.GIB}])
async def test_a_silent_node_takes_what_has_no_other_room(world, options):
    web = build.service("web", **options)
    await world.run(web, (1, 2, 3, 4))
    assert [world.where(web, slot) for slot in (3, 4)] == ["n1", ""]
    assert "on 3 nodes" in world.why(web, 4)


async def test_a_node_that_answers_again_is_used_again_also_among_many(world):
    """The scheduler keeps the order of the nodes for a service whose search was long."""
    await world.put(*nodes(40))
    web = build.service("web")
    for slot in range(1, 79):
        await world.run(web, (slot,))
    assert "n1" not in world.spread(web)
    world.silent.clear()
    await world.run(web, (79, 80))
    assert world.spread(web)["n1"] == 2


async def test_a_task_goes_to_the_silent_node_that_has_its_cluster_volume():
    world, db = World(), build.service("db", container_spec=build.with_volumes("data"))
    await world.put(build.node("n1", zone="a"), build.volume())
    await world.run(db)
    await set_publish_state(world, PublishState.PUBLISHED)
    await world.put(build.node("n2", zone="a"))
    await world.end("task-db-1")
    world.silent.add("n1")
    await world.run(db, (2,))
    assert world.where(db, 2) == "n1"
