"""Which built releases a node gives up when its disk is full."""

import asyncio

from common.disk.disk_space import DiskSpace
from tests.sim.cluster.steps import deploy, output_of
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process

FULL = DiskSpace(10**10, 0, 10**6, 10**6)


async def test_a_full_disk_costs_old_releases_but_not_the_last_rollback(monkeypatch):
    async with simulated_cluster() as cluster:
        cluster.write({"web/Dockerfile": 'FROM scratch\nCOPY page /\nCMD ["serve"]\n'})
        for page in "123":
            cluster.write({"web/page": page})
            await deploy(cluster, "shop", {"web": {"build": "web"}})
        running = cluster.running()
        machine = cluster["m1"]
        monkeypatch.setattr("worker.pressure.disk_reclaim.read_disk_space", lambda _: FULL)
        monkeypatch.setattr("worker.pressure.disk_reclaim.show_freed_space", lambda _: None)
        reclaiming = machine.daemon._worker.reclaimer.make_room(machine.config.state_dir, 0)
        async with asyncio.TaskGroup() as group:
            group.create_task(reclaiming, context=machine.process.new_context())
        assert "No rollback to 1 is possible" in await output_of(cluster, "stack history shop")
        refusal = await output_of(cluster, "stack rollback --to 1 shop", code=1)
        assert "no rollback to deployment 1 is possible" in refusal
        assert cluster.running() == running
        await cluster.shoal("stack rollback shop")
        assert only_process(cluster, "shop_web").read("/page") == "2"
