"""A drain or a scaling down that spares the last serving replica says what it waits for."""

import asyncio

from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.registry import Program

CHECK = {"Test": ["CMD", "check"], "Interval": 10**9, "StartPeriod": 60 * 10**9}
CREATE = "service create --name web --replicas 2 --update-order stop-first"
SCALE = "service scale --detach web=1", "service scale web=1"


async def run_and_ask_why(cluster, detached, waiting):
    """Return the output of the command that waits, and that of `why` before it."""
    await cluster.shoal(detached)
    await asyncio.sleep(2)
    why = await cluster.attempt("why web")
    result = await cluster.shoal(waiting)
    assert "goes on by itself" not in (await cluster.attempt("why web")).stdout
    return result.output, why.stdout


async def test_a_drain_names_the_replica_that_it_waits_for():
    async with simulated_cluster() as cluster:
        cluster.registry.push("web:1", Program(boot_s=15), Healthcheck=CHECK)
        await cluster.shoal(f"{CREATE} web:1")
        await cluster.add_machine("w1")
        await cluster.join("w1")
        output, why = await run_and_ask_why(cluster, "node drain m1", "node drain --wait m1")
        assert "web waits until replica 1 runs" in output
        assert "replica 2 stays on m1" in why
        assert "the drain waits until replica 1 runs" in why


async def test_a_scaling_waits_for_the_replica_that_stays_and_names_it():
    async with simulated_cluster() as cluster:
        cluster.registry.push("web:1", Program(boot_s=15), Healthcheck=CHECK)
        await cluster.shoal(f"{CREATE} --env", "ID={{.Task.Slot}}", "web:1")
        first = next(one for one in cluster.running("web") if one.env["ID"] == "1")
        first.exit_after(0, 1)
        await asyncio.sleep(3)
        for text in await run_and_ask_why(cluster, *SCALE):
            assert "scaling down waits until replica 1 runs" in text
        await asyncio.sleep(5)
        assert [one.env["ID"] for one in cluster.running("web")] == ["1"]


async def test_a_scaling_names_the_silent_node_that_it_waits_for():
    async with simulated_cluster(workers=2) as cluster:
        options = "--constraint node.role==worker --env"
        await cluster.shoal(f"{CREATE} {options}", "ID={{.Task.Slot}}", "web:1")
        first = next(one for one in cluster.running("web") if one.env["ID"] == "1")
        first.machine.freeze_daemon()
        await asyncio.sleep(4)
        for text in await run_and_ask_why(cluster, *SCALE):
            assert f"scaling down waits until node {first.machine.name} answers" in text
