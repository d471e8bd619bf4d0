"""Deploying the same file again makes a new deployment only if it has something to start."""

from tests.sim.cluster.steps import deploy, json_rows
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process

SERVICES = {"web": {"image": "web:1"}, "worker": {"image": "worker:1"}}


async def test_only_a_stopped_service_makes_the_same_file_a_new_deployment():
    async with simulated_cluster() as cluster:
        await deploy(cluster, "s", SERVICES)
        web = only_process(cluster, "s_web")
        await cluster.shoal("stack stop s worker")
        await deploy(cluster, "s web", SERVICES)
        assert len(await json_rows(cluster, "stack history s")) == 1
        assert cluster.running() == [web]
        output = await deploy(cluster, "s", SERVICES)
        assert len(await json_rows(cluster, "stack history s")) == 2
        assert "s_worker" in output
        assert "s_web" not in output
        assert cluster.running("s_worker")
        assert only_process(cluster, "s_web") is web
