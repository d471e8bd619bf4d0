"""Sends every route with every role, for an object of the caller's stack and of another one."""

import json
import re
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from common.config import DaemonConfig
from common.model.access_control import AccessRole, Caller
from common.model.caller_context import acting_as
from common.model.cluster import TaskDefaults
from common.model.task import LogDriver
from manager.queries.stacks import KINDS
from node.api.access.required_roles import LEAST_ROLES
from node.api.app import make_app
from node.api.cluster import swarm
from node.api.system import system
from tests.support import build
from tests.unit.node.api.access.conftest import PASSWORD, encoded, service

OBJECTS = {
    "/services/": "{}_web", "/shoal/services/": "{}_web", "/tasks/": "{}task",
    "/secrets/": "{}_key", "/configs/": "{}_conf", "/networks/": "{}_net", "/shoal/stacks/": "{}",
    "/containers/": "{}_web.1.{}task",
}  # fmt: skip
ENDLESS = ("/logs", "/stats", "/events", "/watch")
CREATES = ("POST", "/shoal/stacks/rival")  # refused by its name, whether it exists or not
LOOK_UPS = ("/images/x/json", "/plugins/x/json", "/volumes/x")  # `inspect` goes on after 404
RESTRICTED = [AccessRole.DISCOVER, AccessRole.VIEW, AccessRole.DEPLOY]


def requests(stack):
    """Yield method, path and least role of all routes, and whether the path has an object."""
    for route, role in LEAST_ROLES.items():
        method, path = route.replace("*", "POST", route[0] == "*").replace("{number}", "1").split()
        start = next((one for one in OBJECTS if path.startswith(one + "{")), None)
        if start:
            path = re.sub(r"\{\w+\}", OBJECTS[start].replace("{}", stack), path, count=1)
        yield method, re.sub(r"\{[^}]*\}", "x", path.partition("{rest:(")[0]), role, bool(start)


def test_every_route_names_its_least_role():
    app = make_app(SimpleNamespace(config=DaemonConfig()))
    found = {f"{route.method} {route.resource.canonical}" for route in app.router.routes()}
    listed = {re.sub(r"\{(\w+):[^}]*\}", r"{\1}", route) for route in LEAST_ROLES}
    assert found == listed


@pytest.mark.parametrize("role", RESTRICTED)
async def test_routes_above_a_role_name_the_missing_one_and_change_nothing(api, role):
    before = api.store.view().fork()
    for method, path, needed, _ in requests("shop"):
        if not role.includes(needed) and not path.startswith("/exec/"):  # no such process: 404
            status, text = await api.call(role.value, method, path, {})
            assert status == (404 if method == "GET" and path in LOOK_UPS else 403), (path, text)
            wanted = f"ci may only {role.value} stack shop; this needs the role {needed.value}"
            assert method == "HEAD" or wanted in json.loads(text)["message"]
    assert specs(api.store.view().fork()) == specs(before)


def unhinted(text):
    return re.sub(r"; did you mean shop\w*\?", "", text)


def specs(tables):
    return [sorted(tables.table(kind).all(), key=lambda one: one.id) for kind in KINDS]


@pytest.mark.parametrize("role", RESTRICTED)
async def test_objects_of_other_stacks_look_like_missing_ones(api, role):
    before = api.store.view().fork()
    for (method, path, _, has_object), missing in zip(
        requests("rival"), requests("ghost"), strict=True
    ):
        if has_object and (method, path.removesuffix("/deployments")) != CREATES:
            status, text = await api.call(role.value, method, path, {})
            assert status == 404, (method, path, text)
            other = await api.call(role.value, *missing[:2], {})
            assert unhinted(text).replace("rival", "ghost") == unhinted(other[1])
    assert specs(api.store.view().fork()) == specs(before)


@pytest.mark.parametrize("role", RESTRICTED)
async def test_no_answer_names_another_stack_and_discover_sees_no_content(api, role, monkeypatch):
    api.daemon.manager.dispatcher.shown_usage = SimpleNamespace(get=lambda _: None, request=len)
    monkeypatch.setattr(system, "cluster_json", lambda *_, **__: {})  # it needs a real CA
    seen = ""
    for method, path, needed, has_object in requests("shop"):
        if method == "GET" and role.includes(needed) and not path.endswith(ENDLESS):
            if path.startswith(("/distribution", "/metrics")) or path.endswith("/top"):
                continue  # they need a registry, all stacks, and a process
            status, text = await api.call(
                role.value, method, f"{path}?all=1&status=true&verbose=true"
            )
            assert status == 200 or (status == 404 and "/x" in path and not has_object), (
                path,
                text,
            )
            assert "rival" not in text, path
            assert encoded("ann:never shown") not in text, path
            seen += text
    assert all(name in seen for name in ("shop_web", "shop_net", "shop_key", "shop.test"))
    shows_content = role is not AccessRole.DISCOVER
    assert (PASSWORD in seen, encoded(PASSWORD) in seen) == (shows_content, shows_content)


async def test_the_overview_has_only_the_callers_services(api):
    async with api.request("view", "GET", "/shoal/watch") as answer:
        first = (await answer.content.readline()).decode()
    assert "shop_web" in first
    assert "rival" not in first


async def test_all_stacks_include_services_without_one(api):
    _, text = await api.call("discover", "GET", "/services", stacks=("*",))
    names = {one["Spec"]["Name"] for one in json.loads(text)}
    assert names == {"web", "shop_web", "rival_web", "shoal-proxy"}


async def test_events_are_those_of_the_callers_objects(api):
    rival, own = [(await api.admin("GET", f"/services/{n}_web"))["ID"] for n in ("rival", "shop")]
    async with api.request("discover", "GET", "/events") as answer:
        await api.admin("POST", "/volumes/create", {"Name": "of-the-node"})
        for id in (rival, own):
            actor = {"ID": id, "Attributes": {}}
            api.daemon.engine.events.publish_with_scope("service", "update", actor, "swarm")
        assert json.loads(await answer.content.readline())["Actor"]["ID"] == own


async def test_a_plan_is_judged_like_the_change(api):
    spec = service(Mounts=[{"Type": "bind", "Source": "/", "Target": "/host"}])
    assert (await api.call("deploy", "POST", "/services/create?dryRun=true", spec))[0] == 403
    status, text = await api.call("deploy", "POST", "/services/create?dryRun=true", service())
    assert (status, json.loads(text)["Steps"][0]["Service"]) == (200, "shop_new")


@pytest.mark.parametrize("role", AccessRole)
def test_info_shows_the_default_log_options_only_to_admins(
    role: AccessRole, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(swarm, "tls_info", lambda _: {})  # it needs a real CA
    driver = LogDriver(name="loki", options={"loki-url": "https://me:password@logs.test"})
    cluster = build.cluster()
    spec = replace(cluster.spec, task_defaults=TaskDefaults(log_driver=driver))
    with acting_as(Caller(name="ann", via="access", role=role, stacks=("*",))):
        shown = swarm.cluster_json(replace(cluster, spec=spec), tokens=False)
    assert ("me:password" in str(shown)) is (role is AccessRole.ADMIN)
