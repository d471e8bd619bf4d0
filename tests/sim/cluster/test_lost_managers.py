"""Loses and removes managers, and checks what still works and how the cluster recovers."""

import asyncio

from msgspec.structs import replace

from common.model.network import Network
from common.model.node import Role
from common.model.secret import Secret
from common.model.service import Service
from tests.sim.cluster.steps import json_rows, output_of
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import node_names


def nodes(cluster):
    return cluster.manager.api.nodes.list({}) if cluster.find_leader() else []


def raft_ids(cluster):
    return {node.manager_status.raft_id for node in nodes(cluster) if node.manager_status}


def managers(cluster, reachability="reachable"):
    return {
        node.description.hostname
        for node in nodes(cluster)
        if node.manager_status and node.manager_status.reachability == reachability
    }


async def test_without_quorum_reads_work_and_writes_fail_at_once():
    async with simulated_cluster(managers=3) as cluster:
        await cluster.shoal("service create --name web web:1")
        await cluster.shoal("network create --driver overlay app")
        cluster["m2"].kill_daemon()
        cluster["m3"].kill_daemon()
        listing = await cluster.shoal("node ls --format json")
        assert "there is no leader" in listing.stderr
        assert len(listing.stdout.splitlines()) == 3
        assert "web" in (await output_of(cluster, "service ls")).split()
        assert "app" in (await output_of(cluster, "network ls")).split()
        assert "web.1" in await output_of(cluster, "service ps web")
        create = "service create --detach --no-resolve-image web:1"
        assert "The swarm does not have a leader" in await output_of(cluster, create, code=1)
        await cluster["m2"].start()
        await cluster.until(cluster.find_leader, 30)
        await cluster.shoal(create)
        assert "no leader" not in await output_of(cluster, "service ls")


async def test_managers_can_be_demoted_and_removed():
    async def refusal(line, on):
        return await output_of(cluster, line, on=on, code=1)

    async with simulated_cluster(managers=3) as cluster:
        await cluster.until(lambda: len(managers(cluster)) == 3, 20)
        first_ids = raft_ids(cluster)
        assert "must be demoted to worker before removal" in await refusal("node rm -f m3", "m1")
        assert "leaves 2 managers out of 3" in await refusal("swarm leave", "m3")
        cluster["m3"].kill_daemon()
        await cluster.until(lambda: managers(cluster, "unreachable") == {"m3"}, 20)
        assert "would result in a loss of quorum" in await refusal("node demote m2", "m1")
        await cluster.shoal("node demote m3")
        await cluster.until(lambda: len(raft_ids(cluster)) == 2, 20)
        await cluster["m3"].start()

        assert cluster.leader.name == "m1"
        await cluster.shoal("node demote m1", on="m2")
        await cluster.until(lambda: len(raft_ids(cluster)) == 1, 20)
        await cluster.until(lambda: node_names(cluster) == {"m1", "m2", "m3"}, 20)
        assert "attempting to demote the last manager" in await refusal("node demote m2", "m2")
        assert "Removing the last manager erases all" in await refusal("swarm leave", "m2")
        await cluster.shoal("node promote m3 m1", on="m2")
        await cluster.until(lambda: len(managers(cluster)) == 3, 90)
        assert len(raft_ids(cluster) & first_ids) == 1
        await cluster.until(lambda: node_names(cluster) == {"m1", "m2", "m3"}, 20)


