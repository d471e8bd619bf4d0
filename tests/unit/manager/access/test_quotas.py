"""One stack cannot use up what all stacks share, nor take another's port."""

import pytest
from msgspec.structs import replace

from common.model.extension_labels import STACK
from common.model.node import Node, NodeDescription
from common.model.service import Service
from common.protocol.local_volumes import ReportedVolume, VolumeReport
from manager.access import quotas
from manager.api.stacks import Stacks
from manager.audit import storage
from manager.dispatcher.volume_reports import VolumeReports
from tests.support import build
from tests.support.finders import fuzz
from tests.unit.node.api.access.conftest import encoded, service


@pytest.fixture(autouse=True)
def _capped():
    with fuzz.guarded():
        yield


def replicas(count):
    return {"Mode": {"Replicated": {"Replicas": count}}}


def ports(*numbers, mode="ingress"):
    published = [{"TargetPort": 80, "PublishedPort": n, "PublishMode": mode} for n in numbers]
    return {"EndpointSpec": {"Ports": published}}


def network(name, *subnets, labels=None):
    return {
        "Name": name,
        "Driver": "overlay",
        "EnableIPv6": any(":" in one for one in subnets),
        "Labels": labels or {STACK: "shop"},
        "IPAM": {"Config": [{"Subnet": one} for one in subnets]},
    }


def many(count, make):
    return [make(f"shop_n{n}") for n in range(count)]


def volume(name):
    return {"Source": name, "Target": f"/{name}"}


def tmpfs(name):
    return {"Type": "tmpfs", "Target": f"/{name}"}


def routed(name):
    return service(
        name, labels={"shoal.route": ",".join(f"{n}.{name[5:]}.test:80" for n in range(100))}
    )


SCALED = {"shoal.autoscale": "1-3000", "shoal.autoscale.cpu": "0.5"}
OWN_VOLUMES = [{"Source": f"shop_v{n}-{{{{.Task.Slot}}}}", "Target": f"/{n}"} for n in range(3)]
LATER = {"shoal.depends_on": "shop_a"}
TOO_MUCH = [
    ("tasks", {"Services": [service(labels={"shoal.route": "many.test:80"}) | replicas(20_000)]}),
    ("tasks", {"Services": many(3, lambda name: service(name) | replicas(700))}),
    ("tasks", {"Services": [service() | {"Mode": {"ReplicatedJob": {"MaxConcurrent": 3000}}}]}),
    ("tasks", {"Services": [service(labels=SCALED)]}),
    ("tasks", {"Services": [service("shop_a"), service(labels=LATER) | replicas(3000)]}),
    ("global services", {"Services": many(51, lambda n: service(n) | {"Mode": {"Global": {}}})}),
    ("published ports", {"Services": [service() | ports(*range(10_000, 12_001))]}),
    ("ports from 30000", {"Services": [service() | ports(*[0] * 257)]}),
    ("routes", {"Services": many(11, routed)}),
    ("volumes", {"Services": [service(Mounts=OWN_VOLUMES) | replicas(200)]}),
    ("bytes", {"Services": [service(Env=["A=" + "a" * 100_000]) | replicas(1000)]}),
    ("named volumes in", {"Services": [service(Mounts=many(51, volume))]}),
    ("mounts in", {"Services": [service(Mounts=many(201, tmpfs))]}),
    (
        "rules in",
        {"Services": [service(task={"Placement": {"Constraints": ["node.id!=a"] * 101}})]},
    ),
    ("networks", {"Networks": many(101, network)}),
    ("addresses in", {"Networks": [network("shop_big", "10.0.0.0/9")]}),
    ("pool 10.192.0.0/10", {"Networks": [network("shop_big", "10.200.0.0/14")]}),
    ("IPv6", {"Networks": [network("shop_big", "fd00::/16")]}),
    ("secrets", {"Secrets": many(1001, lambda name: {"Name": name, "Data": encoded("a")})}),
]


@pytest.mark.real_time
async def test_a_deployment_beyond_a_limit_changes_nothing(api):
    before = api.store.view().all(Service)
    for words, parts in TOO_MUCH:
        body = {"Stack": {"Name": "shop"} | parts}
        status, text = await api.call("deploy", "POST", "/shoal/stacks/shop/deployments", body)
        assert (status, words in text, "use at most" in text) == (403, True, True), (words, text)
    assert list(api.store.view().all(Service)) == list(before)


async def test_what_an_admin_has_given_can_stay_and_shrink(api):
    assert (await api.deploy(service() | replicas(3000)))[0] == 403
    await api.admin("POST", "/services/create", service() | replicas(3000))
    for count, status in ((3001, 403), (3000, 200), (2500, 200), (2600, 403)):
        found = await api.update("deploy", "shop_new", lambda s, n=count: s.update(replicas(n)))
        assert found[0] == status, found


