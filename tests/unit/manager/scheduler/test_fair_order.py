"""Services that wait for the same room take turns."""

from unittest.mock import patch

from msgspec.structs import replace

from common.model.task import TaskState
from manager.scheduler import scheduler
from manager.scheduler.fair_order import in_turns
from manager.scheduler.nodeset import NodeSet
from tests.support import build
from tests.unit.manager.scheduler.world import World


async def waiting(replicas, *names):
    world = World()
    services = [build.service(name, memory=build.GIB) for name in names]
    await world.put(*services)
    for service in services:
        await world.run(service, range(1, replicas + 1))
    return world, services


def placed(world, services):
    return [sum(world.spread(service).values()) for service in services]


async def test_places_that_come_one_by_one_go_to_the_service_with_the_fewest():
    world, services = await waiting(3, "a", "b", "c")
    for number in range(1, 7):
        await world.put(build.node(f"n{number}", memory=build.GIB))
        counts = placed(world, services)
        assert (sum(counts), max(counts) - min(counts) <= 1) == (number, True)


async def test_large_services_share_evenly_with_few_searches():
    world, services = await waiting(200, "a", "b")
    with patch.object(scheduler, "place_tasks", wraps=scheduler.place_tasks) as searches:
        await world.put(build.node("n1", memory=200 * build.GIB))
    counts = placed(world, services)
    assert sum(counts) == 200
    assert min(counts) >= 90
    assert searches.call_count < 100


async def test_without_reservations_pinned_tasks_come_before_a_pass_can_end():
    world, service = World(), build.service("web")
    free = build.task(service, slot=1, state=TaskState.NEW)
    bound = replace(build.task(service, slot=2, state=TaskState.NEW), node_id="n1")
    await world.put(service, free, bound)
    turns = in_turns(world.store.view(), NodeSet(), [free.id, bound.id], lambda _: False)
    assert turns == [[bound.id, free.id]]
