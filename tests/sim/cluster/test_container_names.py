"""Tests to whom a `container_name` leads on a network that stacks share."""

import contextlib
import json

import pytest

from common.model.cluster import Cluster
from common.model.service import Service
from common.model.task import Task
from common.release_versions import FLOOR
from tests.sim.cluster.steps import JOB, deploy_role, output_of
from tests.support.cluster.cluster import simulated_cluster
from worker.network.dns.name_resolution import NetworkScope, lookup

PLAIN = {"image": "web:1", "networks": ["edge"]}
APP = PLAIN | {"container_name": "blog-app"}
ALIASED = APP | {"networks": {"edge": {"aliases": ["blog-app"]}}}


@contextlib.asynccontextmanager
async def cluster_with_proxy():
    async with simulated_cluster() as cluster:
        await cluster.shoal("network create --driver overlay --label shoal.open_to=pr edge")
        await cluster.shoal("service create --detach --name proxy --network edge web:1")
        yield cluster


async def deploy(cluster, stack, services, **options):
    file = {"services": services, "networks": {"edge": {"external": True}}, "volumes": {"d": {}}}
    cluster.write({"compose.yaml": json.dumps(file)})
    return await output_of(cluster, f"stack deploy {stack}", **options)


async def reached(cluster, name="blog-app", asker="proxy"):
    """Return the services to which the node's DNS leads a task of `asker`."""
    assert await cluster.settle(1)
    view, table = cluster.view(), cluster["m1"].networks.table
    [service] = view.find(Service, name=asker)
    [task] = view.find(Task, service_id=service.id)
    scopes = [
        NetworkScope(each.network_id, each.network_name, each.addresses[0].partition("/")[0])
        for each in task.networks_attachments
    ]
    found = lookup(table, scopes, name)
    return {
        table.service(item.service_id).name
        for address in (found.addresses if found else ())
        for scope in scopes
        for item in table.find_by_address(scope.network_id, address)
    }


@pytest.mark.parametrize(("first", "owner"), [("pr --expires 1d", "shop_redis"), ("pr", "pr_app")])
async def test_a_later_service_gets_its_name_from_a_preview_or_a_warning(first, owner):
    async with cluster_with_proxy() as cluster:
        await deploy(cluster, first, {"app": PLAIN | {"container_name": "redis"}})
        said = await deploy(cluster, "shop", {"redis": PLAIN})
        assert await reached(cluster, "redis") == {owner}
        assert await reached(cluster, "redis", "pr_app") == {"pr_app"}
        assert ("container_name of another stack" in said) == (owner == "pr_app")


async def test_a_staging_never_gets_the_name_of_production():
    async with cluster_with_proxy() as cluster:
        assert "is taken" not in await deploy(cluster, "blog", {"app": APP})
        said = await deploy(cluster, "staging", {"app": APP, "worker": PLAIN})
        assert "blog-app of staging_app is taken by stack blog on network edge" in said
        for name in ("blog-app", "tasks.blog-app", "blog-app.edge"):
            assert await reached(cluster, name) == {"blog_app"}
            assert await reached(cluster, name, "staging_worker") == {"staging_app"}
        assert "not reached" not in (await cluster.attempt("why staging")).output
        await cluster.shoal("stack rm blog")
        assert not await reached(cluster)
        assert "add blog-app to its aliases" in (await cluster.attempt("why staging")).output
        await deploy(cluster, "blog", {"app": APP})
        assert await reached(cluster) == {"blog_app"}

        await cluster.shoal("stack rm blog staging")
        assert not await reached(cluster)
        await deploy(cluster, "news", {"app": APP})
        assert await reached(cluster) == {"news_app"}
        await cluster.shoal("service create --name blog-app --network edge web:1")
        assert await reached(cluster) == {"blog-app"}


async def test_a_role_takes_no_name_of_another_stack():
    role = {"caller": deploy_role("pr")}
    async with cluster_with_proxy() as cluster:
        await deploy(cluster, "blog", {"app": APP, "api": PLAIN})
        names = ("api", "blog_api", "example.com", "pr-app")
        services = {f"s{n}": PLAIN | {"container_name": name} for n, name in enumerate(names)}
        said = await deploy(cluster, "pr", services | {"blog-app": APP}, **role)
        assert "is taken by another stack" in said
        assert "example.com of pr_s2 has a dot" in said
        assert await reached(cluster) == {"blog_app"}
        found = [await reached(cluster, name) for name in names]
        assert found == [{"blog_api"}, {"blog_api"}, set(), {"pr_s3"}]
        create = "service create --name blog-app -l com.docker.stack.namespace=pr --network edge"
        assert "is a container_name" in await output_of(cluster, create, "web:1", code=1, **role)
        await cluster.shoal("stack rm blog")
        assert not await reached(cluster, "api") | await reached(cluster, "blog_api")


