"""Restores volumes with a user's own backup job, and keeps them until nothing needs them."""

import asyncio
import contextlib

from common.model.node import NodeState
from tests.sim.cluster.steps import (
    JOB,
    WORKER,
    copy_volumes,
    deploy,
    json_rows,
    output_of,
    placing_on,
    until_node,
)
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process, runs_on, services, volume_path


class Keeper:
    """The program of the jobs that back up and restore."""

    def __init__(self, cluster):
        self.hangs = False
        self._repository = cluster.shared
        cluster.on_start = self._run

    def _run(self, process):
        if process.image == "keeper:1":
            process.program = WORKER if self.hangs else JOB
            if not (self.hangs and process.service == "shop-backup"):
                copy_volumes(process, self._repository)


async def back_up_shop(cluster):
    """Run the service `shop` on w1, and back up its three orders."""
    keeper = Keeper(cluster)
    job = "--mode replicated-job --replicas 0 --backup-restore restore"
    await cluster.shoal(f"service create --detach --name keeper {job} keeper:1")
    flags = "--mount source=shop,target=/shop --backup @yearly --backup-by keeper"
    async with placing_on(cluster, "w1"):
        await cluster.shoal(f"service create --name shop {flags} shop:1")
    only_process(cluster, "shop").write("/shop/orders", "three")
    await cluster.shoal("service update --force shop-backup")
    return keeper


def orders(cluster):
    process = only_process(cluster, "shop")
    return process.machine.name, process.read("/shop/orders")


async def test_a_restore_can_fail_be_cancelled_and_be_undone():
    def incomplete():
        return list(cluster["w1"].config.state_dir.glob("volumes/shop.restored-*"))

    async with simulated_cluster(workers=1) as cluster:
        keeper = await back_up_shop(cluster)
        only_process(cluster, "shop").write("/shop/orders", "lost")
        refusal = await output_of(cluster, "volume restore --version none shop", code=1)
        assert "has left volume shop empty" in refusal
        removal = f"volume rm --node w1 {incomplete()[0].name}"
        assert f"shoal service rm shop-restore; shoal {removal}" in refusal
        await cluster.shoal("service rm shop-restore")
        assert await cluster.settle()
        await cluster.shoal(removal)

        keeper.hangs = True
        await cluster.shoal("service update --detach --force shop-backup")
        await cluster.until(lambda: cluster.running("shop-backup"))
        with contextlib.suppress(TimeoutError):  # acts as Ctrl-C
            await asyncio.wait_for(cluster.shoal("volume restore shop"), 20)
        await cluster.until(lambda: not incomplete(), 30)
        assert "the run was stopped for the restore" in await output_of(cluster, "why")
        assert await cluster.settle()
        assert orders(cluster) == ("w1", "lost")

        for _ in range(2):
            output = await output_of(cluster, "volume restore --detach shop")
            assert "shoal volume wait shop" in output
            await asyncio.sleep(5)
        only_process(cluster, "shop-restore").exit_after(2, 0)
        output = await output_of(cluster, "volume wait shop")
        assert "shop-restore | took latest" in output
        assert orders(cluster) == ("w1", "three")
        assert (volume_path(cluster["w1"], "shop.before-restore") / "orders").read_text() == "lost"
        await cluster.until(lambda: "shop-restore" not in services(cluster), 20)
        for text in ("lost", "three"):  # undoes the restore, and then that
            undo = output.partition("files from before: shoal ")[2].splitlines()[0]
            output = await output_of(cluster, undo)
            assert await cluster.settle()
            assert orders(cluster) == ("w1", text)


async def test_the_user_chooses_the_files_after_the_loss_of_a_home():
    async with simulated_cluster(workers=2) as cluster:
        await back_up_shop(cluster)
        only_process(cluster, "shop").write("/shop/orders", "four")
        cluster["w1"].power_off()
        await asyncio.sleep(30)
        waits = "waits for w1, which is down and has its volume shop"
        assert waits in await output_of(cluster, "why shop")
        await cluster.shoal("volume restore --to=w2 --machine-is-off shop")
        await cluster["w1"].start()
        assert await cluster.settle()
        assert orders(cluster) == ("w2", "three")
        homes = await output_of(cluster, "volume homes")
        assert homes.split()[-5:] == ["shop", "shop", "w2", "home", "w1"]
        await cluster.shoal("volume set-home shop w1")
        assert await cluster.settle()
        assert orders(cluster) == ("w1", "four")
        assert "stop it first" in await output_of(cluster, "volume forget shop", code=1)
        await cluster.shoal("service scale shop=0")
        await cluster.shoal("volume forget shop")
        await cluster.shoal("service scale shop=1")
        assert runs_on(cluster, "shop") == ["m1"]


