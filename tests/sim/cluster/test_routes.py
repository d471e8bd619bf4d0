"""Routes, from the label to the program that answers a visitor."""

import asyncio
from unittest.mock import AsyncMock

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


async def test_a_task_that_waits_for_a_wrong_port_follows_the_corrected_label():
    async with simulated_cluster() as cluster:
        await cluster.shoal(f"service create --detach --name web --label shoal.route={HOST}:9 web")
        await asyncio.sleep(20)
        assert "listens at port 9" in (await cluster.attempt("why web --format=json")).output
        await cluster.shoal(f"service update --detach --label-add shoal.route={HOST}:80 web")
        await cluster.until(lambda: cluster.proxies.visit(HOST).status == 200, 20)


async def test_maintenance_outlives_a_deployment_and_a_rollback():
    async with simulated_cluster() as cluster:
        await deploy(cluster, "1")
        await cluster.shoal(f"route maintenance on {HOST}")
        second = await deploy(cluster, "2")
        assert second.exit_code == 0, second.output
        assert "get the maintenance page" in second.output
        await cluster.shoal("stack rollback shop")
        assert "in maintenance" in (await cluster.shoal("route ls")).output
        assert f"is in maintenance at {HOST}" in (await cluster.attempt("why shop")).output
        await cluster.shoal(f"route maintenance off {HOST}")
        assert "in maintenance" not in (await cluster.shoal("route ls")).output
        assert cluster.proxies.visit(HOST).process.image == "web:1"


async def test_options_come_and_go_without_new_tasks():
    async with simulated_cluster() as cluster:
        await deploy(cluster, "1")
        running = cluster.running()
        for options in ('shoal.route.sticky: "on", shoal.route.log: "on", ', ""):
            cluster.write({"compose.yaml": COMPOSE.replace("labels: {", "labels: {" + options)})
            await cluster.shoal("stack deploy shop", env={"TAG": "1"})
            assert ("log, sticky" in (await cluster.shoal("route ls")).output) == bool(options)
            assert cluster.proxies.visit(HOST).status == 200
            assert cluster.running() == running


async def test_without_a_leader_a_proxy_ends_only_its_sessions_with_a_lost_task(monkeypatch):
    end_sessions = AsyncMock()  # the simulated HAProxy has no sessions
    monkeypatch.setattr("worker.proxy.reachability_checker.end_sessions", end_sessions)
    async with simulated_cluster(workers=1) as cluster:
        await deploy(cluster, "1")
        tasks = cluster.proxies.reachable_tasks(cluster["w1"].address)
        cluster["m1"].power_off()
        await asyncio.sleep(10)
        end_sessions.assert_not_called()
        await cluster.until(lambda: end_sessions.called, 10)
        _, addresses = end_sessions.call_args.args
        assert [tasks[address].machine.name for address in addresses] == ["m1"]
