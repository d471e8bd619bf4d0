"""Tests what the request for a deployment has changed by the time of its answer."""

from common.model.deployment import DeploymentRequest
from common.model.extension_labels import DEPENDS_ON
from common.model.service import Service
from common.model.task import TaskState
from manager.deployments.contents import spec_image
from tests.support import build
from tests.unit.manager.api.conftest import World
from tests.unit.manager.api.stack_specs import shop, web


async def deploy(world: World, version: int) -> set[str]:
    """Return the images that the services have after the request. No deployer runs here."""
    stack = shop(
        web("s_api", f"api:{version}"),
        web("s_migrate", f"migrate:{version}"),
        web("s_web", f"web:{version}", **{DEPENDS_ON: "migrate:completed"}),
    )
    await world.api.deployments.deploy(
        world.api.deployments.prepare(DeploymentRequest(stack=stack))
    )
    return {spec_image(service.spec) for service in world.store.view().all(Service)}


async def test_services_that_wait_for_nothing_have_their_specs_at_once(world: World) -> None:
    """A script may use them right after `stack deploy --detach`."""
    assert await deploy(world, 1) == {"api:1", "migrate:1", "web:1"}
    await world.put(build.task(world.api.services.get("s_web"), state=TaskState.RUNNING))
    assert await deploy(world, 2) == {"api:2", "migrate:2", "web:1"}
