"""Tests that the clients of a service still reach it when it becomes a sidecar."""

import asyncio
import json

import pytest

from common.model.service import Service
from common.model.task import Task
from common.release_versions import next_release
from common.version import VERSION
from tests.sim.cluster.steps import deploy_role, output_of
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process
from tests.support.cluster.registry import Program
from worker.network.dns.name_resolution import NetworkScope, lookup

APP = {"image": "app:1", "network_mode": "service:vpn", "container_name": "shop"}
FRONT = {"image": "web:1", "depends_on": ["app"], "links": ["app:backend"]}
NAMES = ("app", "s_app", "shop", "backend")
ROLE = {"caller": deploy_role("s")}


async def up(cluster, vpn=(), app=(), front=(), **options):
    services = {"vpn": {"image": "vpn:1"} | dict(vpn), "app": APP | dict(app)}
    file = {"services": services | {"front": FRONT | dict(front)}, "networks": {"other": {}}}
    cluster.write({"compose.yaml": json.dumps(file)})
    said = await output_of(cluster, "stack deploy s", **options)
    assert await cluster.settle(1)
    return said


async def up_as_last_release(cluster, monkeypatch, **services):
    cluster.registry.push("vpn:1", Program(ports=()))
    with monkeypatch.context() as older:
        older.setattr("common.compose.shared_networks.attach_sidecars", lambda *_: None)
        await up(cluster, **services)
    await asyncio.sleep(2)


def scope_of(cluster, name):
    [service] = cluster.view().find(Service, name=name)
    [task] = (one for one in cluster.view().find(Task, service_id=service.id) if one.status.is_up)
    [own] = task.networks_attachments
    return NetworkScope(own.network_id, own.network_name, own.addresses[0].partition("/")[0])


def resolve(cluster, name, asker="s_front"):
    found = lookup(cluster["m1"].networks.table, [scope_of(cluster, asker)], name)
    return found.addresses if found else []


def leads_to(cluster, vip, service):
    table, (network, _, address) = cluster["m1"].networks.table, scope_of(cluster, service)
    return table.active_addresses(network, table.vips(network)[vip]) == [address]


async def test_its_names_and_its_vip_last_through_the_change_and_a_rollback(monkeypatch):
    async with simulated_cluster() as cluster:
        await up_as_last_release(cluster, monkeypatch)
        [vip] = resolve(cluster, "app")
        await up(cluster, **ROLE)
        assert [process.service for process in cluster.started[3:]] == ["s_app"]
        assert all(resolve(cluster, name) == [vip] for name in NAMES)
        assert leads_to(cluster, vip, "s_vpn")
        assert resolve(cluster, "app", "s_vpn") == [scope_of(cluster, "s_vpn").address]
        await cluster.shoal("service create -d --name blog_db --network s_default web:1")
        said = await up(cluster, app={"container_name": "blog_db"}, code=1, **ROLE)
        assert "names a service outside of the stack" in said
        await cluster.shoal("stack rollback s")
        assert leads_to(cluster, vip, "s_app")


async def test_a_new_sidecar_has_its_names_but_takes_none_from_other_stacks():
    async with simulated_cluster() as cluster:
        await up(cluster, **ROLE)
        [vip] = resolve(cluster, "vpn")
        assert all(resolve(cluster, name) == [vip] for name in NAMES)
        await cluster.shoal("service create --name shop --network s_default web:1")
        assert [name for name in NAMES if vip in resolve(cluster, name, "shop")] == ["s_app"]
        await cluster.shoal("service rm s_app")
        assert await cluster.settle(1)
        assert not resolve(cluster, "app")


async def test_a_command_of_the_last_release_leaves_it_with_its_owner(monkeypatch):
    async with simulated_cluster() as cluster:
        cluster.registry.push("vpn:1", Program(ports=()))
        await up(cluster)
        assert "Nothing differs" in await up(cluster)
        await up_as_last_release(cluster, monkeypatch, app={"image": "app:2"})
        app = only_process(cluster, "s_app")
        assert (app.image, app.network_owner) == ("app:2", only_process(cluster, "s_vpn"))
        assert all(resolve(cluster, name) for name in NAMES)
        await up_as_last_release(cluster, monkeypatch, app={"network_mode": None})
        assert only_process(cluster, "s_app").network_owner is None


@pytest.mark.parametrize(
    ("vpn", "reason"),
    [
        ({"networks": ["other"]}, "cut off from front; add default"),
        ({"image": "web:1"}, "app and vpn both listen at port 80"),
        ({"deploy": {"replicas": 0}}, "vpn does not run"),
    ],
)
async def test_a_service_that_would_stop_working_keeps_its_network(monkeypatch, vpn, reason):
    async with simulated_cluster() as cluster:
        await up_as_last_release(cluster, monkeypatch, vpn=vpn)
        app = only_process(cluster, "s_app")
        assert reason in await up(cluster, vpn, **ROLE)
        assert app.is_up


async def test_it_waits_for_old_nodes_and_outlasts_the_network_of_its_vip(monkeypatch):
    async with simulated_cluster() as cluster:
        await up_as_last_release(cluster, monkeypatch)
        with monkeypatch.context() as newer:
            newer.setattr("cli.client.running_stack.RELEASE", next_release(VERSION))
            assert "on all nodes; upgrade m1" in await up(cluster, **ROLE)
        await up(cluster)
        other = {"networks": ["other"]}
        await up(cluster, other, front=other)
        await cluster.shoal("network rm s_default")
        await cluster["m1"].shut_down()
        await cluster["m1"].start()
        await asyncio.sleep(30)
        await cluster.shoal("service update --force s_app")
        assert leads_to(cluster, *resolve(cluster, "app"), "s_vpn")
