"""The labels shoal.api and shoal.api.stacks: what they grant, and to which tasks."""

import asyncio
import contextlib

import pytest
from msgspec.structs import replace

from common.asyncio_tasks import race
from common.errors import Forbidden, Invalid, Unavailable
from common.model.access_control import AccessRole, Caller
from common.model.base import Annotations
from common.model.extension_labels import API, API_STACKS, BACKUP, STACK
from common.model.mounts import Mount
from common.model.service import Service, ServiceSpec
from common.model.task import ContainerSpec, Task, TaskState, TaskStatus
from manager.backups.jobs.job_specs import backup_job_spec
from manager.queries.task_api_access import task_identity
from manager.specs.api_socket_labels import granted_identity
from manager.specs.outdated_tasks import is_task_outdated
from node.membership.peer_api import task_api_relay
from tests.support import build
from tests.unit.manager.api.conftest import World


def spec(role: str | None, stacks: str | None = None, own: str | None = None) -> ServiceSpec:
    labels = {API: role, API_STACKS: stacks, STACK: own}
    return build.service("tool", labels={k: v for k, v in labels.items() if v is not None}).spec


async def running(world: World, role: str | None = "view") -> tuple[Service, Task]:
    await world.api.services.create(spec(role, own="shop"))
    [service] = world.store.view().find(Service)
    task = build.task(service, node="n1", state=TaskState.RUNNING)
    await world.put(build.node("n1"), build.node("n2"), task)
    return service, task


async def relabel(world: World, role: str | None) -> Service:
    [service] = world.store.view().find(Service)
    wanted = replace(service.spec, labels=spec(role, own="shop").labels)
    await world.api.services.update(service.id, service.version.index, wanted)
    return world.store.view().find(Service)[0]


@pytest.mark.parametrize(
    ("role", "stacks", "own", "expect"),
    [
        ("view", None, "shop", ("shop",)),
        ("deploy", None, "shop", ("shop",)),
        ("discover", None, "shop", ("*",)),
        ("admin", None, "shop", ("*",)),
        ("deploy", None, None, ("*",)),
        ("deploy", "blog, wiki,blog", "shop", ("blog", "wiki")),
        ("view", "*", "shop", ("*",)),
        ("discover", "blog", None, ("blog",)),
    ],
)
def test_stacks(role: str, stacks: str | None, own: str | None, expect: tuple[str, ...]) -> None:
    assert granted_identity(spec(role, stacks, own)) == Caller(
        name="tool", via="service", role=AccessRole(role), stacks=expect
    )


@pytest.mark.parametrize(
    ("role", "stacks", "message"),
    [
        ("root", None, "'root' is not a role; use discover, view, deploy, admin"),
        ("", None, "shoal.api is empty"),
        (None, "shop", "shoal.api is missing"),
        ("view", "shop,", "write names of stacks"),
        ("view", "shop,*", "write names of stacks"),
        ("view", ",".join(f"s{n}" for n in range(65)), "64 at most"),
        ("admin", "shop", "applies to the whole cluster"),
    ],
)
async def test_bad_labels(world: World, role: str | None, stacks: str | None, message: str) -> None:
    with pytest.raises(Invalid, match=message):
        await world.api.services.create(spec(role, stacks))


@pytest.mark.parametrize(
    "target", ["/var/run/docker.sock", "/run/docker.sock", "/var/run/", "/run"]
)
async def test_a_mount_that_would_hide_the_socket_is_refused(world: World, target: str) -> None:
    container = ContainerSpec(image="a", mounts=(Mount(type="bind", source="/a", target=target),))
    plain = spec("view")
    wanted = replace(plain, task_template=replace(plain.task_template, container_spec=container))
    with pytest.raises(Invalid, match=f"the mount at {target} would hide"):
        await world.api.services.create(wanted)


