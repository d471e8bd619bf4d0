"""The outage of a node does not bring back the blame for crashes that had ended."""

import asyncio

import pytest

from tests.sim.cluster.steps import change_program, deploy, placing_on
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process

DB = {"image": "postgres:17", "environment": ["POSTGRES_PASSWORD=p"]}
DB |= {"volumes": ["rows:/var/lib/postgresql/data"]}


def release(number):
    return {"db": DB, "worker": {"image": f"worker:{number}", "depends_on": ["db"]}}


@pytest.mark.parametrize("have_ended", [True, False])
async def test_a_release_is_blamed_only_if_it_crashed_up_to_the_outage(have_ended):
    def crash(process):
        if process.service == "shop_worker":
            change_program(process, exits_after_s=1, exit_code=1)

    async def is_blamed():
        return "shoal stack rollback shop" in (await cluster.attempt("why")).output

    async with simulated_cluster(workers=1) as cluster:
        async with placing_on(cluster, "w1"):
            await deploy(cluster, "shop", {"db": DB}, volumes=["rows"])
        async with placing_on(cluster, "m1"):
            await deploy(cluster, "shop", release(1), volumes=["rows"])
            await deploy(cluster, "shop", release(2), volumes=["rows"])
        cluster.on_start = crash
        only_process(cluster, "shop_worker").exit(1)
        await asyncio.sleep(20)
        assert await is_blamed()
        if have_ended:
            cluster.on_start = lambda _: None
        await asyncio.sleep(30)

        cluster["w1"].power_off()
        cluster.on_start = crash
        for worker in cluster.running("shop_worker"):
            asyncio.get_running_loop().call_later(2, worker.exit, 1)
        await asyncio.sleep(40)
        assert await is_blamed() == (not have_ended)