async def test_the_name_on_another_network_of_the_asker_stays():
    async with cluster_with_proxy() as cluster:
        await deploy(cluster, "shop", {"db": APP | {"networks": ["default"]}})
        await cluster.shoal(
            "service create --name both --network edge --network shop_default web:1"
        )
        await deploy(cluster, "blog", {"app": APP})
        assert await reached(cluster, asker="both") == {"shop_db"}


async def test_stacks_of_the_last_release_get_the_name_without_a_restart():
    migrated = {"migrate": {"condition": "service_completed_successfully"}}
    services = {
        "migrate": PLAIN | {"image": "migrate:1", "container_name": "blog-migrate"},
        "app": APP | {"networks": ["default", "edge"], "depends_on": migrated},
    }
    async with cluster_with_proxy() as cluster:
        cluster.registry.push("migrate:1", JOB)
        await cluster.shoal("swarm update --upgrade hold")
        await cluster.manager.store.update(lambda tx: tx.change(tx.find(Cluster)[0], release=FLOOR))
        for stack in ("blog", "staging"):
            await deploy(cluster, stack, services)
        assert not await reached(cluster)
        await cluster.shoal("swarm update --upgrade finish")
        await cluster.until(lambda: cluster.view().find(Cluster)[0].release != FLOOR, 30)
        started = len(cluster.started)
        for stack in ("staging", "blog"):
            await deploy(cluster, stack, services)
            assert await reached(cluster) == {"blog_app"}
        assert len(cluster.started) == started


@pytest.mark.parametrize("name", ["blog-app", "app"])
async def test_production_gets_the_name_from_a_staging_that_was_first(name):
    app = PLAIN | {"container_name": name}
    async with cluster_with_proxy() as cluster:
        await deploy(cluster, "staging", {"app": app})
        said = await deploy(cluster, "blog", {"app": app})
        assert "give that stack another container_name" in said
        assert ("aliases:" in said) == (name != "app")
        await deploy(cluster, "staging", {"app": app | {"container_name": "staging-app"}})
        if name != "app":
            assert not await reached(cluster, name)
            app["networks"] = {"edge": {"aliases": [name]}}
        assert "is taken" not in await deploy(cluster, "blog", {"app": app})
        assert await reached(cluster, name) == {"blog_app"}


async def test_a_container_name_keeps_no_role_from_the_names_of_its_stack():
    services = {"app": PLAIN | {"container_name": "pr_app"}}
    async with cluster_with_proxy() as cluster:
        await deploy(cluster, "staging", services)
        await deploy(cluster, "pr", services, caller=deploy_role("pr"))
        assert await reached(cluster, "pr_app") == {"pr_app"}


@pytest.mark.long_matrix
@pytest.mark.parametrize(("flags", "keeper"), [("--volumes", "blog_app"), ("", "staging_app")])
async def test_a_new_alias_takes_the_name_from_a_removed_stack(flags, keeper):
    data = {"volumes": ["d:/data"]}
    async with cluster_with_proxy() as cluster:
        await deploy(cluster, "staging", {"app": APP | data})
        await deploy(cluster, "blog", {"app": APP})
        await cluster.shoal(f"stack rm {flags} staging")
        assert not await reached(cluster)
        assert "add blog-app to its aliases" in (await cluster.attempt("why blog")).output
        said = await deploy(cluster, "blog", {"app": ALIASED})
        assert "is taken" not in said
        assert ("returns to the removed stack" in said) == (keeper == "staging_app")
        assert await reached(cluster) == {"blog_app"}
        assert "not reached" not in (await cluster.attempt("why blog")).output
        await deploy(cluster, "staging", {"app": ALIASED | data})
        assert await reached(cluster) == {keeper}


async def test_an_alias_from_the_same_file_takes_no_name_from_production():
    async with cluster_with_proxy() as cluster:
        for stack in ("blog", "staging"):
            await deploy(cluster, stack, {"app": ALIASED})
        await cluster.shoal("stack rm blog")
        for stack in ("staging", "blog"):
            await deploy(cluster, stack, {"app": ALIASED | {"image": "web:2"}})
        assert await reached(cluster) == {"blog_app"}
