"""Tests updates of services whose tasks take long to stop."""

from common.model.service import UpdateConfig
from common.model.task import SECOND, ContainerSpec
from tests.unit.manager.orchestrator.conftest import World


async def test_an_update_waits_for_old_tasks_with_a_long_stop_grace_period(world: World) -> None:
    """Each old task takes 15 minutes to stop, which is longer than an update usually waits."""
    world.agents.stops_s = 900.0
    container = ContainerSpec(image="web:1", stop_grace_period=1200 * SECOND)
    web = await world.create(update=UpdateConfig(monitor=0), container_spec=container)
    await world.all_running(web, 1)
    await world.update(web, image="web:2")
    await world.state(web, "completed")
    assert world.images(web) == ["web:2"]
