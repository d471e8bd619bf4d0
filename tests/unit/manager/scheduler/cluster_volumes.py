"""Reads and changes the cluster volumes of a scheduler's store."""

from msgspec.structs import replace

from common.model.volume import ClusterVolume, PublishState
from tests.unit.manager.scheduler.world import World


def volume(world: World, name: str = "data") -> ClusterVolume:
    found = world.store.view().get(ClusterVolume, f"volume-{name}")
    assert found is not None
    return found


async def set_publish_state(world: World, state: PublishState, name: str = "data") -> None:
    """Act like the storage plugin and the nodes."""
    found = volume(world, name)
    statuses = tuple(replace(each, state=state) for each in found.publish_status)
    await world.put(replace(found, publish_status=statuses))