async def test_a_job_s_backup_outlives_the_forgotten_volume():
    async with simulated_cluster(workers=1) as cluster:
        await back_up_shop(cluster)
        cluster["w1"].power_off()
        await until_node(cluster, "w1", NodeState.DOWN)
        await cluster.shoal("volume forget shop")
        await cluster.shoal("node rm --force w1")
        await cluster.until(lambda: cluster.running("shop") and "shop-backup" in services(cluster))
        await cluster.shoal("volume restore shop")
        assert orders(cluster) == ("m1", "three")


async def test_no_prune_takes_the_volume_of_a_service_that_waits():
    async def prune_around(machine):
        kept = f"rows-{machine.name}"
        await cluster.shoal("volume create junk", on=machine.name)
        dangling = await cluster.shoal("volume ls -q --filter dangling=true", on=machine.name)
        assert dangling.stdout.split() == ["junk"]
        output = await output_of(cluster, "volume prune -af", on=machine.name)
        assert f"Volume {kept} stays" in output
        assert not volume_path(machine, "junk").exists()
        assert (volume_path(machine, kept) / "row").exists()

    async with simulated_cluster(workers=1) as cluster:
        manager, worker = cluster.machines
        for machine in cluster.machines:
            name = machine.name
            flags = f"--mount source=rows-{name},target=/rows --constraint node.hostname=={name}"
            await cluster.shoal(f"service create --name waits-{name} {flags} box:1")
            only_process(cluster, f"waits-{name}").write("/rows/row", "row")
            await cluster.shoal(f"node update --availability drain {name}")
            assert await cluster.settle()
            await cluster.shoal("container prune --force", on=name)
            await prune_around(machine)

        await cluster.shoal("service rm waits-m1")
        await asyncio.sleep(60)
        await cluster.shoal("volume prune -af")
        assert not volume_path(manager, "rows-m1").exists()

        # Without a manager; also after an upgrade from 0.3.0, which has written no marks.
        await manager.stop_daemon()
        await prune_around(worker)
        await worker.stop_daemon()
        (worker.config.state_dir / "volumes-marked").unlink()
        volume_path(worker, "rows-w1").with_name("mark.json").unlink()
        await worker.start()
        await prune_around(worker)
        await cluster.shoal("swarm leave --force", on="w1")
        await prune_around(worker)
        await cluster.shoal("volume rm rows-w1", on="w1")
        assert not volume_path(worker, "rows-w1").parent.exists()


async def test_volumes_are_listed_and_removed_through_any_manager():
    async def refusal(line):
        return await output_of(cluster, line, on="m2", code=1)

    async with simulated_cluster(managers=2, workers=1) as cluster:
        on_worker = {"placement": {"constraints": ["node.role==worker"]}}
        database = {"image": "box:1", "volumes": ["data:/data"], "deploy": on_worker}
        await deploy(cluster, "shop", {"db": database}, volumes=["data"])
        only_process(cluster, "shop_db").write("/data/rows", "1234")
        [copy] = await json_rows(cluster, "volume ls --all-nodes", on="m2")
        assert (copy["Node"], copy["State"], copy["Services"]) == ("w1", "home", ["shop_db"])
        assert "shoal volume rm --node w1 shop_data" in await refusal("volume rm shop_data")
        assert "shoal service scale shop_db=0" in await refusal("volume rm --node w1 shop_data")

        await cluster.shoal("stack rm shop", on="m2")
        assert volume_path(cluster["w1"], "shop_data").exists()
        await cluster.shoal("stack rm --volumes shop", on="m2")
        assert not volume_path(cluster["w1"], "shop_data").exists()


async def test_the_removal_of_a_node_starts_no_backup():
    async with simulated_cluster(workers=1) as cluster:
        await back_up_shop(cluster)
        await cluster["w1"].shut_down()
        await asyncio.sleep(60)
        await cluster.shoal("volume forget shop")
        await cluster.until(lambda: cluster.running("shop"))
        runs = []
        cluster.on_start, keeper = runs.append, cluster.on_start
        await cluster.shoal("node rm --force w1")
        await asyncio.sleep(30)
        assert not runs

        cluster.on_start = keeper
        only_process(cluster, "shop").write("/shop/orders", "new")
        await cluster.shoal("service update --force shop-backup")
        assert (cluster.shared / "latest/shop/orders").read_text() == "new"
