"""A change says so when it opens what a password or allowed addresses have protected."""

import pytest

from common.model.secret import SecretSpec
from common.model.service import ServiceSpec
from common.model.stack import StackSpec
from manager.api.deployments import DeploymentRequest, RollbackRequest
from tests.support import build
from tests.unit.manager.api.conftest import World

RAW = "a.test:80,raw=a.test/raw:80"
ADMIN = "admin=a.test/admin:80"
LOCK = {"admin.password": "login"}


def web(route: str, options: dict[str, str] | None = None, name: str = "s_web") -> ServiceSpec:
    labels = {f"shoal.route.{key}": value for key, value in (options or {}).items()}
    return build.service(name, labels={"shoal.route": route} | labels).spec


@pytest.fixture(autouse=True)
async def login(world: World) -> None:
    await world.api.secrets.create(SecretSpec(name="login", data=b"ann:pw"))


async def deploy(world: World, *specs: ServiceSpec) -> str:
    request = DeploymentRequest(stack=StackSpec(name="s", services=specs))
    deployments = world.api.deployments
    return "\n".join((await deployments.deploy(deployments.prepare(request))).warnings)


async def test_a_stack_rollback_names_the_route_that_it_opens(world: World) -> None:
    assert not await deploy(world, web(RAW))
    assert not await deploy(world, web(RAW, {"raw.password": "login"}))
    back = await world.api.deployments.roll_back("s", RollbackRequest(to=1))
    assert back.warnings == (
        "route a.test/raw of s_web loses its password, and is open to anyone; if that is not "
        "intended, set shoal.route.raw.password again",
    )
    assert not await deploy(world, web(RAW))


async def test_a_service_rollback_and_its_plan_warn_alike(world: World) -> None:
    services = world.api.services
    made = await services.create(web(RAW))
    locked = await services.update(made.id, made.version.index, web(RAW, {"raw.allow": "::1"}))
    asked = made.id, locked.version.index, locked.spec, "previous"
    plan = await world.api.planner.plan(await services.prepare_update(*asked))
    before = world.store.view()
    [warning] = await services.compute_warnings(await services.update(*asked), before)
    assert "a.test/raw of s_web loses its list of allowed addresses" in warning
    assert plan.warnings == (warning,)


@pytest.mark.parametrize(
    ("after", "words"),
    [
        (web("a.test:80"), "add raw=a.test/raw:80 and its options again"),
        (web(RAW, {"raw.allow": "::1"}), "a.test/raw of s_web loses its password; if"),
        (web(RAW, name="s_new"), "a.test/raw of s_new loses its password"),
        (web(f"{RAW},a.test/raw/x:80", {"raw.password": "login"}), "a.test/raw/x of s_web loses"),
        (web(RAW, {"password": "login"}), ""),
        (web("a.test:81"), ""),
        (web("b.test:80"), ""),
        (web("b.test:80", {"redirect": "a.test"}), ""),
    ],
)
async def test_what_becomes_of_a_password(world: World, after: ServiceSpec, words: str) -> None:
    await deploy(world, web(RAW, {"raw.password": "login"}))
    said = await deploy(world, after)
    assert words in said if words else not said


@pytest.mark.parametrize(
    ("other", "options", "words"),
    [
        ("*.w.test:80", {}, "add admin=*.w.test/admin:80 to shoal.route"),
        ("b.test:80", {}, "add admin=b.test/admin:80 to shoal.route"),
        ("b.test/admin/x:80", {}, "protect b.test/admin/x in the same way"),
        ("v=b.test/v1:80", {"v.strip": "on"}, "b.test/v1/admin is open to anyone"),
        ("b.test:80,admin=b.test/admin:80", {}, ""),
        ("a.test:80", {"redirect": "b.test"}, ""),
        ("b=b.test:80", {"b.allow": "::1", "admin.allow": "::1"}, ""),
        ("b.test:81", {}, ""),
        ("b.test/adm:80,b.test/administration:80", {}, ""),
        ("b.test:80,b.test/admin:81", {}, ""),
        ("a.test/admin/x:80,b.test/admin/x:80", {}, ""),
    ],
)
async def test_another_host_that_reaches_a_protected_path_is_named_once(
    world: World, other: str, options: dict[str, str], words: str
) -> None:
    spec = web(f"{other},{ADMIN}", LOCK | options)
    said = await deploy(world, spec)
    assert words in said if words else not said
    assert not await deploy(world, spec)
