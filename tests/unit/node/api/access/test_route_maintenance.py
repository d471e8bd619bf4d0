"""Switches the maintenance of hosts, and names pages, with the role of one stack."""

import base64
import json
from urllib.parse import quote

import pytest
from msgspec.structs import replace

from common.model.node import NodeState
from common.model.secret import Config, ConfigSpec
from common.model.service import RouteMaintenance, Service
from common.protocol.usage_history import RouteTraffic
from manager.routes import maintenance
from manager.routes.error_page import PAGE_BYTES_MAX
from tests.support import build

PATH = "/shoal/routes/shop.test/maintenance"


async def read_nothing(nodes):
    return {}


@pytest.fixture(autouse=True)
def _no_counters(api) -> None:
    api.daemon.manager.route_counters = read_nothing


async def set_route(api, text: str) -> None:
    service = await api.admin("GET", "/services/shop_web")
    service["Spec"]["Labels"]["shoal.route"] = text
    path = f"/services/shop_web/update?version={service['Version']['Index']}"
    await api.admin("POST", path, service["Spec"])


def stored(api) -> list[tuple[str, tuple[str, ...]]]:
    return [(each.host, each.allow) for each in api.store.view().find(RouteMaintenance)]


async def test_a_role_switches_its_own_hosts_and_the_audit_log_has_that(api):
    status, text = await api.call("deploy", "POST", f"{PATH}?allow=192.0.2.1,10.0.0.0/8")
    assert status == 200, text
    assert stored(api) == [("shop.test", ("10.0.0.0/8", "192.0.2.1/32"))]
    [route] = json.loads((await api.call("view", "GET", "/shoal/routes?stack=shop"))[1])
    assert route["MaintenancePage"]["Allow"] == ["10.0.0.0/8", "192.0.2.1/32"]
    for method in ("POST", "DELETE"):
        assert (await api.call("deploy", method, PATH, stacks=("rival",)))[0] == 404
        assert (await api.call("view", method, PATH))[0] == 403
    token = api.store.view().find(RouteMaintenance)[0].token
    assert (await api.call("deploy", "DELETE", "/shoal/routes/SHOP.test./maintenance"))[0] == 200
    assert stored(api) == []
    log = (await api.call("view", "GET", "/shoal/audit"))[1]
    assert "192.0.2.1/32" in log
    assert token not in log


@pytest.mark.parametrize(
    ("route", "named", "host"),
    [
        ("x=*.a.test/app", "*.A.test", "*.a.test"),
        ("a.test/one:80,a.test/two", "a.test.", "a.test"),
        ("bücher.test", "xn--bcher-kva.test", "xn--bcher-kva.test"),
        ("*.xn--bcher-kva.test", "*.BÜCHER.test", "*.xn--bcher-kva.test"),
    ],
)
async def test_each_form_of_route_can_be_listed_closed_and_opened(api, route, named, host):
    await set_route(api, f"{route}:80")
    path = f"/shoal/routes/{quote(named, safe='')}/maintenance"
    assert (await api.admin("POST", path))["Host"] == host
    listed = await api.admin("GET", "/shoal/routes?stack=shop")
    assert {(one["Host"], "MaintenancePage" in one) for one in listed} == {(host, True)}
    await api.admin("DELETE", path)
    assert stored(api) == []


async def test_a_name_of_a_wildcard_leads_to_the_wildcard(api):
    await set_route(api, "*.a.test:80")
    path = "/shoal/routes/x.a.test/maintenance"
    status, text = await api.call("deploy", "POST", path)
    assert (status, "name '*.a.test'" in text) == (404, True)
    assert "*" not in (await api.call("deploy", "POST", path, stacks=("rival",)))[1]


@pytest.mark.parametrize("allow", ["office", "10.0.0.1/8", "fe80::1%25eth0", "::1," * 101])
async def test_a_bad_range_changes_nothing(api, allow):
    status, text = await api.call("deploy", "POST", f"{PATH}?allow={allow}")
    assert (status, "--allow" in text) == (400, True), text
    assert stored(api) == []


async def test_maintenance_outlives_its_service_but_not_its_stack(api):
    await api.call("deploy", "POST", PATH)
    await api.admin("DELETE", "/services/shop_web")
    assert stored(api) == [("shop.test", ())]
    status, text = await api.call("deploy", "DELETE", "/shoal/stacks/shop")
    assert status == 200, text
    assert stored(api) == []


@pytest.mark.parametrize("label", ["shoal.route.page", "shoal.route.x.page"])
async def test_a_page_is_a_small_text_of_the_same_stack(api, label):
    def config(name: str, stack: str) -> Config:
        labels = {"com.docker.stack.namespace": stack}
        return Config(id=name, spec=ConfigSpec(name=name, labels=labels, data=b"<p>Sorry"))

    async def name_page(name: str) -> tuple[int, str]:
        service = await api.admin("GET", "/services/shop_web")
        service["Spec"]["Labels"] |= {"shoal.route": "x=shop.test:80", label: name}
        path = f"/services/shop_web/update?version={service['Version']['Index']}"
        return await api.call("deploy", "POST", path, service["Spec"])

    configs = config("shop_sorry", "shop"), config("rival_sorry", "rival")
    await api.store.update(lambda tx: [tx.put(each) for each in configs])
    status, text = await name_page("rival_sorry")
    assert (status, "its stack has no config" in text) == (400, True), text
    status, text = await name_page("sorry")
    assert status == 200, text
    for data in (b"a" * (PAGE_BYTES_MAX + 1), "<p>".encode("utf-16"), b"a\0"):
        body = {"Data": base64.b64encode(data).decode()}
        status, text = await api.call("deploy", "POST", "/configs/shop_sorry/versions", body)
        assert (status, label in text) == (400, True), text
    status, text = await api.call("deploy", "DELETE", "/configs/shop_sorry")
    assert (status, "in use" in text) == (400, True), text
    assert api.store.view().find(Service, name="shop_web")


async def test_only_a_proxy_that_has_the_change_confirms_it(monkeypatch):
    monkeypatch.setattr(maintenance, "CONFIRM_S", 0.01)
    nodes = [build.node(name, id=name) for name in ("new", "behind", "silent")]

    async def read(_):
        counters = RouteTraffic(route="a.test", requests=0, errors=0, latency_s=0)
        return {"new": [replace(counters, maintenance="digest")], "behind": [counters]}

    assert await maintenance.wait_for_proxies(nodes, ["a.test"], "digest", read) == nodes[1:]
    assert await maintenance.wait_for_proxies(nodes, ["a.test"], "", read) == nodes[::2]


async def test_nobody_waits_for_a_node_that_is_down():
    nodes = [build.node("m1", id="m1"), build.node("m3", id="m3", state=NodeState.DOWN)]
    answers = [{"m1": [RouteTraffic(route="a.test", requests=0, errors=0, latency_s=0)]}, {}]

    async def read(_):
        return answers.pop()

    assert await maintenance.wait_for_proxies(nodes, ["a.test"], "", read) == nodes[1:]
