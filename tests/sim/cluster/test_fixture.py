"""The simulated cluster's faults act as the real ones do."""

import asyncio
import logging
import socket

import pytest

from common.model.node import Node, NodeState
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.registry import Program
from tests.support.cluster.visitors import measuring_gaps

ON_WORKER = "service create --name web --constraint node.role==worker -p 8080:80 web:1"


def state_of(cluster, name):
    return cluster.view().get(Node, cluster[name].node_id).status.state


async def test_containers_outlive_a_killed_daemon_and_the_next_one_adopts_them():
    async with simulated_cluster() as cluster:
        await cluster.shoal("service create --name web --replicas 2 web:1")
        processes = cluster.running()
        cluster["m1"].kill_daemon()
        assert (await cluster.attempt("service ls")).exit_code == 1
        await cluster["m1"].start()
        await cluster.settle()
        assert cluster.running() == processes
        await cluster.shoal("service rm web")
        await cluster.until(lambda: not cluster.running())


async def test_a_frozen_daemon_does_nothing_until_it_is_thawed():
    async with simulated_cluster(workers=1) as cluster:
        await cluster.shoal(ON_WORKER)
        cluster["w1"].freeze_daemon()
        await cluster.shoal("service scale --detach web=0")
        await asyncio.sleep(30)
        assert state_of(cluster, "w1") is NodeState.READY  # its kernel accepts connections
        assert len(cluster.running()) == 1
        cluster["w1"].thaw_daemon()
        await cluster.until(lambda: not cluster.running())


async def test_a_machine_that_is_cut_off_runs_on_but_serves_nobody():
    async with simulated_cluster(workers=1) as cluster:
        await cluster.shoal(ON_WORKER)
        with measuring_gaps(cluster) as gaps:
            cluster["w1"].cut_off()
            await asyncio.sleep(30.1)
        assert gaps == {"web": 30}
        assert state_of(cluster, "w1") is NodeState.DOWN
        assert len(cluster.running()) == 1
        cluster["w1"].reconnect()
        await cluster.until(lambda: state_of(cluster, "w1") is NodeState.READY)


async def test_a_command_goes_on_through_an_election():
    async with simulated_cluster(managers=3) as cluster:
        cluster.registry.push("web:1", Program(boot_s=5), Healthcheck={"Test": ["CMD", "check"]})
        asyncio.get_running_loop().call_later(1, cluster["m1"].power_off)
        await cluster.shoal("service create --name web --replicas 3 web:1", on="m2")
        assert cluster.leader.name != "m1"
        await cluster.until(lambda: len(cluster.running("web")) == 3)


async def test_files_of_volumes_are_real_and_survive_a_move_and_a_reboot():
    async with simulated_cluster(workers=1) as cluster:
        await cluster.shoal("service create --name db --mount source=data,target=/data db:1")
        cluster.running()[0].write("/data/rows", "1")
        await cluster.shoal("volume move data w1")
        await cluster["w1"].shut_down()
        await cluster["w1"].start()
        await cluster.until(cluster.running)
        [process] = cluster.running()
        assert (process.machine.name, process.path("/data/rows").read_text()) == ("w1", "1")


async def test_a_traceback_in_a_daemons_log_fails_the_test():
    with pytest.raises(AssertionError, match="a loop has failed"):
        async with simulated_cluster():
            logging.getLogger("manager").error("a loop has failed", exc_info=KeyError())


async def test_no_real_packet_is_sent():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.socket() as client:
        async with simulated_cluster():
            with pytest.raises(OSError, match="unreachable"):
                client.connect(server.getsockname())
