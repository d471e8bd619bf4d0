"""Tests when a global job counts as completed for the services that depend on it."""

from msgspec.structs import replace

from common.model import extension_labels
from common.model.node import Availability
from common.model.service import GlobalJob, ServiceMode
from tests.support import build
from tests.support.fakes.fake_agents import until
from tests.unit.manager.orchestrator.conftest import World


async def test_a_drained_node_does_not_hold_up_the_dependents(full_world: World) -> None:
    world = full_world
    mode = ServiceMode(global_job=GlobalJob())
    await world.services.create(replace(build.service("setup").spec, mode=mode))
    await until(world.store, lambda _: len(world.tasks()) == 3, "the job starts")
    await world.node("n3", availability=Availability.DRAIN)
    web = await world.create(replicas=1, labels={extension_labels.DEPENDS_ON: "setup:completed"})
    await world.all_running(web, 1)
