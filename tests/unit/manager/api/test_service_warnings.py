"""Tests the warnings about volumes with which a stack behaves unlike Compose on one machine."""

import re
from typing import Any

import pytest
from msgspec.structs import replace

from common.model import extension_labels
from common.model.mounts import Mount
from common.model.service import EndpointSpec, Service, UpdateConfig
from common.model.stack import StackSpec
from common.model.task import SECOND, ContainerSpec, PortConfig, TaskState
from manager.api.service_warnings import collect_warnings, for_deployment
from manager.specs.revisions import with_new_revision
from tests.support import build
from tests.unit.manager.api.conftest import World
from tests.unit.manager.api.stack_specs import ON_A_SERVER

STACK = {extension_labels.STACK: "shop"}
ROUTED = STACK | {extension_labels.ROUTE: "shop.test:80"}
MEDIA = Mount(type="volume", source="media", target="/media")


def web(image: str = "web:1", mount: Mount = MEDIA, **settings: Any) -> Service:
    made = build.service(**{"labels": STACK} | settings)
    container = ContainerSpec(image=image, mounts=(mount,))
    template = replace(made.spec.task_template, container_spec=container)
    return replace(made, spec=replace(made.spec, task_template=template))


async def said(world: World, service: Service, running: Service | None = None) -> str:
    await world.put(build.node("n1", id="n1"), build.node("n2", id="n2"))
    if running is not None:
        await world.put(build.task(running, node="n1", state=TaskState.RUNNING, spec_version=None))
    return "\n".join(collect_warnings(world.store.view(), service))


@pytest.mark.parametrize(
    ("settings", "is_split"),
    [
        ({}, False),  # in a stack, they share it
        ({"mount": replace(MEDIA, read_only=True)}, False),  # nobody writes to it
        ({"replicas": 1}, False),
        ({"global_": True}, False),
        ({"labels": {}}, True),
        ({"labels": STACK | {extension_labels.VOLUMES: "home"}}, False),
        ({"labels": STACK | {extension_labels.VOLUMES: "anywhere"}}, False),
        ({"labels": {}, "constraints": ["node.id == n1"]}, True),
        ({"mount": replace(MEDIA, source="media-{{.Task.Slot}}")}, False),
        ({"mount": replace(MEDIA, volume_options=ON_A_SERVER)}, False),
    ],
)
async def test_a_volume_that_replicas_split_over_nodes_is_named(
    world: World, settings: dict[str, Any], is_split: bool
) -> None:
    text = await said(world, web(**{"replicas": 2} | settings))
    assert (
        ("volume media" in text and re.search("shoal.volumes(: |=)home", text))
        if is_split
        else not text
    )


@pytest.mark.parametrize(
    ("settings", "has_gap"),
    [
        ({}, True),
        ({"image": "web:1"}, False),  # its task stays
        ({"labels": STACK}, False),
        ({"update": UpdateConfig(order="stop-first")}, False),
        ({"mount": replace(MEDIA, read_only=True)}, False),
        ({"replicas": 2}, False),
    ],
)
async def test_the_gap_of_a_route_is_named_when_its_only_task_is_replaced(
    world: World, settings: dict[str, Any], has_gap: bool
) -> None:
    new = web(**{"image": "web:2", "labels": ROUTED} | settings)
    assert "order: start-first" not in await said(world, new)  # nothing runs yet
    assert ("order: start-first" in await said(world, new, web(labels=ROUTED))) is has_gap


async def test_the_gap_is_named_only_at_the_first_update(world: World) -> None:
    service, texts = web(labels=ROUTED), []
    for image in ("web:2", "web:3"):
        service = with_new_revision(service, web(image, labels=ROUTED).spec, "", service.created_at)
        texts.append(await said(world, service, web(labels=ROUTED)))
    assert ["loses requests" in text for text in texts] == [True, False]


async def test_the_gap_behind_a_routed_service_is_named(world: World) -> None:
    await world.put(build.service("nginx", labels=ROUTED | {extension_labels.DEPENDS_ON: "web"}))
    assert "the route of nginx loses requests" in await said(world, web("web:2"), web())


@pytest.mark.parametrize("is_new", [True, False])
@pytest.mark.parametrize("way", ["route", "nginx", "port"])
async def test_who_follows_that_advice_gets_no_warning(world: World, way, is_new) -> None:
    def app(image: str, **settings: Any) -> Service:
        made = web(image, labels=ROUTED if way == "route" else STACK, **settings)
        port = PortConfig(target_port=80, published_port=80, publish_mode="ingress")
        endpoint = EndpointSpec(ports=(port,) * (way == "port"))
        return replace(made, spec=replace(made.spec, endpoint_spec=endpoint))

    if way == "nginx":
        front = ROUTED | {extension_labels.DEPENDS_ON: "web"}
        await world.put(build.service("nginx", labels=front))
    [advice] = (await said(world, app("web:2"), app("web:1"))).splitlines()
    assert ("healthcheck" in advice) == (way != "route")
    followed = app("web:2", update=UpdateConfig(order="start-first"))
    previous = None if is_new else app("web:1").spec
    assert not await said(world, replace(followed, previous_spec=previous))


def worker(image: str, grace_s: int = 3600, mounts=(), **settings: Any) -> Service:
    container = ContainerSpec(image=image, stop_grace_period=grace_s * SECOND, mounts=mounts)
    return build.service(**{"labels": STACK, "container_spec": container} | settings)


