"""Ends the daemon at each step of a join and of a leave, and looks for what is left."""

import asyncio

import pytest

from common.config import JOIN_ATTEMPTS_FILE
from common.model.node import Node, NodeState
from manager.ca.authority import CertificateAuthority
from manager.store.release_gates import GATES, Gate
from node.membership import (
    join_certificate,
    join_cluster,
    leave_cluster,
    overlay_check,
    swarm_lifecycle,
)
from node.membership.cluster_membership import ClusterMembership
from node.membership.join_attempts import JoinAttempts
from node.membership.peer_api.cluster_listener import ClusterListener
from node.membership.raft_membership import RaftMembership
from node.membership.swarm_lifecycle import Swarm
from tests.support.cluster.cluster import WITH_PEERS, simulated_cluster
from tests.support.cluster.queries import runs_on

IN_THREAD = "run_in_thread_shielded"
# The fault comes when this function has returned. A daemon can only end where it awaits.
STEPS = {
    "recorded": (JoinAttempts, "begin"),
    "admitted": (CertificateAuthority, "issue"),
    "answered": (join_certificate, "_issue"),
    "marked": (join_cluster, IN_THREAD, "begin_membership"),
    "certificate saved": (join_cluster, IN_THREAD, "save_credentials"),
    "listening": (ClusterMembership, "listen"),
    "state saved": (join_cluster, IN_THREAD, "save_state"),
    "in raft": (RaftMembership, "join"),
    "welcomed": (overlay_check, "fetch_warnings"),
    "out of raft": (leave_cluster, "_leave_raft"),
    "closed": (Swarm, "close"),
    "announced": (leave_cluster, "announce_leaving"),
    "stopped": (leave_cluster, "announce_stopped"),
    "wiped": (swarm_lifecycle, IN_THREAD, "wipe"),
}
UNDONE = ("recorded", "admitted", "answered", "marked", "certificate saved", "listening")
JOIN = (*UNDONE, "state saved", "in raft", "welcomed")
LEAVE = ("out of raft", "closed", "announced", "stopped", "wiped")
ONLY_MANAGERS = ("listening", "in raft", "out of raft")


def cases(steps, *quick):
    return [
        pytest.param(*case, marks=() if case in quick else pytest.mark.release_check)
        for role in ("worker", "manager")
        for step in steps
        for case in [(role, step)]
        if role == "manager" or step not in ONLY_MANAGERS
    ]


def fail_once_after(monkeypatch, step, fault):
    owner, name, in_thread = (*STEPS[step], None)[:3]
    function = getattr(owner, name)

    async def then_fail(*arguments, **options):
        result = await function(*arguments, **options)
        is_step = not in_thread or getattr(arguments[0], "func", arguments[0]).__name__ == in_thread
        if is_step:
            monkeypatch.setattr(owner, name, function)
            fault()
            await asyncio.sleep(0)
        return result

    monkeypatch.setattr(owner, name, then_fail)


def node_ids(cluster, state=None):
    return {node.id for node in cluster.view().all(Node) if state in (None, node.status.state)}


def has_attempts(machine):
    return (machine.config.state_dir / JOIN_ATTEMPTS_FILE).exists()


async def interrupt_join(cluster, monkeypatch, step, role="worker"):
    machine = await cluster.add_machine("new")
    fail_once_after(monkeypatch, step, machine.power_off)
    assert (await cluster.join("new", role)).exit_code != 0
    return machine


async def expect_only(cluster, *machines):
    """Wait until these machines are the cluster's nodes, and those with a manager are Raft's."""

    def is_clean():
        members = {member.node_id for member in cluster.manager.raft.status.members}
        ids = {machine.node_id for machine in machines}
        managers = {machine.node_id for machine in machines if machine.manager}
        is_ready = node_ids(cluster) == node_ids(cluster, NodeState.READY) == ids
        return is_ready and members == managers and not any(map(has_attempts, cluster.machines))

    await cluster.until(is_clean, 60)


@pytest.mark.parametrize(
    ("role", "step"),
    cases(JOIN, ("worker", "admitted"), ("worker", "state saved"), ("manager", "listening")),
)
async def test_a_restarted_daemon_withdraws_or_completes_its_join(monkeypatch, role, step):
    async with simulated_cluster(raft=WITH_PEERS) as cluster:
        machine = await interrupt_join(cluster, monkeypatch, step, role)
        await machine.start()
        if step in UNDONE:
            await expect_only(cluster, cluster["m1"])
            assert (await cluster.join("new", role)).exit_code == 0
        await expect_only(cluster, cluster["m1"], machine)
        await cluster.until(lambda: bool(machine.manager) == (role == "manager"), 30)