async def test_a_backup_restores_a_cluster_that_lost_all_managers():
    def specs():
        view = cluster.view()
        return {
            each.id: each.spec for kind in (Network, Secret, Service) for each in view.all(kind)
        }

    async with simulated_cluster(managers=3, workers=1) as cluster:
        await cluster.shoal("network create --driver overlay app")
        await cluster.shoal("secret create password -", stdin="1234")
        flags = "--replicas 4 --network app --secret password"
        await cluster.shoal(f"service create --name web {flags} web:1")
        key = (await cluster.shoal("swarm backup-key --quiet")).stdout
        cluster.write({"key": key})
        await cluster.shoal("swarm backup --output backup", on="m2")
        saved = specs()
        [survivor] = cluster["w1"].shim.processes.values()

        new = await cluster.add_machine("new")
        restore = "swarm restore --key-file key backup"
        refusal = await output_of(cluster, restore, on="new", code=1)
        assert "managers of this cluster still run" in refusal
        assert new.daemon.swarm.state == "inactive"

        cluster["m2"].power_off()
        cluster["m3"].power_off()
        assert (await cluster.shoal("swarm backup-key --quiet")).stdout == key
        cluster["m1"].power_off()
        await asyncio.sleep(20)  # until the worker has noticed the loss
        await cluster.shoal(restore, on="new")
        await cluster.until(lambda: node_names(cluster) == {"new", "w1"}, 20)
        await cluster.until(lambda: len(cluster.running("web")) == 4, 40)
        assert survivor.is_running
        assert specs() == saved
        records = await json_rows(cluster, "audit --action create")
        assert [record["Name"] for record in records] == ["app", "password", "web"]


async def test_lost_managers_return_to_a_forced_cluster_as_workers():
    async with simulated_cluster(managers=3) as cluster:
        lost = cluster["m1"], cluster["m3"]
        for machine in lost:
            machine.power_off()
        await cluster.shoal("swarm init --force-new-cluster", on="m2")
        managers = [node.id for node in nodes(cluster) if node.spec.role is Role.MANAGER]
        assert managers == [cluster["m2"].node_id]
        for machine in lost:
            await machine.start()
        await asyncio.sleep(30)
        assert node_names(cluster) == {"m1", "m2", "m3"}
        assert not any(machine.manager for machine in lost)


async def test_all_nodes_find_a_majority_of_managers_at_new_ports():
    def known_to(machine):
        return {address for _, address in machine.daemon.swarm.managers}

    async with simulated_cluster(managers=3, workers=1) as cluster:
        *moving, staying, _ = cluster.machines
        for machine in moving:
            await machine.stop_daemon()
        for machine in moving:
            machine.config = replace(machine.config, listen_addr="0.0.0.0:2378")
            await machine.start()
        expected = {f"{staying.address}:2377", *(f"{each.address}:2378" for each in moving)}
        await cluster.until(
            lambda: all(known_to(each) == expected for each in cluster.machines), 60
        )
        assert {member.address for member in cluster.manager.raft.status.members} == expected


async def test_a_forced_cluster_keeps_its_containers_and_takes_new_managers():
    force = "swarm init --force-new-cluster"
    async with simulated_cluster(managers=3) as cluster:
        await cluster.shoal("service create --name web --replicas 3 web:1")
        assert "has a leader" in await output_of(cluster, f"{force} --dry-run", code=1)
        token = await output_of(cluster, "swarm join-token --quiet manager")
        [survivor] = cluster["m1"].shim.processes.values()
        cluster["m2"].power_off()
        cluster["m3"].power_off()
        assert "1 service" in await output_of(cluster, f"{force} --dry-run")
        assert "no leader" in await output_of(cluster, "node ls")

        await cluster.shoal(force)
        assert await output_of(cluster, "swarm join-token --quiet manager") == token
        await cluster.until(lambda: len(cluster.running("web")) == 3, 90)
        assert survivor.is_running
        await cluster["m2"].start()
        await cluster.until(lambda: node_names(cluster) == {"m1", "m2"}, 60)
        await cluster.until(lambda: not cluster["m2"].manager, 60)
        await cluster.shoal("node promote m2")
        await cluster.until(lambda: managers(cluster) == {"m1", "m2"}, 90)


async def test_a_follower_at_another_port_is_found_there():
    async with simulated_cluster(managers=3) as cluster:
        moving = cluster["m2"]
        await moving.stop_daemon()
        moving.config = replace(moving.config, listen_addr="0.0.0.0:2378")
        await moving.start()
        await asyncio.sleep(20)
        for machine in cluster.machines:
            addresses = {member.address for member in machine.manager.raft.status.members}
            assert f"{moving.address}:2378" in addresses


async def test_a_demoted_leader_hands_over():
    async with simulated_cluster(managers=2) as cluster:
        await cluster.shoal("node demote m1")
        await asyncio.sleep(10)
        assert (cluster.leader.name, managers(cluster)) == ("m2", {"m2"})
        assert not cluster["m1"].manager
