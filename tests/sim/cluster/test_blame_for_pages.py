"""A release that has failed by its page is not blamed for an outage after the page has worked."""

import asyncio

import pytest

from tests.sim.cluster.steps import change_program, deploy
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process
from tests.support.cluster.registry import Program

ROLLBACK = "shoal stack rollback shop"


def release(number):
    route = {"labels": {"shoal.route": "shop.test:80"}}
    # With a volume, the old task stops first. So the update completes, and only the page fails.
    return {"web": {"image": f"web:{number}", "volumes": ["uploads:/uploads"], "deploy": route}}


@pytest.fixture
async def cluster():
    async with simulated_cluster() as cluster:
        cluster.registry.push("web:2", Program(http_status=500))
        await deploy(cluster, "shop", release(1), volumes=["uploads"])
        await deploy(cluster, "shop", release(2), volumes=["uploads"], code=1)
        assert ROLLBACK in await why(cluster)
        yield cluster


async def why(cluster):
    return (await cluster.attempt("why")).output


async def answer(cluster, status):
    """Let the page give `status` for a while, in which nobody asks `why`."""
    change_program(only_process(cluster, "shop_web"), http_status=status)
    await asyncio.sleep(120)


async def restart_leader(cluster):
    await cluster["m1"].restart_daemon()
    await cluster.until(cluster.find_leader)
    await asyncio.sleep(20)


@pytest.mark.parametrize("restarts_at", ["never", "first outage", "second outage"])
async def test_a_later_outage_is_not_blamed_on_the_release(cluster, restarts_at):
    if restarts_at == "first outage":
        await restart_leader(cluster)
    await answer(cluster, 200)
    await answer(cluster, 500)
    if restarts_at == "second outage":
        await restart_leader(cluster)
    said = await why(cluster)
    assert "shop.test" in said
    assert ROLLBACK not in said


@pytest.mark.parametrize("restarts", [False, True])
async def test_no_rollback_undoes_a_fix_by_hand(cluster, restarts):
    await cluster.shoal("service update --image web:3 shop_web")
    await answer(cluster, 500)
    if restarts:
        await restart_leader(cluster)
    said = await why(cluster)
    assert "shop.test" in said
    assert ROLLBACK not in said
