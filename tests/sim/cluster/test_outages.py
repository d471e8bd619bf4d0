"""Checks what goes on while a leader, a quorum or the registry is away."""

import asyncio

from common.model.cluster import Cluster
from common.model.node import Node
from tests.sim.cluster.steps import output_of, placing_on
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import node_names, runs_on


async def test_one_of_two_managers_refuses_writes_and_warns_of_old_data():
    async with simulated_cluster(managers=2) as cluster:
        cluster["m2"].kill_daemon()
        refusal = await output_of(cluster, "service create --detach --no-resolve-image web", code=1)
        assert "does not have a leader" in refusal or "may have happened" in refusal
        assert "there is no leader" in (await cluster.shoal("node ls")).stderr
        await cluster["m2"].start()
        await cluster.until(cluster.find_leader, 30)
        await cluster.shoal("network create --driver overlay app")


async def test_the_next_leader_continues_the_change_of_the_root_ca():
    async with simulated_cluster(managers=3, workers=1) as cluster:

        def root_ca():
            return cluster.view().find(Cluster)[0].root_ca

        def trusting_both():
            roots = (node.description.tls_info.trust_root for node in cluster.view().find(Node))
            return sum(bundle.count("BEGIN CERTIFICATE") == 2 for bundle in roots)

        old, first = root_ca().certificate, cluster.leader
        cluster["w1"].kill_daemon()
        await cluster.shoal("swarm ca --rotate --detach")
        await cluster.until(lambda: trusting_both() == 3, 30)
        first.kill_daemon()
        await cluster.until(cluster.find_leader, 30)
        assert root_ca().certificate == old, "the worker does not trust the new root yet"
        await cluster["w1"].start()
        await first.start()
        await cluster.until(lambda: cluster.find_leader() and not root_ca().is_rotating, 60)
        assert root_ca().certificate != old
        await cluster.until(lambda: len(node_names(cluster)) == 4, 30)


async def test_a_service_outlives_its_node_while_the_registry_is_down():
    async with simulated_cluster(workers=1) as cluster:
        async with placing_on(cluster, "w1"):
            await cluster.shoal("service create --name web web:1")
        cluster.registry.is_down = True
        await asyncio.sleep(30)
        cluster["w1"].power_off()
        await cluster.until(lambda: runs_on(cluster, "web") == ["m1"], 60)
