"""A node keeps its tasks while the restart of its daemon is announced, and no longer."""

import asyncio
import contextlib

from node.membership.restart_announcer import announce_restart
from tests.sim.cluster.steps import placing_on
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.daemon_process import DaemonProcess
from tests.support.cluster.queries import runs_on


@contextlib.asynccontextmanager
async def held(cluster, machine, limit_s):
    """Run a task on the machine, and the announcer as a process beside its daemon."""
    async with placing_on(cluster, machine.name):
        await cluster.shoal("service create --name db --loss-grace 0s db:1")
    member = machine.daemon.swarm.member

    async def announce():
        client = member.trust.new_rpc_client()
        try:
            await announce_restart(member.state, client, limit_s)
        finally:
            await client.close()

    async with asyncio.TaskGroup() as group:
        announcer = group.create_task(announce(), context=DaemonProcess(machine).new_context())
        yield
        announcer.cancel()


async def test_the_hold_outlasts_a_crash_of_the_new_daemon_and_ends_by_itself():
    async with simulated_cluster(workers=1) as cluster, held(cluster, cluster["w1"], limit_s=80):
        await asyncio.sleep(20)  # the installation does not count
        await cluster["w1"].stop_daemon()
        await asyncio.sleep(30)
        await cluster["w1"].start()
        await asyncio.sleep(5)
        for _ in range(20):  # no announcement ends the new session
            assert not cluster["m1"].manager.dispatcher.silent_nodes()
            await asyncio.sleep(0.1)
        cluster["w1"].kill_daemon()
        await asyncio.sleep(45)
        assert runs_on(cluster, "db") == ["w1"]
        await cluster.until(lambda: "m1" in runs_on(cluster, "db"), 15)


async def test_the_next_leader_keeps_the_tasks_of_the_last_one():
    async with simulated_cluster(managers=3) as cluster:
        leader = cluster.find_leader()
        async with held(cluster, leader, limit_s=300):
            await leader.stop_daemon()
            await asyncio.sleep(25)
            assert runs_on(cluster, "db") == [leader.name]


async def test_the_hold_ends_when_the_machine_fails():
    async with simulated_cluster(workers=1) as cluster, held(cluster, cluster["w1"], limit_s=300):
        await cluster["w1"].stop_daemon()
        await asyncio.sleep(30)
        assert runs_on(cluster, "db") == ["w1"]
        cluster["w1"].power_off()
        await cluster.until(lambda: "m1" in runs_on(cluster, "db"), 15)
