"""Tests that `swarm leave` loses neither a cluster's state nor its quorum by accident."""

from pathlib import Path

import pytest

from common.errors import Conflict, Unavailable
from common.model.cluster import Cluster
from common.model.node import Role
from node.membership.leave_cluster import leave_cluster
from tests.support.formation import machines

pytestmark = pytest.mark.real_time  # the nodes use real sockets


async def test_a_promoted_node_needs_force_if_its_manager_starts_during_the_check(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with machines(tmp_path, 2) as (manager, worker):
        await manager.init()
        (cluster,) = manager.store.view().find(Cluster)
        await worker.join(cluster.root_ca.join_token_worker, manager)

        async def late_answer(*_: object, **__: object) -> bool:
            assert worker.swarm.member is not None
            await manager.set_role(worker.swarm.node_id, Role.MANAGER)
            await worker.swarm.member.wait_until_voter()
            return False

        monkeypatch.setattr("node.membership.leave_cluster.read_in_thread", late_answer)
        with pytest.raises(Unavailable, match="leaves 1 managers out of 2"):
            await leave_cluster(worker.swarm, force=False)


@pytest.mark.parametrize("to", ["swarm/raft.damaged", "elsewhere"])
async def test_a_manager_whose_log_was_moved_needs_force(tmp_path: Path, to: str) -> None:
    async with machines(tmp_path, 1) as (machine,):
        await machine.init()
        await machine.swarm.close()
        machine.swarm.deps.files.raft_directory.rename(machine.directory / to)
        await machine.restart()
        with pytest.raises(Unavailable, match="may hold the last copy"):
            await leave_cluster(machine.swarm, force=False)


async def test_a_manager_that_gets_no_new_log_needs_force(tmp_path: Path) -> None:
    async with machines(tmp_path, 2) as (first, second):
        await first.init()
        (cluster,) = first.store.view().find(Cluster)
        await second.join(cluster.root_ca.join_token_manager, first)
        await first.crash()
        await second.crash()
        log = second.swarm.deps.files.raft_directory
        log.rename(log.with_name("raft.damaged"))
        await second.restart()
        with pytest.raises(Unavailable, match="may hold the last copy"):
            await leave_cluster(second.swarm, force=False)


async def test_a_leader_leaves_the_raft_group_even_if_its_first_handover_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with machines(tmp_path, 2) as (first, second):
        await first.init()
        (cluster,) = first.store.view().find(Cluster)
        await second.join(cluster.root_ca.join_token_manager, first)
        raft, transfer = first.manager.raft, first.manager.raft.transfer_leadership

        async def fail_once() -> None:
            monkeypatch.setattr(raft, "transfer_leadership", transfer)
            raise Conflict("no manager can take over yet")

        monkeypatch.setattr(raft, "transfer_leadership", fail_once)
        await leave_cluster(first.swarm, force=True)
        members = second.manager.raft.status.members
        assert [one.node_id for one in members] == [second.swarm.node_id]
