"""Reads what people are told when one cause troubles several services."""

import asyncio

import pytest
from aiohttp import web

from tests.sim.cluster.steps import (
    change_program,
    deploy,
    deploy_role,
    json_rows,
    output_of,
    placing_on,
)
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.network import INTERNET
from tests.support.cluster.queries import only_process

ROUTE = {"shoal.route": "shop.test:80"}


def pinned(node, image, labels=None):
    placement = {"constraints": [f"node.hostname=={node}"]}
    return {"image": image, "deploy": {"placement": placement, "labels": labels or {}}}


def subjects_of_errors(text):
    return [line.split()[1].rstrip(":") for line in text.splitlines() if line.startswith("error")]


async def receive_alerts(cluster):
    messages = []

    async def receive(request):
        messages.append((await request.json())["message"])
        return web.Response(status=204)

    receiver = web.Server(receive, access_log=None)
    cluster.network.listen(INTERNET, 8099).serve(lambda _: receiver())
    await cluster.shoal("alert add http://chat.test:8099/hook")
    return messages


async def test_a_dead_machine_is_one_error_and_hides_no_other():
    services = {
        "db": {"image": "db", "volumes": ["rows:/data"], "healthcheck": {"test": ["CMD", "true"]}},
        "files": {"image": "files", "volumes": ["uploads:/data"]},
        "mail": pinned("w1", "mail"),
        "jobs": {"image": "jobs", "depends_on": {"db": {"condition": "service_healthy"}}},
    }
    async with simulated_cluster(workers=1) as cluster:
        async with placing_on(cluster, "w1"):
            await deploy(cluster, "shop", services, volumes=["rows", "uploads"])
        services["web"] = pinned("m1", "web", ROUTE) | {"depends_on": ["db"]}
        await deploy(cluster, "shop", services, volumes=["rows", "uploads"])
        messages = await receive_alerts(cluster)
        cluster["w1"].power_off()
        await asyncio.sleep(15)
        change_program(only_process(cluster, "shop_web"), http_status=500)
        await asyncio.sleep(120)
        [alert] = messages
        await cluster.shoal("service create -d --name typo --constraint node.hostname==m9 db")
        await asyncio.sleep(2)
        assert subjects_of_errors(await output_of(cluster, "why --check", code=1)) == ["w1", "typo"]
        await cluster.shoal("service rm typo")

        of_stack = await output_of(cluster, "why shop", caller=deploy_role("shop"))
        for text in (alert, of_stack, await output_of(cluster, "why w1")):
            assert subjects_of_errors(text) == ["w1"]
            assert "wait for it: shop_db, shop_files, shop_jobs, shop_mail" in text
            assert "out of reach: shop_rows, shop_uploads" in text
        assert "shop_web (answers with errors at shop.test)" in alert
        assert "shop" not in await output_of(cluster, "why", caller=deploy_role("blog"))
        assert "volume forget shop_rows" in await output_of(cluster, "why shop_db")
        entries = {problem["Name"] for problem in await json_rows(cluster, "why")}
        assert entries >= {"w1", *(f"shop_{name}" for name in services)}


async def test_the_reboot_of_an_undeclared_database_is_not_blamed_on_a_release():
    async def serve(status, seconds):
        change_program(only_process(cluster, "shop_app"), http_status=status)
        for _ in range(seconds):
            cluster.proxies.visit("shop.test", at="m1")
            await asyncio.sleep(1)

    async with simulated_cluster(workers=1) as cluster:
        for image in ("app:1", "app:2"):
            services = {"app": pinned("m1", image, ROUTE), "db": pinned("w1", "rows")}
            await deploy(cluster, "shop", services)
        await serve(200, 12)
        await cluster["w1"].shut_down()
        await serve(500, 35)
        await cluster["w1"].start()
        await serve(500, 3)
        await serve(200, 10)
        assert "5xx" not in await output_of(cluster, "why")
        await serve(500, 70)
        assert "shoal stack rollback shop" in await output_of(cluster, "why")


async def test_the_outage_of_another_site_excuses_no_release():
    async with simulated_cluster(workers=1) as cluster:
        await deploy(cluster, "blog", {"web": pinned("w1", "web", {"shoal.route": "blog.test:80"})})
        for image in ("app:1", "app:2"):
            await deploy(cluster, "shop", {"app": pinned("m1", image, ROUTE)})
        await cluster["w1"].shut_down()
        change_program(only_process(cluster, "shop_app"), http_status=500)
        for _ in range(80):
            cluster.proxies.visit("shop.test", at="m1")
            await asyncio.sleep(1)
        assert "shoal stack rollback shop" in await output_of(cluster, "why")


@pytest.mark.parametrize(
    ("later_s", "is_release"),
    [(90, True), (360, False)],
)
async def test_a_dead_machine_hides_no_problem_that_began_later(later_s, is_release):
    services = {"metrics": {"image": "influxdb:2", "volumes": ["points:/var/lib/influxdb2"]}}
    async with simulated_cluster(workers=1) as cluster:
        async with placing_on(cluster, "w1"):
            await deploy(cluster, "shop", services, volumes=["points"])
        await deploy(cluster, "shop", services | {"web": pinned("m1", "web:1")}, volumes=["points"])
        cluster["w1"].power_off()
        await asyncio.sleep(later_s)
        cluster.on_start = lambda process: process.exit_after(20, 1)
        if is_release:
            await cluster.shoal("service update -d --image web:2 shop_web")
        else:
            only_process(cluster, "shop_web").exit(1)
        await asyncio.sleep(150)
        said = await output_of(cluster, "why")
        assert sorted(subjects_of_errors(said)) == ["shop_web", "w1"]
        assert "probably fail" not in said


async def test_crashes_that_began_with_the_loss_stay_one_error():
    services = {"db": {"image": "postgres:17", "volumes": ["rows:/var/lib/postgresql/data"]}}
    async with simulated_cluster(workers=1) as cluster:
        async with placing_on(cluster, "w1"):
            await deploy(cluster, "shop", services, volumes=["rows"])
        await deploy(cluster, "shop", services | {"web": pinned("m1", "web:1")}, volumes=["rows"])
        cluster["w1"].power_off()
        cluster.on_start = lambda process: process.exit_after(20, 1)
        only_process(cluster, "shop_web").exit_after(10, 1)
        await asyncio.sleep(480)
        assert subjects_of_errors(await output_of(cluster, "why")) == ["w1"]
