"""What a waiting command says and does when a node or the leader is lost meanwhile."""

import asyncio

import pytest

from tests.support.cluster.cluster import simulated_cluster


async def create_on_frozen_worker(cluster):
    await cluster.shoal("service create --name web --constraint node.role==worker web:1")
    await cluster.shoal("service update --constraint-rm node.role==worker web")
    cluster["w1"].freeze_daemon()
    await asyncio.sleep(3)


async def test_a_drain_names_the_silent_node_and_outlasts_a_restart_of_its_manager():
    async with simulated_cluster(workers=1) as cluster, asyncio.TaskGroup() as group:
        await create_on_frozen_worker(cluster)
        drain = group.create_task(cluster.shoal("node drain --wait w1", on="m1"))
        await asyncio.sleep(5)
        cluster["m1"].kill_daemon()
        await asyncio.sleep(10)
        cluster["w1"].thaw_daemon()
        await cluster["m1"].start()
        result = await drain
        assert result.stderr.count("node w1 is silent") == 1
        assert result.stderr.count("Waiting for the daemon at unix:///m1 to answer") == 1
        assert result.stdout.endswith("drained\n")


@pytest.mark.long_matrix
@pytest.mark.parametrize(
    ("line", "code", "error"),
    [
        ("node drain --wait w1", 3, "The drain continues, but its result is not known"),
        ("node drain --wait --timeout 20s w1", 1, "no manager answers after 20 s"),
        pytest.param(
            "swarm ca --rotate", 3, "The rotation continues", marks=pytest.mark.release_check
        ),
        pytest.param(
            "service update --image web:2 web",
            3,
            "its result is not known",
            marks=pytest.mark.release_check,
        ),
    ],
)
async def test_a_wait_without_a_leader_says_so_and_ends(line, code, error):
    async with simulated_cluster(managers=2, workers=1) as cluster, asyncio.TaskGroup() as group:
        await create_on_frozen_worker(cluster)
        command = group.create_task(cluster.attempt(line, on="m1"))
        await asyncio.sleep(8)
        cluster["m2"].power_off()
        result = await asyncio.wait_for(command, 75)
        assert result.stderr.count("Waiting for the manager at unix:///m1 to find a leader") == 1
        assert (result.exit_code, error in result.stderr) == (code, True)


async def test_a_rotation_of_the_root_outlasts_a_restart_of_its_manager():
    async with simulated_cluster(workers=1) as cluster, asyncio.TaskGroup() as group:
        cluster["w1"].freeze_daemon()
        rotation = group.create_task(cluster.shoal("swarm ca --rotate", on="m1"))
        await asyncio.sleep(3)
        cluster["m1"].kill_daemon()
        await asyncio.sleep(5)
        cluster["w1"].thaw_daemon()
        await cluster["m1"].start()
        result = await asyncio.wait_for(rotation, 120)
        assert result.stderr.count("Waiting for the daemon at unix:///m1 to answer") == 1
