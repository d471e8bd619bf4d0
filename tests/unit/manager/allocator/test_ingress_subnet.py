"""Tests that no overlay gets the first subnet of the node pool, which is for published ports."""

from msgspec.structs import replace

from common.model.node import NodeStatus
from tests.support import build
from tests.unit.manager.allocator.world import World


async def test_the_subnet_for_published_ports_stays_taken_when_a_new_node_is_removed() -> None:
    world = World()
    new = replace(build.node("a", index=0), status=NodeStatus())
    await world.put(build.cluster(), new)
    world.new_leader()
    await world.delete(new)
    await world.put(build.network("own", subnets=["10.192.0.0/24"]))
    assert "addresses of the nodes' containers" in world.network("network-own").allocation_error
