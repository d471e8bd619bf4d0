"""Tests which host name the tasks of a service with a volume get."""

import asyncio

import pytest
from msgspec.structs import replace

from common.model.deployment import SUCCEEDED, Deployment, DeploymentStep
from common.model.extension_labels import STACK
from common.model.mounts import Mount
from common.model.service import ReplicatedService, Service, ServiceMode, UpdateConfig
from common.model.task import ContainerSpec, ContainerStatus, Task, TaskState
from tests.support import build
from tests.support.fakes.fake_agents import running
from tests.unit.manager.orchestrator.conftest import World

DATA = Mount(type="volume", source="data", target="/data")
SOCKET = Mount(type="bind", source="/run/docker.sock", target="/var/run/docker.sock")
CONTAINER = ContainerSpec(image="mq:1", mounts=(DATA,))
CONTAINER_ID = "0123456789ab" + "c" * 52
DEPLOYMENT = Deployment(
    id="d", stack="shop", number=1, state=SUCCEEDED, steps=(DeploymentStep(name="shop_my_mq"),)
)


async def start(world: World, container: ContainerSpec = CONTAINER, replicas: int = 1) -> Service:
    service = await world.create(
        "shop_my_mq",
        labels={STACK: "shop"},
        replicas=replicas,
        update=UpdateConfig(monitor=0),
        task=replace(build.task_spec(), container_spec=container),
    )
    await world.all_running(service, replicas)
    return service


async def start_before_upgrade(world: World) -> tuple[Service, Task]:
    """Start a task without a host name, as releases before 0.6.0 did: it has no deployment yet."""
    service = await start(world)
    [task] = running(world.tasks())
    status = replace(task.status, container_status=ContainerStatus(container_id=CONTAINER_ID))
    await world.put(replace(task, status=status))
    await asyncio.sleep(60)
    assert hostnames(world) == [""]
    await world.put(DEPLOYMENT)
    return service, running(world.tasks())[0]


async def scale(world: World, service: Service, replicas: int) -> None:
    await world.update(service, mode=ServiceMode(replicated=ReplicatedService(replicas=replicas)))
    await world.all_running(service, replicas)
    await asyncio.sleep(60)


def hostnames(world: World) -> list[str]:
    tasks = sorted(running(world.tasks()), key=lambda task: task.slot)
    return [task.spec.container_spec.hostname for task in tasks if task.spec.container_spec]


@pytest.mark.parametrize(
    ("container", "replicas", "wanted"),
    [
        (CONTAINER, 1, ["my-mq"]),
        (CONTAINER, 2, ["", ""]),
        (replace(CONTAINER, hostname="given"), 1, ["given"]),
        (replace(CONTAINER, mounts=()), 1, [""]),
        (replace(CONTAINER, mounts=(replace(DATA, read_only=True),)), 1, [""]),
        (replace(CONTAINER, mounts=(DATA, SOCKET)), 1, [""]),
    ],
)
async def test_a_single_replica_with_a_volume_is_named_after_its_service(
    world: World, container: ContainerSpec, replicas: int, wanted: list[str]
) -> None:
    await world.put(DEPLOYMENT)
    await start(world, container, replicas)
    assert hostnames(world) == wanted


async def test_a_stack_of_dockers_client_gets_no_name(world: World) -> None:
    await start(world)
    assert hostnames(world) == [""]


async def test_the_name_makes_no_task_outdated_and_stays_with_its_slot(world: World) -> None:
    await world.put(DEPLOYMENT)
    service = await start(world)
    [task] = running(world.tasks())
    await scale(world, service, 2)
    assert task.id in [each.id for each in running(world.tasks())]
    await world.update(service, image="mq:2")
    await world.all_running(service, 2, "mq:2")
    assert hostnames(world) == ["my-mq", ""]


async def test_a_deployed_task_goes_on_and_its_successors_get_its_name(world: World) -> None:
    service, task = await start_before_upgrade(world)
    await scale(world, service, 1)
    assert [each.id for each in running(world.tasks())] == [task.id]
    await world.update(service, image="mq:2")
    await world.all_running(service, 1, "mq:2")
    assert hostnames(world) == [CONTAINER_ID[:12]]
    await scale(world, service, 0)
    await scale(world, service, 1)
    assert hostnames(world) == [CONTAINER_ID[:12]]


async def test_a_crash_right_after_the_upgrade_keeps_the_name(world: World) -> None:
    service, task = await start_before_upgrade(world)
    await world.put(replace(task, status=replace(task.status, state=TaskState.FAILED)))
    await world.all_running(service, 1)
    assert hostnames(world) == [CONTAINER_ID[:12]]
