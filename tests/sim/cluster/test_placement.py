"""New tasks avoid silent nodes, and scarce room goes to those who have no other choice."""

import asyncio

from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process, runs_on


async def test_the_successor_of_a_crashed_task_avoids_a_hung_node():
    async with simulated_cluster(workers=1) as cluster:
        await cluster.shoal("service create --name other --constraint node.role==manager other:1")
        await cluster.shoal("node update --availability pause w1")
        await cluster.shoal("service create --name web web:1")
        await cluster.shoal("node update --availability active w1")
        cluster["w1"].freeze_daemon()
        await asyncio.sleep(4)
        only_process(cluster, "web").exit(1)
        await cluster.until(lambda: runs_on(cluster, "web") == ["m1"], 10)


async def test_a_task_goes_to_the_hung_node_that_has_its_volume():
    async with simulated_cluster(workers=1) as cluster:
        await cluster.shoal("node update --availability pause m1")
        await cluster.shoal("service create --name db --mount src=rows,dst=/data db:1")
        await cluster.shoal("node update --availability active m1")
        only_process(cluster, "db").write("/data/rows", "1")
        await cluster.shoal("service scale db=0")
        await cluster.settle()
        cluster["w1"].freeze_daemon()
        await asyncio.sleep(4)
        await cluster.shoal("service scale --detach db=1")
        await asyncio.sleep(4)
        cluster["w1"].thaw_daemon()
        await cluster.settle()
        assert only_process(cluster, "db").read("/data/rows") == "1"
