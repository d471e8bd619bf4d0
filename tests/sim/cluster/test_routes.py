"""Routes, from the label to the program that answers a visitor."""

import asyncio

from common.model import routes
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.registry import Program

HOST = "shop.example.com"
COMPOSE = f"""
services:
  web:
    image: web:${{TAG}}
    deploy:
      replicas: 2
      labels: {{shoal.route: "{HOST}:80"}}
"""


async def deploy(cluster, tag):
    cluster.write({"compose.yaml": COMPOSE})
    return await cluster.attempt("stack deploy -f compose.yaml shop", env={"TAG": tag})


async def test_a_release_that_answers_500_gets_no_visitors_and_fails():
    async with simulated_cluster() as cluster:
        cluster.registry.push("web:2", Program(http_status=500))
        first = await deploy(cluster, "1")
        assert first.exit_code == 0, first.output
        statuses = set()
        async with asyncio.TaskGroup() as group:
            deployment = group.create_task(deploy(cluster, "2"))
            while not deployment.done():
                statuses.add(cluster.proxies.visit(HOST).status)
                await asyncio.sleep(0.25)
        assert statuses == {200}
        assert deployment.result().exit_code == 1
        assert "status 500" in deployment.result().output
        assert (await deploy(cluster, "3")).exit_code == 0
        assert cluster.proxies.visit(HOST).process.image == "web:3"
        assert cluster.proxies.visit("other.example.com").mark == routes.NO_ROUTE


async def test_the_leader_sees_the_errors_of_a_route():
    async with simulated_cluster() as cluster:
        await deploy(cluster, "1")
        await cluster.shoal("why shop")
        for process in cluster.running("shop_web"):
            process.program = Program(http_status=500)
        await asyncio.sleep(5)  # The leader reuses a good answer for so long.
        assert "status 500" in (await cluster.attempt("why shop")).output


async def test_a_proxy_serves_the_tasks_that_it_reaches_while_its_daemon_is_away():
    async with simulated_cluster(workers=1) as cluster:

        def answering():
            return {cluster.proxies.visit(HOST, at="w1").process.machine.name for _ in range(2)}

        await deploy(cluster, "1")
        cluster["w1"].kill_daemon()
        assert answering() == {"m1", "w1"}
        cluster["m1"].power_off()
        assert answering() == {"w1"}


async def test_no_certificate_authority_is_asked():
    async with simulated_cluster() as cluster:
        url = "https://authority.test/directory"
        result = await cluster.attempt(f"certificate enable --accept-terms --authority {url}")
        assert result.exit_code == 1
        assert "reaches no authority" in result.output
