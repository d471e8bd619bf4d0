"""New tasks avoid silent nodes, and scarce room goes to those who have no other choice."""

import asyncio

import pytest

from tests.sim.cluster.steps import deploy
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


def reserving(memory, *constraints, **more):
    deploy = {"resources": {"reservations": {"memory": memory}}, **more}
    return {"image": "app", "deploy": {**deploy, "placement": {"constraints": constraints}}}


@pytest.mark.parametrize("memory", ["2G", "1500M"])
@pytest.mark.parametrize(
    "first",
    [
        reserving("7G", "node.hostname==w1"),
        {**reserving("7G", "node.hostname==w1"), "volumes": ["jobs:/data"]},
        reserving("7G", "node.role==worker", mode="global"),
    ],
    ids=["pinned", "with a volume", "global"],
)
async def test_a_stack_fits_if_the_service_without_a_choice_goes_first(first, memory):
    async with simulated_cluster(workers=1) as cluster:
        app = reserving(memory, "node.platform.os==linux", replicas=2)
        await deploy(cluster, "a", {"app": app, "queue": first}, volumes=["jobs"])
        assert (runs_on(cluster, "a_app"), runs_on(cluster, "a_queue")) == (["m1", "m1"], ["w1"])


async def create_on_workers(cluster, options, *names):
    for name in names:
        line = f"service create -d --name {name} --constraint node.role==worker {options} app:1"
        await cluster.shoal(line)
    await cluster.settle()


async def test_waiting_services_share_a_node_that_returns():
    async with simulated_cluster(workers=2) as cluster:
        await create_on_workers(cluster, "--replicas 2 --reserve-memory 3500M", "one", "two")
        for line in ("drain w1", "drain w2", "activate w1"):
            await cluster.shoal(f"node {line}")
            await cluster.settle(15)
        assert (runs_on(cluster, "one"), runs_on(cluster, "two")) == (["w1"], ["w1"])


async def test_services_of_a_lost_node_share_the_room_that_is_left():
    async with simulated_cluster(workers=2) as cluster:
        await cluster.shoal("node update --availability pause w2")
        await create_on_workers(cluster, "--replicas 2 --reserve-memory 1700M", "one", "two")
        await cluster.shoal("node activate w2")
        await create_on_workers(cluster, "--reserve-memory 4G", "big")
        cluster["w1"].power_off()
        await cluster.settle(30)
        assert [runs_on(cluster, name) for name in ("one", "two", "big")] == [["w2"]] * 3


@pytest.mark.parametrize("network", ["", "--network app"])
@pytest.mark.parametrize("opening", ["activate", "label", "join"])
async def test_a_global_service_gets_its_room_before_waiting_replicas(opening, network):
    async with simulated_cluster(workers=1) as cluster:
        await cluster.shoal("network create -d overlay app")
        both = f"{network} --constraint node.labels.closed!=1 --reserve-memory"
        await create_on_workers(cluster, f"{both} 2G --mode global", "agent")
        await create_on_workers(cluster, f"{both} 2500M --replicas 9", "app")
        if opening == "join":
            await cluster.add_machine("w2")
            await cluster.join("w2")
        else:
            close, reopen = {
                "activate": ("drain", "activate"),
                "label": ("update --label-add closed=1", "update --label-rm closed"),
            }[opening]
            await cluster.shoal(f"node {close} w1")
            await cluster.settle(15)
            await cluster.shoal(f"node {reopen} w1")
        await cluster.settle()
        workers = [machine.name for machine in cluster.machines[1:]]
        assert sorted(runs_on(cluster, "agent")) == workers
        assert sorted(runs_on(cluster, "app")) == sorted(workers * 2)


async def test_no_running_task_is_stopped_for_a_global_service():
    async with simulated_cluster(workers=1) as cluster:
        await create_on_workers(cluster, "--replicas 2 --reserve-memory 3500M", "app")
        before = cluster.running()
        await create_on_workers(cluster, "--mode global --reserve-memory 2G", "agent")
        assert cluster.running() == before


@pytest.mark.parametrize("reserve", ["--reserve-memory 10M", ""])
async def test_a_returning_node_goes_to_the_service_whose_files_it_has(reserve, monkeypatch):
    """`db` reserves nothing, and `app` may not run beside it. Passes end after one volume."""
    monkeypatch.setattr("manager.scheduler.scheduler.VOLUMES_PER_TX", 1)
    async with simulated_cluster(workers=1) as cluster:
        for name in ("db", "files", "more"):
            await cluster.shoal(
                f"service create --name {name} --constraint node.role==worker "
                f"--mount type=volume,source={name},target=/data wiki:1"
            )
        await cluster.shoal(
            f"service create --name other --constraint node.role==manager {reserve} web:1"
        )
        await cluster.shoal("node update --availability drain w1")
        await cluster.shoal(
            f"service create --name app --apart db --apart files --apart more {reserve} web:1"
        )
        await cluster.shoal("node update --availability drain m1")
        await asyncio.sleep(60)
        await cluster.shoal("node update --availability active w1")
        await asyncio.sleep(30)
        there = {one.service for one in cluster.running() if one.machine.name == "w1"}
        assert there == {"db", "files", "more"}
