"""Sends the same specs through every entrance. All must store the same, or refuse alike."""

import itertools

import pytest
from msgspec.structs import replace

from common.errors import ShoalError
from common.model.cluster import Cluster
from common.model.deployment import DeploymentRequest, RollbackRequest
from common.model.extension_labels import DEPENDS_ON, ROUTE, STACK
from common.model.mounts import Mount
from common.model.service import UpdateConfig
from common.model.stack import StackSpec
from common.model.task import SECOND, ContainerSpec, HealthConfig, PortConfig
from common.version import VERSION
from manager.specs import defaults, update_order
from tests.support import build

ROUTED = {ROUTE: "a.test:80"}
VOLUME = Mount(type="volume", source="data", target="/data")


@pytest.fixture
async def api(world):
    [cluster] = world.store.view().find(Cluster)
    await world.put(replace(cluster, release=VERSION))
    return world.api


def web(labels=None, update=None, ports=(), **container):
    """Return a spec with the labels that `docker stack deploy` sends."""
    own = {STACK: "s"}
    spec = build.service("s_web", labels=own | (labels or {}), update=update, ports=ports).spec
    container = ContainerSpec(image="web:2", labels=own, **container)
    return replace(spec, task_template=replace(spec.task_template, container_spec=container))


async def create(api, *specs):
    for spec in specs:
        await api.services.create(spec)


async def change(api, spec):
    return await api.services.update(spec.name, api.services.get(spec.name).version.index, spec)


async def update(api, spec):
    await create(api, web(env=("OLD=1",)))
    await change(api, spec)


async def roll_back(api, spec):
    await create(api, spec)
    changed = await change(api, web(env=("NEW=1",)))
    await api.services.update(spec.name, changed.version.index, changed.spec, "previous")


async def write_stack(api, *specs):
    await api.stacks.deploy(StackSpec(name="s", services=specs))


async def deploy(api, *specs):
    request = DeploymentRequest(stack=StackSpec(name="s", services=specs))
    await api.deployments.deploy(api.deployments.prepare(request))


async def roll_back_stack(api, spec):
    await deploy(api, spec)
    await deploy(api, web(env=("NEW=1",)))
    await api.deployments.roll_back("s", RollbackRequest(to=1))


ENTRANCES = (create, update, roll_back, write_stack, deploy, roll_back_stack)
UPDATES = (None, UpdateConfig(delay=SECOND), UpdateConfig(order="stop-first"))
EXTRAS = (
    {},
    {"mounts": (VOLUME,)},
    {"healthcheck": HealthConfig(test=("true",))},
    {"ports": [PortConfig(target_port=1, published_port=81, protocol="TCP", publish_mode="HOST")]},
)


@pytest.mark.parametrize(
    ("labels", "config", "extra"), list(itertools.product(({}, ROUTED), UPDATES, EXTRAS))
)
async def test_a_spec_has_one_meaning(api, labels, config, extra):
    has_conflict = "mounts" in extra or "ports" in extra
    starts_first = bool(labels) and not has_conflict and not (config and config.order)
    stored = {}
    for enter in ENTRANCES:
        await enter(api, web(labels, config, **extra))
        service = api.services.get("s_web")
        stored[enter] = defaults.with_defaults(service).spec
        assert stored[enter] == stored[create], enter
        assert update_order.is_start_first(service) is starts_first, enter
        assert update_order.is_start_first(service, rollback=True) is starts_first, enter
        await api.stacks.remove("s")


@pytest.mark.parametrize("enter", ENTRANCES)
@pytest.mark.parametrize(
    ("spec", "named"),
    [
        (web(update=UpdateConfig(order="sideways")), "sideways"),
        (web({"shoal.rout": "a.test:80"}), "shoal.rout"),
        (web(ports=[PortConfig(target_port=70000)]), "70000"),
        (web(mounts=(replace(VOLUME, target="relative"),)), "relative"),
    ],
)
async def test_a_bad_spec_is_refused_everywhere(api, enter, spec, named):
    with pytest.raises(ShoalError, match=named):
        await enter(api, spec)


@pytest.mark.parametrize("enter", [create, write_stack, deploy])
async def test_only_a_deployment_makes_a_job_of_an_awaited_service(api, enter):
    await enter(api, replace(web(), name="s_migrate"), web({DEPENDS_ON: "s_migrate:completed"}))
    assert api.services.get("s_migrate").spec.mode.is_job is (enter is deploy)


@pytest.mark.parametrize("config", UPDATES[:2])
async def test_the_default_order_ends_when_a_client_adds_a_volume(api, config):
    read = (await api.services.create(web(ROUTED, config))).spec
    changed = await change(api, replace(read, task_template=web(mounts=(VOLUME,)).task_template))
    assert not update_order.is_start_first(changed)


async def test_a_default_order_that_an_earlier_release_has_stored_is_no_change(api):
    await write_stack(api, defaults.with_default_update_order(web(ROUTED)))
    parts = await api.stacks.deploy(StackSpec(name="s", services=(web(ROUTED),)))
    assert {part.action for part in parts} == {"keep"}


async def test_the_order_that_dockers_command_fills_in_gets_one_warning(api):
    spec = replace(web(update=UpdateConfig(order="stop-first")), labels=ROUTED)
    [warning] = api.services.warnings((await api.services.create(spec)).id)
    assert "--update-order start-first" in warning
    assert not api.services.warnings((await change(api, spec)).id)