async def test_a_join_is_withdrawn_late_and_spares_the_repeated_one(monkeypatch):
    async with simulated_cluster() as cluster:
        machine = await interrupt_join(cluster, monkeypatch, "certificate saved")
        await cluster["m1"].restart_daemon()  # only a new leader waits for such a node
        await cluster.until(lambda: cluster.find_leader() and node_ids(cluster, NodeState.DOWN))
        machine.cut_off()
        await machine.start()
        await asyncio.sleep(30)
        await machine.restart_daemon()
        await asyncio.sleep(30)
        machine.reconnect()
        assert (await cluster.join("new")).exit_code == 0
        await expect_only(cluster, cluster["m1"], machine)


@pytest.mark.release_check
async def test_a_join_whose_answer_is_lost_is_withdrawn(monkeypatch):
    async with simulated_cluster() as cluster:
        machine = await cluster.add_machine("new")
        fail_once_after(monkeypatch, "admitted", machine.cut_off)
        assert (await cluster.join("new")).exit_code == 1
        assert len(node_ids(cluster)) == 2
        machine.reconnect()
        await expect_only(cluster, cluster["m1"])


@pytest.mark.release_check
async def test_a_node_that_leaves_before_its_first_session_is_withdrawn(monkeypatch):
    async with simulated_cluster() as cluster:
        machine = await interrupt_join(cluster, monkeypatch, "state saved")
        machine.cut_off()
        await machine.start()
        await cluster.shoal("swarm leave", on="new")
        machine.reconnect()
        await expect_only(cluster, cluster["m1"])


@pytest.mark.release_check
async def test_a_follower_forwards_the_withdrawal(monkeypatch):
    async with simulated_cluster(managers=2) as cluster:
        token = (await cluster.shoal("swarm join-token --quiet worker")).stdout.strip()
        machine = await cluster.add_machine("new")
        fail_once_after(monkeypatch, "admitted", machine.kill_daemon)
        await cluster.attempt(f"swarm join --token {token} {cluster['m2'].address}", on="new")
        assert len(node_ids(cluster)) == 3
        await machine.start()
        await expect_only(cluster, cluster["m1"], cluster["m2"])


async def test_managers_of_the_last_release_keep_the_entry_and_admit_the_node_again(monkeypatch):
    def older_routes(listener):
        return [route for route in routes(listener) if route.path != "/ca/withdraw"]

    routes = ClusterListener.routes
    monkeypatch.setattr(ClusterListener, "routes", older_routes)
    monkeypatch.setitem(GATES, "join_withdrawal", Gate("99.0.0", "withdrawn joins"))
    async with simulated_cluster() as cluster:
        machine = await interrupt_join(cluster, monkeypatch, "answered")
        assert not any(node.join_digest for node in cluster.view().all(Node))
        await machine.start()
        await cluster.until(lambda: not has_attempts(machine), 5)
        assert (await cluster.join("new")).exit_code == 0
        assert len(node_ids(cluster)) == 3


@pytest.mark.parametrize("is_repeated", [False, True])
@pytest.mark.parametrize(("role", "step"), cases(LEAVE))
async def test_an_interrupted_leave_ends_inside_or_outside(monkeypatch, role, step, is_repeated):
    async with simulated_cluster(raft=WITH_PEERS) as cluster:
        machine = await cluster.add_machine("new")
        await cluster.join("new", role)
        await cluster.shoal("service create --name all --mode global -p 80:80 web:1")
        fail_once_after(monkeypatch, step, machine.kill_daemon)
        assert (await cluster.attempt("swarm leave --force", on="new")).exit_code != 0
        await machine.start()
        if step != "wiped" and not is_repeated:
            await expect_only(cluster, cluster["m1"], machine)
            await cluster.until(lambda: sorted(runs_on(cluster, "all")) == ["m1", "new"], 60)
            return
        if step != "wiped":
            await cluster.shoal("swarm leave --force", on="new")
        await asyncio.sleep(5)
        assert not machine.daemon.engine.list(all=True)
        assert not machine.networks.sandboxes
        assert machine.networks.node_index is None
        assert not (machine.config.state_dir / "swarm").exists()
        assert node_ids(cluster, NodeState.READY) == {cluster["m1"].node_id}
        assert len(cluster.manager.raft.status.members) == 1
        assert (await cluster.join("new", role)).exit_code == 0