@pytest.mark.parametrize(
    ("settings", "advice"),
    [
        ({}, "order: start-first"),
        ({"labels": {}}, "--update-order start-first"),
        ({"replicas": 2, "update": UpdateConfig(parallelism=0)}, "order: start-first"),
        ({"replicas": 2}, ""),  # the other one works meanwhile
        ({"image": "jobs:1"}, ""),  # its task stays
        ({"labels": ROUTED}, ""),  # it starts first
        ({"update": UpdateConfig(order="stop-first")}, ""),
        ({"update": UpdateConfig(order="start-first"), "mounts": (MEDIA,)}, ""),
    ],
)
async def test_the_gap_of_a_long_grace_period_is_named(world: World, settings, advice) -> None:
    text = await said(world, worker(**{"image": "jobs:2"} | settings), worker("jobs:1"))
    assert ("up to 3600 s" in text and advice in text) if advice else not text


@pytest.mark.parametrize("order", ["", "stop-first"])
async def test_only_an_order_in_the_request_counts_as_chosen(world: World, order: str) -> None:
    stored = worker("jobs:2", update=UpdateConfig(monitor=SECOND, order="stop-first"))
    asked = replace(stored.spec, update_config=UpdateConfig(monitor=SECOND, order=order))
    await said(world, stored, worker("jobs:1"))
    warn = for_deployment(StackSpec(name="shop", services=(asked,)))
    assert len(warn(world.store.view(), stored)) == (0 if order else 1)


async def test_only_the_grace_period_of_the_old_task_makes_a_gap(world: World) -> None:
    assert not await said(world, worker("jobs:2"), worker("jobs:1", grace_s=10))


PGDATA = replace(MEDIA, target="/var/lib/postgresql/data")


@pytest.mark.parametrize(
    ("settings", "is_shared"),
    [
        ({"mount": Mount(type="bind", source="/srv/db", target="/db")}, True),
        ({"mount": Mount(type="bind", source="/srv/db", target="/db", read_only=True)}, False),
        ({"image": "postgres", "mount": PGDATA, "global_": True}, True),
        ({"image": "postgres", "mount": replace(PGDATA, volume_options=ON_A_SERVER)}, True),
        ({"image": "postgres", "mount": replace(PGDATA, source="db-{{.Task.ID}}")}, False),
        ({"mount": replace(MEDIA, volume_options=ON_A_SERVER)}, False),
    ],
)
async def test_start_first_is_named_wherever_a_database_may_have_its_files(
    world: World, settings: dict[str, Any], is_shared: bool
) -> None:
    service = web(update=UpdateConfig(order="start-first"), **settings)
    text = "is stopped first" if "image" in settings else "both write"
    assert (text in await said(world, service)) is is_shared


@pytest.mark.parametrize(
    ("db", "text"),
    [(web("postgres", PGDATA), "is stopped first"), (web(), "rollback order start-first")],
)
async def test_start_first_is_named_if_only_rollbacks_have_it(world: World, db, text) -> None:
    db = replace(db, spec=replace(db.spec, rollback_config=UpdateConfig(order="start-first")))
    assert text in await said(world, db)


@pytest.mark.parametrize(
    ("image", "labels", "is_risky"),
    [
        ("postgres", STACK, True),
        ("postgres", STACK | {extension_labels.VOLUMES: "shared"}, False),
        ("web", STACK, False),
    ],
)
async def test_two_database_servers_on_a_volume_with_options_are_named(
    world: World, image: str, labels: dict[str, str], is_risky: bool
) -> None:
    old = web(image, replace(PGDATA, volume_options=ON_A_SERVER), labels=labels)
    new = replace(old, id="renamed", spec=replace(old.spec, name="renamed"))
    await world.put(old, new)
    assert (f"so does service {old.spec.name}" in await said(world, new)) is is_risky


async def test_a_change_to_a_stopped_service_says_how_to_start_it(world: World) -> None:
    service = build.service("shop_web", labels=STACK)
    assert not await said(world, service)
    stopped = replace(service, stopped_at=service.created_at)
    assert (await said(world, stopped)).endswith("until you start it: shoal stack start shop web")
    assert not for_deployment(None)(world.store.view(), stopped)  # it says so at its end


@pytest.mark.parametrize(
    ("running", "front", "is_named"),
    [
        ("app:1", ROUTED, True),
        ("app:2", ROUTED, False),  # its task stays
        ("", ROUTED, False),  # nothing runs yet
        ("redis:7", ROUTED, False),  # two of those must not run at once
        ("app:1", STACK, False),  # it has no visitors
    ],
)
async def test_the_default_order_behind_a_front_is_named_when_a_task_is_replaced(
    world: World, running: str, front: dict[str, str], is_named: bool
) -> None:
    new = build.service(image="app:2", labels=STACK)
    await world.put(build.service("nginx", labels=front | {extension_labels.DEPENDS_ON: "web"}))
    await said(world, new, build.service(image=running, labels=STACK) if running else None)
    warn = for_deployment(StackSpec(name="shop", services=(new.spec,)))
    text = "\n".join(warn(world.store.view(), new))
    assert ("a broken release gets the visitors of nginx" in text) if is_named else not text
