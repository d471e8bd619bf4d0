"""Deploys a database with a slow setup, and services whose image has a server's check."""

import asyncio

from tests.sim.cluster.steps import JOB, WORKER, change_program, deploy, output_of
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process, task_states
from tests.support.cluster.registry import Program


async def deploy_database(cluster, code=0, **check):
    database = {
        "image": "postgres:17",
        "volumes": ["data:/var/lib/postgresql/data"],
        "healthcheck": {"test": "pg_isready", "interval": "1s", **check},
    }
    migration = {
        "image": "migrate",
        "depends_on": {"db": {"condition": "service_healthy"}},
        "deploy": {"mode": "replicated-job"},
    }
    services = {"db": database, "migrate": migration}
    return await deploy(cluster, "shop", services, volumes=["data"], code=code)


async def test_a_setup_that_outlasts_its_check_fails_the_deployment_and_finishes():
    async with simulated_cluster() as cluster:
        cluster.registry.push("migrate:latest", JOB)
        cluster.registry.push("postgres:17", Program(is_healthy=False))
        assert "start_period" in await deploy_database(cluster, 1)
        setup = only_process(cluster, "shop_db")
        cluster["m1"].kill_daemon()
        await cluster["m1"].start()
        assert await cluster.settle()
        assert "left running" in await deploy_database(cluster, 1)
        assert "start_period" in await output_of(cluster, "why shop_db")

        refusal = await deploy_database(cluster, 1, start_period="5m")
        assert "shop_db has not been healthy yet" in refusal
        assert (cluster.running(), task_states(cluster, "shop_db")) == ([setup], ["starting"])

        change_program(setup, is_healthy=True)
        await cluster.until(lambda: task_states(cluster, "shop_db") == ["running"])
        cluster.on_start = lambda process: change_program(process, is_healthy=True)
        await deploy_database(cluster, start_period="5m")


async def test_an_unhealthy_database_is_reported_and_its_successor_is_not_stopped():
    async with simulated_cluster() as cluster:
        cluster.registry.push("migrate:latest", JOB)
        await deploy_database(cluster, retries=2)
        change_program(only_process(cluster, "shop_db"), is_healthy=False)
        await asyncio.sleep(30)
        assert "1 task unhealthy" in await output_of(cluster, "why shop_db")

        cluster.on_start = lambda process: change_program(process, is_healthy=False)
        only_process(cluster, "shop_db").exit(137)
        await asyncio.sleep(60)
        assert "left running" in await output_of(cluster, "service ps --no-trunc shop_db")
        change_program(only_process(cluster, "shop_db"), is_healthy=True)
        await cluster.until(lambda: task_states(cluster, "shop_db") == ["failed", "running"])


async def test_a_migration_and_a_worker_ignore_the_check_of_their_image():
    def end_migration(process):
        if process.service == "roles_migrate":
            process.exit_after(3, 0)

    async with simulated_cluster() as cluster:
        check = {"Test": ["CMD", "false"], "Interval": 5 * 10**8, "Retries": 1}
        program = Program(ports=(), is_healthy=False, on_start=end_migration)
        cluster.registry.push("app:latest", program, Healthcheck=check)
        after = {"migrate": {"condition": "service_completed_successfully"}}
        services = {
            "migrate": {"image": "app", "command": "sleep 3"},
            "worker": {"image": "app", "command": "sleep 999", "depends_on": after},
        }
        output = await deploy(cluster, "roles", services)
        assert output.count("roles_worker: the image's health check is ignored") == 1
        assert task_states(cluster, "roles_migrate") == ["complete"]
        assert task_states(cluster, "roles_worker") == ["running"]
        assert "is ignored" not in await deploy(cluster, "roles", services)

        server = {"web": {"image": "app", "restart": "no"}}
        assert "healthcheck: {disable: true}" in await deploy(cluster, "server", server, code=1)


async def test_a_worker_that_crashes_after_its_boot_is_rolled_back():
    async def release(image, code):
        worker = {"image": image, "restart": "unless-stopped"}
        return await deploy(cluster, "--rollback-on-failure jobs", {"worker": worker}, code=code)

    async with simulated_cluster() as cluster:
        cluster.registry.push("jobs:1", WORKER)
        cluster.registry.push("jobs:2", Program(ports=(), boot_s=7, exits_after_s=7, exit_code=7))
        await release("jobs:1", 0)
        output = await release("jobs:2", 1)
        assert "still booting" in output
        assert "The stack runs deployment 1 again" in output
