"""What the user of an update sees while it waits for a node, and how to go on."""

import asyncio

import pytest

from common.model.node import Node
from common.model.service import Service
from common.reason_codes import Reason
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.registry import Program

CREATE = "service create --name web --update-order stop-first"


def images(cluster):
    return [process.image for process in cluster.running("web")]


async def test_the_command_names_the_silent_node_and_succeeds_after_it():
    async with simulated_cluster(workers=1) as cluster:
        await cluster.shoal(f"{CREATE} --publish 8080:80 web:1")
        cluster["w1"].freeze_daemon()
        await asyncio.sleep(3)
        result = await cluster.shoal("service update --image web:2 web")
        assert "waits until node w1 answers" in result.output
        assert images(cluster) == ["web:2"]


async def test_a_silent_node_that_has_no_part_in_a_service_does_not_hold_it_up():
    async with simulated_cluster(workers=1) as cluster:
        await cluster.shoal(f"{CREATE} --constraint node.role==manager web:1")
        cluster["w1"].freeze_daemon()
        await asyncio.sleep(3)
        await cluster.shoal("service update --detach --image web:2 web")
        await cluster.until(lambda: images(cluster) == ["web:2"], 3)


@pytest.mark.parametrize("way_out", ["node drain w1", "node rm --force w1"])
async def test_a_loss_grace_holds_up_only_its_replica_until_it_is_overruled(way_out):
    async with simulated_cluster(workers=2) as cluster:
        await cluster.shoal(f"{CREATE} --replicas 3 --loss-grace 1h web:1")
        cluster["w1"].power_off()
        await asyncio.sleep(15)
        await cluster.shoal("service update --detach --image web:2 web")
        await asyncio.sleep(30)
        assert images(cluster) == ["web:2"] * 2
        assert "shoal node drain w1" in cluster.view().find(Service)[0].update_status.message
        await cluster.shoal(way_out)
        await cluster.until(lambda: images(cluster) == ["web:2"] * 3, 3)


async def test_a_release_that_crashes_is_replaced_while_a_node_is_down():
    async with simulated_cluster(workers=1) as cluster:
        await cluster.shoal(f"{CREATE} --replicas 2 --loss-grace 1h web:1")
        cluster["w1"].power_off()
        await asyncio.sleep(15)
        cluster.running()[0].exit(1)
        await cluster.shoal("service update --detach --image web:2 web")
        await cluster.until(lambda: images(cluster) == ["web:2"], 5)


async def test_a_successor_starts_when_the_task_of_a_leaving_node_has_ended():
    async with simulated_cluster(workers=2) as cluster:
        cluster.registry.push("web:1", Program(stop_s=8))
        await cluster.shoal(f"{CREATE} --constraint node.role==worker web:1")
        [old] = cluster.running()
        node_id = old.machine.node_id
        await cluster.shoal("swarm leave", on=old.machine.name)
        await cluster.until(cluster.running, 1)
        assert cluster.running()[0].started_s > old.ended_s
        assert cluster.view().get(Node, node_id).status.reason is Reason.NODE_LEFT