async def test_only_adding_or_removing_the_label_replaces_tasks(world: World) -> None:
    _, task = await running(world)
    assert not is_task_outdated(await relabel(world, "deploy"), task, None)
    assert task_identity(world.store.view(), "n1", task.id)[0].role is AccessRole.DEPLOY
    assert is_task_outdated(await relabel(world, None), task, None)


async def test_a_task_from_before_the_label_is_replaced_and_gets_nothing(world: World) -> None:
    _, task = await running(world, None)
    assert is_task_outdated(await relabel(world, "admin"), task, None)
    with pytest.raises(Forbidden, match="no label"):
        task_identity(world.store.view(), "n1", task.id)


async def test_only_the_node_of_a_task_speaks_for_it(world: World) -> None:
    _, task = await running(world)
    assert task_identity(world.store.view(), "n1", task.id)[0].task == task.id
    for node, id in (("n2", task.id), ("n1", "unknown")):
        with pytest.raises(Forbidden, match="does not run on node"):
            task_identity(world.store.view(), node, id)


async def test_a_backup_job_does_not_inherit_the_socket(world: World) -> None:
    template, _ = await running(world, "deploy")
    job = backup_job_spec(build.service("db", labels={BACKUP: "@daily"}), template.spec, ["n1"])
    assert granted_identity(job) is None
    assert not job.task_template.container_spec.api_socket


@pytest.mark.parametrize("change", ["role", "label", "task", "service", "node"])
async def test_a_connection_ends_with_its_rights(world: World, change: str) -> None:
    service, task = await running(world)
    route = task_api_relay.TaskApiRelay(None)

    async def revoke() -> None:
        with route.admit_connection(world.store, "n1", task.id) as connection:
            assert connection.identify_caller().stacks == ("shop",)
            if change in ("role", "label"):
                await relabel(world, "admin" if change == "role" else None)
            elif change == "task":
                stored = world.store.view().get(Task, task.id)
                await world.put(replace(stored, status=TaskStatus(state=TaskState.FAILED)))
            elif change == "service":
                await world.api.services.remove(service.id)
            else:
                await world.api.nodes.remove("n1", force=True)
            with pytest.raises(Forbidden):
                connection.identify_caller()
            await connection.revoked.wait()

    async with asyncio.timeout(60), race(route.run(world.store), revoke()) as (_, revoking):
        revoking.result()


async def test_the_connections_of_a_service_are_limited(world: World) -> None:
    _, task = await running(world)
    route = task_api_relay.TaskApiRelay(None)
    for _ in range(2):  # closed connections do not count
        with contextlib.ExitStack() as stack:
            for _ in range(task_api_relay.OF_SERVICE_MAX):
                stack.enter_context(route.admit_connection(world.store, "n1", task.id))
            with pytest.raises(Unavailable, match="too many connections"):
                stack.enter_context(route.admit_connection(world.store, "n1", task.id))


async def test_a_task_of_an_earlier_image_gets_no_higher_role(world: World) -> None:
    service, task = await running(world)
    await world.put(replace(task, service_annotations=Annotations(labels=service.spec.labels)))
    for role in ("view", "admin"):
        [service] = world.store.view().find(Service)
        wanted = replace(spec(role, own="shop"), task_template=build.task_spec("trusted:1"))
        await world.api.services.update(service.id, service.version.index, wanted)
        if role == "view":
            assert task_identity(world.store.view(), "n1", task.id)[0].role is AccessRole.VIEW
    with pytest.raises(Forbidden, match="is outdated"):
        task_identity(world.store.view(), "n1", task.id)


async def test_a_task_with_a_lasting_hostname_gets_a_higher_role(world: World) -> None:
    service, task = await running(world)
    container = replace(task.spec.container_spec, hostname="tool")
    await world.put(replace(service, hostname="tool"))
    await world.put(replace(task, spec=replace(task.spec, container_spec=container)))
    await relabel(world, "deploy")
    assert task_identity(world.store.view(), "n1", task.id)[0].role is AccessRole.DEPLOY
