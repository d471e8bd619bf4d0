"""Inspects a stack that runs, and follows the overrides that need nodes."""

import asyncio
import contextlib
import json

from tests.sim.cluster.steps import deploy
from tests.support.cluster.cluster import simulated_cluster

WEB = {"image": "web:1", "ports": ["8080:80"], "volumes": ["data:/data"]}


@contextlib.asynccontextmanager
async def cluster_with_site(workers=0):
    async with simulated_cluster(workers=workers) as cluster:
        await deploy(cluster, "shop", {"web": WEB}, volumes=["data"])
        await asyncio.sleep(45)
        yield cluster


async def decisions(cluster):
    result = await cluster.shoal("stack inspect --format json shop")
    rows = json.loads(result.stdout)["Decisions"]
    return {row["Kind"]: row for row in rows if row["Service"] == "shop_web"}


async def test_what_the_cluster_has_learned_is_shown():
    async with cluster_with_site() as cluster:
        web = await decisions(cluster)
        assert {"awaited ports", "must answer", "size", "home", "host name"} <= web.keys()
        assert web["awaited ports"]["Value"] == "80"
        assert "8080/tcp" in web["must answer"]["Value"]


async def test_a_home_can_be_moved():
    async with cluster_with_site(workers=1) as cluster:
        home = (await decisions(cluster))["home"]
        other = "w1" if home["Value"].startswith("m1;") else "m1"
        await cluster.shoal(home["Override"].removeprefix("shoal ").replace("NODE", other))
        assert (await decisions(cluster))["home"]["Value"].startswith(f"{other};")


async def test_an_image_can_be_built_again():
    async with simulated_cluster() as cluster:
        services = {"web": {"build": "web"}}
        cluster.write({"web/Dockerfile": "FROM web:1\nCOPY page /", "web/page": "1"})
        await deploy(cluster, "shop", services)
        assert "sources are unchanged" in await deploy(cluster, "shop", services)
        override = (await decisions(cluster))["image"]["Override"]
        assert "built in" in await deploy(cluster, f"{override} shop", services)


async def test_a_health_check_takes_the_place_of_awaited_ports():
    async with cluster_with_site() as cluster:
        learned = await decisions(cluster)
        assert "awaited ports" in learned
        assert learned["awaited ports"]["Override"] == "healthcheck.test: COMMAND"
        checked = WEB | {"healthcheck": {"test": "check", "interval": "1s"}}
        await deploy(cluster, "shop", {"web": checked}, volumes=["data"])
        assert "awaited ports" not in await decisions(cluster)