@pytest.mark.parametrize("query", ["", "?dryRun=1", "?dryRun=1&checkOnly=1"])
async def test_too_many_services_are_refused_without_a_rehearsal(api, monkeypatch, query):
    monkeypatch.setattr(quotas, "SERVICES_MAX", 2)
    monkeypatch.delattr(Stacks, "write_objects")
    body = {"Stack": {"Name": "shop", "Services": many(9, service)}}
    _, text = await api.call("deploy", "POST", f"/shoal/stacks/shop/deployments{query}", body)
    assert "give stack shop 9 services" in text


async def test_as_many_services_as_an_admin_has_given_can_be_deployed_again(api, monkeypatch):
    monkeypatch.setattr(quotas, "SERVICES_MAX", 2)
    path = "/shoal/stacks/shop/deployments"
    body = {"Stack": {"Name": "shop", "Services": many(9, service)}}
    await api.admin("POST", path, body)
    status, text = await api.call("deploy", "POST", f"{path}?dryRun=1", body)
    assert status == 200, text


async def test_a_request_with_very_many_values_is_not_decoded(api):
    status, text = await api.deploy(service(Mounts=[{}] * 60_000))
    assert (status, "100,000 values" in text) == (400, True)


async def test_chosen_subnets_add_up(api):
    for n in range(9):
        body = network(f"shop_n{n}", f"10.{n + 10}.0.0/16")
        assert (await api.call("deploy", "POST", "/networks/create", body))[0] == (201, 403)[n == 8]
    body = network("shop_many", *(f"172.30.{n}.0/24" for n in range(65)))
    assert (await api.call("deploy", "POST", "/networks/create", body))[0] == 400


async def test_a_stack_gets_half_of_a_shared_network_that_cannot_grow(api):
    shared = network("edge", "172.30.0.0/24", labels={"shoal.open_to": "*"})
    await api.admin("POST", "/networks/create", shared)
    spec = service(task={"Networks": [{"Target": "edge"}]})
    assert (await api.deploy(spec | replicas(250)))[0] == 403
    assert (await api.deploy(spec | replicas(100)))[0] == 201


@pytest.mark.parametrize("first", ["host", "ingress"])
@pytest.mark.parametrize("second", ["host", "ingress"])
async def test_the_port_of_another_stack_is_taken_in_both_modes(api, first, second):
    await api.admin(
        "POST", "/services/create", service("rival_a", "rival") | ports(8081, mode=first)
    )
    mine = service() | ports(8081, mode=second)
    status, text = await api.deploy(mine)
    assert (status, "rival" in text) == (409, False), text
    status, _ = await api.call("admin", "POST", "/services/create", mine, stacks=("*",))
    assert status == (201 if first == second == "host" else 409)


async def test_services_that_already_have_one_port_in_both_modes_can_be_scaled(api):
    for name, mode in (("a", "host"), ("b", "ingress")):
        old = build.service(name, ports=[build.port(80, 8081, publish_mode=mode)])
        old = replace(old, endpoint=replace(old.endpoint, spec=old.spec.endpoint_spec))
        await api.store.update(lambda tx, old=old: tx.put(old))
    for name in "ab":
        spec = await api.admin("GET", f"/services/{name}")
        path = f"/services/{name}/update?version={spec['Version']['Index']}"
        await api.admin("POST", path, spec["Spec"] | replicas(2))


async def test_neither_many_volumes_nor_a_broken_join_refuse_the_volumes_of_others(api):
    names = (f"rival_{n}{'x' * 240}" for n in range(300))
    report = VolumeReport(volumes=tuple(ReportedVolume(name=n, stack="rival") for n in names))
    [node] = api.store.view().all(Node)
    await VolumeReports(api.store, None).on_node_connected(node.id, report)
    half = replace(build.node("half"), description=NodeDescription(), volumes=None)
    await api.store.update(lambda tx: tx.put(half))
    status, text = await api.deploy(service(Mounts=[{"Source": "shop_more", "Target": "/v"}]))
    assert status == 201, text


async def test_a_busy_stack_pushes_only_its_own_changes_out_of_the_audit_log(api, monkeypatch):
    monkeypatch.setattr(storage, "PAGE_BYTES", 1)
    monkeypatch.setattr(storage, "OF_STACK_BYTES_MAX", 20_000)
    monkeypatch.setitem(storage.BYTES_MAX, storage.CHANGES, 20_000)
    await api.deploy(service("rival_early", "rival"), stacks=("rival",))
    for n in range(50):
        await api.deploy(service(f"shop_n{n}"))
    names = {one["Name"] for one in await api.admin("GET", "/shoal/audit?limit=1000")}
    assert {"rival_web", "rival_early", "shop_n49"} <= names
    assert "shop_n0" not in names
