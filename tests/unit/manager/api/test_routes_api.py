"""Deploys routes, good and bad ones. A refusal must leave the store as it was."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from common.errors import Conflict, Invalid, ShoalError
from common.generic_resources import discrete_resource
from common.model.mounts import Mount
from common.model.network import ENCRYPTED, Network
from common.model.node import NodeDescription
from common.model.proxy_network import NETWORK_ID, NETWORK_NAME, PROXY
from common.model.route_label import parse
from common.model.secret import SecretSpec
from common.model.service import Service, ServiceSpec, UpdateConfig
from common.model.stack import StackSpec
from common.model.task import ContainerSpec, PortConfig, ResourceRequirements, Resources
from lab.routes import certificate
from manager.acme.host_certificates import routed_hosts
from manager.diagnosis.route_problems import route_problems
from manager.routes.listing import all_routes
from manager.routes.route_table import RouteTable
from manager.routes.status import route_statuses
from tests.support import build
from tests.unit.manager.api.conftest import World

GOOD, OTHER = certificate("*.a.test"), certificate("b.test")
CHAIN = GOOD[: GOOD.index(b"-----BEGIN PRIVATE")]
OTHER_KEY = OTHER[OTHER.index(b"-----BEGIN PRIVATE") :]


def routed(name: str, route: str, cert: str = "", **more: object) -> ServiceSpec:
    labels = {"shoal.route": route} | ({"shoal.route.cert": cert} if cert else {})
    return build.service(name, labels=labels, **more).spec


def with_options(name: str, route: str, **options: str) -> ServiceSpec:
    labels = {f"shoal.route.{key}": value for key, value in options.items()}
    return build.service(name, labels={"shoal.route": route} | labels).spec


def named(
    options: dict[str, str], route: str = "c.test:80,admin=c.test/admin:80", name: str = "t_a"
) -> ServiceSpec:
    return with_options(name, route, **options)


def publishing(name: str, number: int, mode: str = "ingress") -> ServiceSpec:
    port = PortConfig(target_port=80, published_port=number, publish_mode=mode)
    return build.service(name, ports=[port]).spec


_PIECES = [
    "a",
    "B",
    "-",
    ".",
    "/",
    ":",
    ",",
    "80",
    " ",
    "\n",
    "\r",
    ";",
    "#",
    "%[",
    "$",
    '"',
    "é",
    "=",
]


@given(st.lists(st.sampled_from(_PIECES), max_size=6), st.integers(0, 13))
def test_an_accepted_route_has_only_harmless_characters(pieces: list[str], at: int) -> None:
    good = "a.test/api:80"
    try:
        found = parse("label", good[:at] + "".join(pieces) + good[at:])
    except Invalid:
        return
    for route in found:
        assert re.fullmatch(r"[a-z0-9][a-z0-9.-]*(/[\w.~-]+)*", route.name, re.ASCII)
        name = f"{route.group}=" if route.group else ""
        assert parse("label", f"{name}{route.name}:{route.port}") == (route,)


@pytest.mark.parametrize(
    ("services", "words"),
    [
        ([routed("t_a", "a.test")], "write HOST:PORT"),
        ([routed("t_a", "a.test:80\nbackend x")], "white space"),
        ([routed("t_a", "https://a.test:80")], "leave out the scheme"),
        ([routed("t_a", "a*.a.test:80")], "a wildcard is"),
        ([routed("t_a", "192.0.2.1:80")], "not an address"),
        ([routed("t_a", "a.test/../b:80")], "a path has"),
        ([routed("t_a", "WWW.a.test/other:80")], "belongs to stack s"),
        ([routed("t_a", "c.test:80"), routed("t_b", "c.test/:81")], "leads to service t_a"),
        ([routed("t_a", "c.test:80", networks=("host",))], "network host"),
        ([routed("t_a", "c.test:80", "none")], "secret 'none' not found"),
        ([routed("t_a", "c.test:80", "s_tls")], r"is for \*.a.test, not c.test"),
        ([routed("t_a", "*.test:80")], "a wildcard is"),
        ([routed("t_a", "*.*.a.test:80")], "a wildcard is"),
        ([routed("t_a", "*.a.test:80")], "overlaps with a route of service s_web"),
        ([with_options("t_a", "c.test:80", redirect="*.a.test")], "overlaps with"),
        ([with_options("t_a", "c.test:80", redirect="www.a.test")], "belongs to stack s"),
        ([with_options("t_a", "c.test:80", redirect="d.test:80")], "'d.test:80' is not a host"),
        ([with_options("t_a", "c.test:80", redirect="c.test")], "name it once"),
        ([with_options("t_a", "*.c.test:80", redirect="c.test")], "put an exact name first"),
        ([with_options("t_a", "c.test/a:80", redirect="c.test")], "redirected itself"),
        ([with_options("t_a", "x.c.test/a:80", redirect="*.c.test")], "redirected itself"),
        ([with_options("t_a", "x.a.test:80", redirect="c.test", cert="s_tls")], "not c.test"),
        ([with_options("t_a", "c.test:80", strip="on")], "no route has a path"),
        ([with_options("t_a", "c.test/a:80", strip="yes")], "strip = 'yes': use on or off"),
        ([with_options("t_a", "c.test:80", timeout="0s")], "timeout = '0s': .* 1s to 24h"),
        ([with_options("t_a", "c.test:80", password="ann:pw")], "^(?!.*ann:pw).*is not found"),
        ([with_options("t_a", "c.test:80", password="s_tls")], "must have one line"),
        ([with_options("t_a", "c.test:80", headers="on")], "'shoal.route.headers' is not known"),
        ([build.service("t_a", labels={"shoal.route.password": "x"}).spec], "but no shoal.route"),
        ([routed("t_a", "A.b=c.test:80")], "its name has"),
        ([routed("t_a", "=c.test:80")], "its name has"),
        ([routed("t_a", "\u200dé.test:80")], "no valid international name"),
        ([routed("t_a", "x=www.a.test/admin:80")], "belongs to stack s"),
        ([routed("t_a", "\uff57ww.a.test:80")], "belongs to stack s"),
        ([named({"amin.log": "on"})], "no route has the name 'amin'; .*: admin$"),
        ([named({"admin.pasword": "x"})], "similar one is shoal.route.admin.password"),
        ([named({"password.admin": "x"})], "before the option: shoal.route.admin.password"),
        ([named({"admin.trusted": "::/0"})], "'shoal.route.admin.trusted' is not known"),
        ([named({"admin": "c.test/b:80"})], "write shoal.route.OPTION or shoal.route.NAME.OPTION"),
        ([named({"admin.timeout": "off"})], "admin.timeout = 'off': .* 1s to 24h"),
        ([named({"admin.redirect": "off"})], "admin.redirect = 'off': .* remove this label"),
        ([named({"admin.hsts": "1d"})], "admin.hsts of t_a applies to a whole host"),
        ([named({"cert": "s_tls", "admin.cert": "off"})], "admin.cert of t_a applies to a whole"),
        ([named({"admin.password": "ann:pw"})], "^(?!.*ann:pw).*admin.password .* is not found"),
        ([named({"admin.page": "none"})], "admin.page of t_a: its stack has no config"),
        ([named({"admin.redirect": "www.a.test"})], "belongs to stack s"),
        ([named({"admin.redirect": "d.test", "redirect": "d.test"})], "name it once"),
        ([named({"admin.cert": "s_tls"}, "admin=c.test:80")], "admin.cert of .* not c.test"),
        ([named({"x.strip": "on"}, "x=c.test:80,c.test/a:80")], "no route with the name x has"),
        (
            [named({"x.strip": "on", "y.allow": "::1"}, "x=c.test/v1:80,y=c.test/admin:80")],
            "y.allow of t_a would not protect c.test/admin, because c.test/v1/admin is",
        ),
        *(
            ([named({"x.strip": "on"} | labels, listed)], "of t_a would not protect")
            for labels, listed in (
                ({"y.allow": "::1"}, "x=*.c.test/v1:80,y=a.c.test/admin:80"),
                ({"y.allow": "::1"}, "x=a.c.test/v1:80,y=*.c.test:80"),
                ({"y.allow": "::1", "allow": "::/64"}, "x=c.test/v1:80,y=c.test/admin:80"),
                ({"y.password": "a", "password": "b"}, "x=c.test/v1:80,y=c.test/admin:80"),
            )
        ),
        ([publishing("t_a", 80)], "t_a publishes port 80"),
        ([publishing("t_a", 443, "host")], "t_a publishes port 443"),
        ([build.service("t_a", networks=(NETWORK_NAME,)).spec], "only for services with"),
        ([build.service("t_a", labels={"shoal.route.cert": "s_tls"}).spec], "but no shoal.route"),
        ([build.service("t_a", labels={"shoal.route.trusted": "::/0"}).spec], "set it on"),
    ],
)
async def test_a_bad_route_changes_nothing(
    world: World, services: list[ServiceSpec], words: str
) -> None:
    secret = SecretSpec(name="s_tls", data=GOOD)
    first = routed("s_web", "www.a.test:80", "tls")
    await world.api.stacks.deploy(StackSpec(name="s", services=(first,), secrets=(secret,)))
    before = world.store.view().version
    with pytest.raises(ShoalError, match=words):
        await world.api.stacks.deploy(StackSpec(name="t", services=tuple(services)))
    assert world.store.view().version == before


@pytest.mark.parametrize("data", [CHAIN, CHAIN + OTHER_KEY, OTHER, GOOD.replace(b"M", b"N"), b"x"])
async def test_a_certificate_in_use_cannot_be_spoiled_or_removed(world: World, data: bytes) -> None:
    odd = b"\xef\xbb\xbfcomment\r\n\r\n" + GOOD.replace(b"\n", b"\r\n\r\n")
    await world.api.secrets.create(SecretSpec(name="tls", data=odd))
    await world.api.services.create(routed("web", "www.a.test:80", "tls"))
    with pytest.raises(Invalid, match="secret tls is"):
        await world.api.secrets.rotate("tls", SecretSpec(data=data))
    with pytest.raises(Invalid, match="in use by the following service: web"):
        await world.api.secrets.remove("tls")


@pytest.mark.parametrize(
    "data", [b"hunter2", b"a:hunter2\nb:c", b":hunter2", b"a:$apr1$hunter2$0123456789abcdefghijkl"]
)
@pytest.mark.parametrize("option", ["password", "admin.password"])
async def test_a_password_in_use_cannot_be_spoiled_or_removed(
    world: World, data: bytes, option: str
) -> None:
    web = named({option: "login"}, name="s_web")
    stack = StackSpec(name="s", services=(web,), secrets=(SecretSpec(name="s_login", data=b"a:b"),))
    await world.api.stacks.deploy(stack)
    bad = SecretSpec(name="s_login", data=data)
    with pytest.raises(Invalid, match=r"secret s_login is unusable: (?!.*hunter2)"):
        await world.api.secrets.rotate("s_login", bad)
    with pytest.raises(Invalid, match=r"secret s_login is unusable: (?!.*hunter2)"):
        await world.api.stacks.deploy(replace(stack, secrets=(bad,)))
    with pytest.raises(Invalid, match="in use by the following service: s_web"):
        await world.api.secrets.remove("s_login")


@pytest.mark.parametrize("data", [CHAIN, OTHER], ids=["no key", "another host"])
async def test_a_certificate_cannot_be_spoiled_from_outside_the_stack(
    world: World, data: bytes
) -> None:
    shared = StackSpec(name="s", secrets=(SecretSpec(name="s_tls", data=GOOD),))
    await world.api.stacks.deploy(shared)
    web = routed("t_web", "www.a.test:80", "s_tls")
    await world.api.stacks.deploy(StackSpec(name="t", services=(web,)))
    bad = SecretSpec(name="s_tls", data=data)
    with pytest.raises(Invalid, match="of t_web: secret s_tls is"):
        await world.api.stacks.deploy(replace(shared, secrets=(bad,)))
    with pytest.raises(Invalid, match="of t_web: secret t_s_tls is"):
        await world.api.secrets.create(replace(bad, name="t_s_tls"))


async def test_a_stack_can_change_its_host_and_its_certificate_together(world: World) -> None:
    for host, data in (("www.a.test", GOOD), ("b.test", OTHER)):
        web, secret = routed("s_web", f"{host}:80", "tls"), SecretSpec(name="s_tls", data=data)
        await world.api.stacks.deploy(StackSpec(name="s", services=(web,), secrets=(secret,)))
    assert [route.host for route in all_routes(world.store.view())] == ["b.test"]


async def test_the_services_of_a_host_can_change_their_certificate_in_turn(world: World) -> None:
    services, table = world.api.services, RouteTable(lambda _: [])
    data = {"tls1": GOOD, "tls2": certificate("*.a.test")}
    for name, pem in data.items():
        secret = await world.api.secrets.create(SecretSpec(name=name, data=pem))
        table.observe(secret, removed=False)
    new, old = routed("api", "w.a.test/api:80", "tls2"), routed("web", "w.a.test:80", "tls1")
    with pytest.raises(Conflict, match="name the same secret"):
        await world.api.stacks.deploy(StackSpec(name="s", services=(new, old)))
    api = await services.create(routed("api", "w.a.test/api:80", "tls1"))
    web = await services.create(old)
    table.observe(await services.update("api", api.version.index, new), removed=False)
    table.observe(web, removed=False)
    table.pop_change()
    assert table.snapshot.certificates == {"w.a.test": data["tls2"]}


async def test_a_wildcard_keeps_its_names_and_is_never_ordered(world: World) -> None:
    wide = with_options("s_wide", "a.test:80,*.a.test:80", redirect="www.a.test")
    await world.api.stacks.deploy(StackSpec(name="s", services=(wide, routed("s_x", "x.a.test:9"))))
    with pytest.raises(Conflict, match=r"y\.a\.test overlaps with a route of service s_wide"):
        await world.api.services.create(routed("other", "y.a.test/api:80"))
    await world.api.services.create(routed("other", "deeper.y.a.test:80"))
    hosts = [one.host for one in routed_hosts(world.store.view())]
    assert hosts == ["a.test", "deeper.y.a.test", "www.a.test", "x.a.test"]


@pytest.mark.parametrize(
    ("route", "options"),
    [
        ("x=c.test/v1:81,y=c.test/admin:80", {"x.strip": "on", "y.allow": "::1"}),
        ("x=c.test/v1:80,y=c.test/admin:80", {"strip": "on", "y.allow": "::1"}),
        ("x=c.test/v1:80,y=c.test/admin:80", {"x.strip": "on", "allow": "::1"}),
        ("x=*.c.test/v1:80,y=a.c.test:80", {"x.strip": "on", "y.allow": "::1"}),
        ("x=a.c.test/v1:80,y=b.c.test:80", {"x.strip": "on", "y.allow": "::1"}),
        ("x=c.test/v1:80,c.test:80", {"x.strip": "on", "x.allow": "::1", "allow": "::/64,0.0.0.0"}),
        ("x=c.test:80,x=c.test/a:80,d.test:80", {"x.hsts": "1d"}),
    ],
)
async def test_options_may_differ_where_they_can(
    world: World, route: str, options: dict[str, str]
) -> None:
    await world.api.services.create(named(options, route))


async def test_the_list_shows_the_options_of_each_route(world: World) -> None:
    options = {"log": "on", "allow": "::1", "admin.allow": "off", "admin.protocol": "gRPC"}
    await world.api.services.create(named(options | {"admin.check": "off"}))
    view = world.store.view()
    site, admin = route_statuses(view, all_routes(view))
    assert (site.options, site.check) == ({"log": "on", "allow": "::1"}, "")
    assert admin.options == {"log": "on", "allow": "off", "protocol": "grpc"}
    assert (admin.check, admin.group) == ("off", "admin")
    assert "shoal.route.admin.check" in admin.if_intended(has_stack=False)


async def test_the_addresses_of_published_ports_do_not_pass_for_those_of_a_route(
    world: World,
) -> None:
    labels = {"shoal.route": "a.test:80", "shoal.publish.at": "100.64.0.0/10"}
    with pytest.raises(Invalid, match=r"does not cover routes.*shoal\.route\.allow"):
        await world.api.services.create(build.service("web", labels=labels).spec)


async def test_a_taken_port_refuses_the_first_route(world: World) -> None:
    await world.api.services.create(publishing("traefik", 443))
    with pytest.raises(Conflict, match="traefik publishes port 443"):
        await world.api.services.create(routed("web", "a.test:80"))
    view = world.store.view()
    assert (view.count(Service), view.count(Network)) == (1, 0)


@pytest.mark.parametrize(("key", "is_encrypted"), [("key", True), ("", False)])
async def test_a_node_that_never_connected_does_not_prevent_encryption(
    world: World, key: str, is_encrypted: bool
) -> None:
    node = build.node("n1")
    await world.put(replace(node, description=replace(node.description, tunnel_key=key)))
    await world.put(replace(build.node("n2"), description=NodeDescription()))
    await world.api.services.create(routed("web", "a.test:80"))
    [network] = world.store.view().find(Network)
    assert (ENCRYPTED in (network.spec.options or {})) == is_encrypted


async def test_the_proxy_comes_with_the_first_route_and_may_go_after_the_last(world: World) -> None:
    services = world.api.services
    web = await services.create(routed("web", "a.test:80"))
    assert [wish.target for wish in web.spec.task_template.networks] == [NETWORK_ID]
    with pytest.raises(Conflict, match="serves the routes of web"):
        await services.remove(PROXY)
    view = world.store.view()
    [problem] = route_problems(view, route_statuses(view, all_routes(view)))
    assert (problem.name, problem.reasons) == ("web", ("no proxy runs on any node",))
    hung = replace(*route_statuses(view, all_routes(view)), proxies=1, answer="no-response")
    [problem] = route_problems(view, [hung])
    assert (problem.severity, "no HTTP response" in problem.reasons[0]) == ("error", True)
    web = await services.update("web", web.version.index, replace(web.spec, labels={}))
    assert web.spec.task_template.networks == ()
    with pytest.raises(Conflict, match=f"shoal service rm {PROXY}"):
        await services.create(publishing("traefik", 80))
    first = services.get(PROXY).id
    await services.remove(PROXY)
    await services.update("web", web.version.index, web.spec, rollback="previous")
    assert services.get(PROXY).id != first


async def test_the_way_from_a_route_back_to_port_80_is_explained(world: World) -> None:
    web = await world.api.services.create(routed("web", "a.test:80"))
    with pytest.raises(Conflict, match=f"first remove all routes, and run: .* rm {PROXY}"):
        await world.api.services.update("web", web.version.index, publishing("web", 80))


async def test_start_first_is_the_default_unless_tasks_would_share_files(world: World) -> None:
    data = ContainerSpec(image="db:1", mounts=(Mount(type="volume", source="d", target="/d"),))
    wanted = (
        routed("s_web", "a.test:80"),
        routed("s_db", "b.test:80", task=build.task_spec(container_spec=data)),
        routed("s_own", "c.test:80", update=UpdateConfig(order="stop-first")),
    )
    await world.api.stacks.deploy(StackSpec(name="s", services=wanted))
    stored = (world.api.services.get(one.name) for one in wanted)
    orders = [world.api.services.with_defaults(one).spec.update_config.order for one in stored]
    assert orders == ["start-first", "stop-first", "stop-first"]
    again = await world.api.stacks.deploy(StackSpec(name="s", services=wanted))
    assert {part.action for part in again} == {"keep"}


async def test_start_first_is_no_default_if_the_old_task_has_the_gpu(world: World) -> None:
    gpu = ResourceRequirements(
        reservations=Resources(generic_resources=(discrete_resource("gpu", 1),))
    )
    spec = routed("s_web", "a.test:80", task=replace(build.task_spec(), resources=gpu))
    await world.api.stacks.deploy(StackSpec(name="s", services=(spec,)))
    assert world.api.services.get("s_web").spec.update_config is None


async def test_a_route_that_the_proxy_lacks_is_an_error(world: World) -> None:
    await world.api.services.create(routed("web", "a.test:80"))
    view = world.store.view()
    unknown = replace(*route_statuses(view, all_routes(view)), proxies=1, answer="no-route")
    [problem] = route_problems(view, [unknown])
    assert (problem.severity, problem.text) == ("error", "does not answer at a.test")


@pytest.mark.parametrize("option", ["password", "cert", "x.password", "x.cert"])
async def test_the_secret_of_a_route_can_become_external(world: World, option: str) -> None:
    stacks, secrets, data = (
        world.api.stacks,
        world.api.secrets,
        GOOD if "cert" in option else b"a:b",
    )
    web = with_options("s_web", "x=www.a.test:80", **{option: "key"})
    without = StackSpec(name="s", services=(web,))
    await stacks.deploy(replace(without, secrets=(SecretSpec(name="s_key", data=data),)))
    with pytest.raises(Conflict, match="s_key is in use by service s_web"):
        await stacks.deploy(without)
    await secrets.create(SecretSpec(name="key", data=b"x"))
    with pytest.raises(Invalid, match="secret key is unusable"):
        await stacks.deploy(without)
    await secrets.rotate("key", SecretSpec(data=data))
    assert [one.name for one in await stacks.deploy(without) if one.action == "remove"] == ["s_key"]
