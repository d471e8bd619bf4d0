"""Joins nodes that the overlay does not reach, renumbers managers, and interrupts joins."""

import asyncio

import pytest

from common.model.node import Node, NodeState
from node.membership import raft_membership
from tests.support.cluster.cluster import WITH_PEERS, simulated_cluster
from tests.support.cluster.overlay import SimulatedNetworks
from tests.support.cluster.visitors import serving


def hosts(processes, service):
    return sorted(process.machine.name for process in processes if process.service == service)


def slow_down_probes(monkeypatch, probe_s):
    check_paths = SimulatedNetworks.check_paths

    async def slow_check(self, check):
        await asyncio.sleep(probe_s if check.peers else 0)
        return await check_paths(self, check)

    monkeypatch.setattr(SimulatedNetworks, "check_paths", slow_check)


async def words_of(cluster, line):
    return " ".join((await cluster.attempt(line)).output.split())


async def test_unreached_nodes_get_no_visitors_until_a_probe_passes():
    async with simulated_cluster() as cluster:
        await cluster.shoal("service create --name all --mode global -p 81:80 web:1")
        for name in ("w1", "w2"):  # they reach each other
            (await cluster.add_machine(name)).overlay_segment = "home"
            joined = await cluster.join(name)
            assert joined.exit_code == 0
            assert "4789/udp is blocked" in joined.stderr
        await cluster.shoal("network create -d overlay app")
        for options in (
            "web --replicas 2 -p 80:80",
            "one --network app --replicas-max-per-node 1",
            "plain --replicas 3",
            "pinned -p 82:80 --constraint node.hostname==w1",
        ):
            await cluster.shoal(f"service create --name {options} web:1")
        await cluster["m1"].restart_daemon()
        await cluster.until(cluster.find_leader)
        await cluster.shoal("service update --force one")
        assert hosts(cluster.running(), "web") == ["m1", "m1"]
        assert hosts(cluster.running(), "one") == ["m1"]
        assert hosts(cluster.running(), "plain") == ["m1", "w1", "w2"]
        assert hosts(cluster.running(), "all") == ["m1", "w1", "w2"]
        assert hosts(serving(cluster), "all") == ["m1"]
        assert hosts(serving(cluster), "pinned") == ["w1"]
        await cluster.shoal("service create --name big --network app --reserve-memory 5G web:1")
        await cluster.shoal("service update --detach --reserve-memory 5G one")
        await asyncio.sleep(20)
        why = await words_of(cluster, "why one")
        assert "avoid the new node w1" in why
        assert "can take it now" not in why

        cluster["w1"].overlay_segment = ""
        await cluster.until(lambda: hosts(serving(cluster), "all") == ["m1", "w1"], 5)
        await cluster.until(lambda: hosts(serving(cluster), "one") == ["w1"], 30)


async def join_unreached(cluster):
    (await cluster.add_machine("w1")).overlay_segment = "home"
    await cluster.join("w1")
    await cluster.shoal("network create -d overlay app")


@pytest.mark.parametrize(
    "one_per_node",
    [
        "-p mode=host,published=80,target=80",
        "--apart web",
        "--replicas-max-per-node 1",
    ],
)
async def test_an_unreached_node_takes_only_what_has_no_other_room(one_per_node):
    async with simulated_cluster() as cluster:
        await join_unreached(cluster)
        for line, expected in (
            (f"create --name web --network app {one_per_node} web:1", ["m1"]),
            ("update --force web", ["m1"]),
            ("scale web=2", ["m1", "w1"]),
            ("update --force web", ["m1", "w1"]),
            ("update --force --update-parallelism 0 web", ["m1", "w1"]),
            ("scale web=1", ["m1"]),
        ):
            await cluster.shoal(f"service {line}")
            await cluster.settle()
            assert hosts(cluster.running(), "web") == expected, line
            assert hosts(serving(cluster), "web") == ["m1"], line


