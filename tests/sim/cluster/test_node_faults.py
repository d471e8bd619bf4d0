"""Takes a node of a site away for a while, as `bench.faults` does on a lab."""

import asyncio

import pytest

from common.model.node import NodeState
from tests.sim.cluster.steps import (
    change_program,
    deploy,
    output_of,
    placing_on,
    until_node,
    visiting,
)
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import node_names, only_process, runs_on, task_states

HICCUP_S = 10
SERVICES = {
    "solo": {
        "image": "solo",
        "healthcheck": {"test": "check", "start_period": "2m", "start_interval": "1s"},
        "deploy": {"labels": {"shoal.route": "solo.test:80"}},
    },
    "db": {"image": "postgres:17", "volumes": ["data:/var/lib/postgresql/data"]},
}


async def start_site(cluster, home):
    """Run a database, a server whose successors start slowly, and a job on the machine `home`."""
    async with placing_on(cluster, home):
        await deploy(cluster, "site", SERVICES, volumes=["data"])
        flags = "--mode replicated-job --restart-condition none"
        await cluster.shoal(f"service create --detach --name job {flags} job")
        await cluster.until(lambda: cluster.running("job"))
    assert await cluster.settle(3)
    cluster.on_start = lambda process: change_program(process, boot_s=15)


@pytest.mark.parametrize("fault", ["frozen", "cut off"])
@pytest.mark.parametrize("name", ["m2", "m1"], ids=["follower", "leader"])
async def test_a_hiccup_costs_no_task_or_job(name, fault):
    async with simulated_cluster(managers=3) as cluster:
        await start_site(cluster, name)
        started = list(cluster.started)
        running = cluster.running()
        home = cluster[name]
        home.cut_off()  # a frozen machine answers no packet, either
        if fault == "frozen":
            home.freeze_daemon()
        await asyncio.sleep(HICCUP_S)
        assert cluster.leader is not home
        home.thaw_daemon()
        home.reconnect()
        await until_node(cluster, name, NodeState.READY)
        assert await cluster.settle(3)
        assert (cluster.started, cluster.running()) == (started, running)
        assert cluster.proxies.visit("solo.test", at="m3").status == 200
        only_process(cluster, "job").exit(0)
        await cluster.until(lambda: task_states(cluster, "job") == ["complete"], 10)


async def test_a_task_serves_again_if_its_node_returns_before_the_successor_runs():
    async with simulated_cluster(workers=1) as cluster:
        await start_site(cluster, "w1")
        original = only_process(cluster, "site_solo")
        cluster["w1"].cut_off()
        await cluster.until(lambda: "m1" in runs_on(cluster, "site_solo"))
        cluster["w1"].reconnect()
        await until_node(cluster, "w1", NodeState.READY)
        assert await cluster.settle()
        assert cluster.running("site_solo") == [original]
        assert cluster.proxies.visit("solo.test").process is original


async def test_nodes_keep_using_tasks_that_only_the_leader_cannot_reach():
    async with simulated_cluster(managers=3) as cluster:
        await start_site(cluster, "m2")
        running = cluster.running()
        async with visiting(cluster, "solo.test", "m3") as statuses:
            cluster.network.set_link(cluster["m1"].address, cluster["m2"].address, is_up=False)
            for _ in range(4):
                await asyncio.sleep(8)
                assert "volume forget" not in await output_of(cluster, "why")
        assert set(statuses) == {200}
        assert cluster.running() == running


async def test_without_a_quorum_a_crashed_task_restarts():
    async with simulated_cluster(managers=2) as cluster:
        async with placing_on(cluster, "m2"):
            await deploy(cluster, "site", {"solo": SERVICES["solo"]})
        cluster["m1"].power_off()
        await asyncio.sleep(5)
        only_process(cluster, "site_solo").exit(1)
        await cluster.until(lambda: cluster.proxies.visit("solo.test", at="m2").status == 200, 20)


async def test_an_overloaded_machine_keeps_its_tasks_longer_than_a_dead_one():
    async with simulated_cluster(workers=2) as cluster:
        await cluster.shoal("service create --name web --replicas 3 web")
        cluster["w1"].freeze_daemon()
        cluster["w2"].power_off()
        await asyncio.sleep(30)
        assert node_names(cluster, NodeState.DOWN) == {"w2"}
        kept = {process for process in cluster.running() if process.machine.name == "w1"}
        cluster["w1"].thaw_daemon()
        assert await cluster.settle(3)
        assert len(kept.intersection(cluster.running())) == 1
        assert len(cluster.running()) == 3


async def test_a_manager_with_another_address_is_found_again():
    async with simulated_cluster(managers=3) as cluster:
        mover = cluster["m3"]
        await mover.stop_daemon()
        mover.address = "192.0.2.100"
        await mover.start()
        await asyncio.sleep(10)
        fields = "{{.Status.Addr}} {{.ManagerStatus.Addr}} {{.ManagerStatus.Reachability}}"
        shown = await output_of(cluster, "node inspect m3 --format", fields)
        assert shown.split() == [mover.address, f"{mover.address}:2377", "reachable"]
        assert "m3" in node_names(cluster, NodeState.READY)


async def test_an_update_outlasts_a_killed_leader_and_a_power_failure():
    async with simulated_cluster(workers=1) as cluster:

        def images():
            return [process.image for process in cluster.running()]

        await cluster.shoal("service create --name web --replicas 3 --update-delay 2s web:1")
        await cluster.shoal("service update --detach --image web:2 web")
        await cluster.until(lambda: "web:2" in images())
        cluster["m1"].kill_daemon()
        assert "web:1" in images()
        await cluster["m1"].start()
        await cluster.until(lambda: images() == ["web:2"] * 3, 60)
        for machine in cluster.machines:
            machine.power_off()
        for machine in cluster.machines:
            await machine.start()
        assert await cluster.settle(deadline_s=60)
        assert images() == ["web:2"] * 3
        assert task_states(cluster, "web").count("running") == 3
