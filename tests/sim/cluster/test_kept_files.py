"""Takes files that are in no named volume through what happens to a stack."""

import contextlib

from tests.sim.cluster.steps import append_to, crash, deploy, output_of
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process
from tests.support.cluster.registry import Program


def record_start(process):
    for path in ("/store/starts", "/starts"):
        append_to(process, path, process.env["VERSION"])


@contextlib.asynccontextmanager
async def cluster_with_ledger():
    async with simulated_cluster(workers=1) as cluster:
        cluster.registry.push("ledger:latest", Program(on_start=record_start), volumes=("/store",))
        yield cluster


async def deploy_ledger(cluster, version, *, stateful, replicas=1):
    settings = {
        "replicas": replicas,
        "labels": {"shoal.stateful": stateful},
        "update_config": {"order": "start-first"},
    }
    service = {"image": "ledger", "environment": {"VERSION": version}, "deploy": settings}
    await deploy(cluster, "books", {"db": service})
    assert await cluster.settle(1)


def starts(cluster):
    """Return the first replica's starts in the volume, and those in the container's own files."""
    process = cluster.running()[0]
    return process.read("/store/starts"), process.read("/starts")


async def test_the_volume_of_the_last_replica_is_kept_under_its_random_name():
    async with cluster_with_ledger() as cluster:
        await deploy_ledger(cluster, 1, stateful="on", replicas=2)
        await crash(cluster, cluster.running()[0])
        assert starts(cluster) == ("11", "11")
        await deploy_ledger(cluster, 1, stateful="on")
        volume = only_process(cluster, "books_db").path("/store").parent
        assert volume.name in await output_of(cluster, "volume ls --all-nodes")
        await cluster.shoal("service scale books_db=0")
        await cluster.shoal("service scale books_db=1")
        assert starts(cluster) == ("111", "1")
        await cluster.shoal("stack rm --volumes books")
        assert not volume.exists()


async def test_other_tasks_keep_only_what_swarm_or_a_volume_keeps():
    async with cluster_with_ledger() as cluster:
        await deploy_ledger(cluster, 1, stateful="off")
        await crash(cluster, cluster.running()[0])
        await deploy_ledger(cluster, 2, stateful="off")
        assert starts(cluster) == ("112", "2")
        await cluster.shoal("stack rm --volumes books")

        await cluster.shoal("service create --label shoal.stateful=on -e VERSION=1 ledger")
        await crash(cluster, cluster.running()[0])
        assert starts(cluster) == ("1", "1")


async def test_code_in_an_images_volume_is_that_of_each_release():
    async with cluster_with_ledger() as cluster:
        cluster.on_start = record_start
        dockerfile = "FROM ledger\nCOPY index.html /www/\nVOLUME /www\nENV VERSION=1"
        service = {"build": ".", "deploy": {"update_config": {"order": "start-first"}}}
        for release in ("one", "two"):
            cluster.write({"Dockerfile": dockerfile, "index.html": release})
            await deploy(cluster, "pages", {"web": service})
        web = only_process(cluster, "pages_web")
        assert (web.read("/www/index.html"), web.read("/store/starts")) == ("two", "11")
        assert "loses the files in /www" in await output_of(cluster, "why pages_web")