async def test_scaling_down_keeps_the_replica_that_visitors_reach():
    async with simulated_cluster() as cluster:
        await join_unreached(cluster)
        await cluster.shoal("node update --availability pause m1")
        await cluster.shoal("service create --name web -p 80:80 web:1")
        await cluster.shoal("node update --availability active m1")
        await cluster.shoal("service scale web=2")
        await cluster.shoal("service scale web=1")
        await cluster.settle()
        assert hosts(cluster.running(), "web") == ["m1"]


async def test_a_series_of_joins_does_not_hold_up_the_scheduler(monkeypatch):
    async def join_one_each_second():
        for name in names:
            await cluster.join(name)
            await asyncio.sleep(1)

    slow_down_probes(monkeypatch, 1.8)
    async with simulated_cluster() as cluster, asyncio.TaskGroup() as group:
        # The commands share one terminal, so these joins must not wait for their probes.
        monkeypatch.setattr("node.membership.overlay_check.PATH", "/unknown")
        names = [(await cluster.add_machine(f"w{number}")).name for number in range(7)]
        group.create_task(join_one_each_second())
        await cluster.until(lambda: any(node.is_unreached for node in cluster.view().all(Node)))
        await cluster.shoal("service create --detach --name web web:1")
        await cluster.until(lambda: cluster.running("web"), 4)


@pytest.mark.parametrize(("probe_s", "join_waits"), [(3, True), (0.5, False)])
async def test_a_service_right_after_a_join_is_spread(monkeypatch, probe_s, join_waits):
    slow_down_probes(monkeypatch, probe_s)
    async with simulated_cluster() as cluster:
        if not join_waits:  # the manager does not know this path
            monkeypatch.setattr("node.membership.overlay_check.PATH", "/unknown")
        await cluster.add_machine("w1")
        assert not (await cluster.join("w1")).stderr
        await cluster.shoal("service create --name web --replicas 2 -p 80:80 web:1")
        assert hosts(serving(cluster), "web") == ["m1", "w1"]


async def test_the_advice_for_renumbered_managers_ends_the_outage():
    async with simulated_cluster(managers=2) as cluster:
        await cluster.shoal(
            "service create --name db --mount src=data,dst=/data --constraint node.hostname==m2 db"
        )
        for machine in cluster.machines:
            machine.power_off()
        for machine in cluster.machines:
            machine.address += "0"
            await machine.start()
        await asyncio.sleep(5)
        why = await words_of(cluster, "why")
        assert "changed from 192.0.2.1:2377 to 192.0.2.10:2377" in why
        await cluster.shoal("swarm init --force-new-cluster", on="m1")
        old = cluster["m2"].node_id
        await cluster.until(lambda: cluster.view().get(Node, old).status.state is NodeState.DOWN)
        assert "swarm leave --force" in await words_of(cluster, "why")
        await cluster.shoal("swarm leave --force", on="m2")
        assert (await cluster.join("m2", "manager")).exit_code == 0
        await cluster.until(lambda: hosts(serving(cluster), "db") == ["m2"], 60)


async def test_a_daemon_that_is_killed_while_it_joins_becomes_a_manager(monkeypatch):
    async def kill(*_):
        machine.kill_daemon()
        await asyncio.sleep(0)

    async with simulated_cluster(raft=WITH_PEERS) as cluster:
        machine = await cluster.add_machine("m2")
        with monkeypatch.context() as patch:
            patch.setattr(raft_membership, "run_in_thread_shielded", kill)  # once Raft has it
            assert (await cluster.join("m2", "manager")).exit_code == 1
        await machine.start()
        await cluster.until(lambda: machine.manager and machine.manager.leader_address, 30)
        members = {member.node_id for member in cluster.manager.raft.status.members}
        assert members == {cluster["m1"].node_id, machine.node_id}


async def test_init_names_the_addresses_that_it_has_not_taken():
    async with simulated_cluster(managers=0) as cluster:
        machine = await cluster.add_machine("m1")
        machine.description["addresses4"] = (machine.address, "198.51.100.1")
        assert "192.0.2.1, and not 198.51.100.1" in (await cluster.shoal("swarm init")).stderr
