"""Tests what a partial deployment takes over from the running one that it overtakes."""

import pytest
from msgspec.structs import replace

from common.model.deployment import Deployment, DeploymentRequest
from common.model.extension_labels import DEPENDS_ON
from common.model.service import ReplicatedService, ServiceMode, ServiceSpec
from common.model.stack import StackSpec
from common.model.task import TaskState
from manager.deployments import history
from tests.support import build
from tests.unit.manager.api.conftest import World, world

__all__ = ["world"]


def scaled(spec: ServiceSpec, replicas: int | None) -> ServiceSpec:
    return replace(spec, mode=ServiceMode(replicated=ReplicatedService(replicas=replicas)))


def release(version: int, *named: str, replicas: int | None = None) -> StackSpec:
    """Return a stack in which only `web` waits, for `migrate`. `replicas` are those of `web`."""
    api, mail, migrate = (
        build.service(f"s_{name}", image=f"{name}:{version}").spec
        for name in ("api", "mail", "migrate")
    )
    web = build.service("s_web", image=f"web:{version}", labels={DEPENDS_ON: "migrate:completed"})
    specs = (api, mail, migrate, scaled(web.spec, replicas))
    if not named:
        return StackSpec(name="s", services=specs)
    return StackSpec(
        name="s",
        services=tuple(spec for spec in specs if spec.name in named),
        left_out=tuple(spec for spec in specs if spec.name not in named),
    )


def latest(world: World) -> Deployment:
    return history.list_deployments(world.store.view(), "s")[0]


async def deploy(world: World, stack: StackSpec) -> None:
    deployments = world.api.deployments
    request = DeploymentRequest(stack=stack, prune=stack.left_out is None)
    await deployments.deploy(deployments.prepare(request))


async def release_web(world: World) -> ServiceSpec:
    """Do what the deployer does when the migration has completed."""
    running = latest(world)
    assert [step.name for step in running.steps if step.is_pending] == ["s_web"]
    await world.store.update(lambda tx: world.api.deployments.apply_steps(tx, running, ["s_web"]))
    return world.api.services.get("s_web").spec


async def scale_web(world: World, replicas: int) -> None:
    web = world.api.services.get("s_web")
    await world.api.services.update(web.id, web.version.index, scaled(web.spec, replicas))


@pytest.fixture(autouse=True)
async def first_release(world: World) -> None:
    """Only a service that has had a task is held."""
    await deploy(world, release(1))
    await world.put(build.task(world.api.services.get("s_web"), state=TaskState.RUNNING))


async def test_only_held_and_awaited_steps_are_taken_over(world: World) -> None:
    await deploy(world, release(2))
    await deploy(world, release(3, "s_api"))
    # The update of `mail` goes on by itself, and must not fail or delay this deployment.
    assert {step.name for step in latest(world).steps} == {"s_api", "s_migrate", "s_web"}


async def test_nothing_is_taken_over_if_no_step_is_held(world: World) -> None:
    await deploy(world, release(2))
    await release_web(world)
    await deploy(world, release(3, "s_api"))
    assert [step.name for step in latest(world).steps] == ["s_api"]


@pytest.mark.parametrize(("in_file", "expected"), [(None, 5), (2, 2)])
async def test_a_held_service_keeps_its_scale_unless_its_file_has_a_number(
    world: World, in_file: int | None, expected: int
) -> None:
    await deploy(world, release(2, replicas=in_file))
    await deploy(world, release(3, "s_api"))
    await scale_web(world, 5)
    web = await release_web(world)
    assert web.task_template.container_spec.image == "web:2"
    assert web.mode.replicated.replicas == expected


async def test_the_scale_of_a_carried_service_outlives_the_next_deployment(world: World) -> None:
    await deploy(world, release(2))
    await deploy(world, release(3, "s_api"))
    await release_web(world)
    await scale_web(world, 5)
    await deploy(world, release(4))
    assert (await release_web(world)).mode.replicated.replicas == 5
