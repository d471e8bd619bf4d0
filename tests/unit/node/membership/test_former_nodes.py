"""Tests whether the other nodes still admit the packets of a machine that has stopped."""

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import replace

from common.model.cluster import Cluster
from manager.dispatcher.assignments.endpoint_entries import node_entries
from node.membership.leave_cluster import leave_cluster
from tests.support.formation import machines


@pytest.mark.parametrize("leaves", [False, True])
async def test_only_a_machine_that_leaves_stops_being_a_peer(tmp_path: Path, leaves: bool) -> None:
    """At a shutdown, tasks need their networks until they have stopped."""
    async with machines(tmp_path, 2) as (manager, worker):
        await manager.init()
        (cluster,) = manager.manager.store.view().find(Cluster)
        await worker.join(cluster.root_ca.join_token_worker, manager)
        node_id = worker.swarm.node_id
        await (
            leave_cluster(worker.swarm, force=False) if leaves else worker.swarm.on_host_shutdown()
        )
        node = manager.node(node_id)
        assert node is not None
        placed = replace(node, index=2, status=replace(node.status, addr="192.0.2.2"))
        assert bool(node_entries(placed)) is not leaves


async def test_a_leave_can_be_repeated_if_the_daemon_stops_before_the_tasks(tmp_path: Path) -> None:
    async def interrupted() -> None:
        raise asyncio.CancelledError

    async with machines(tmp_path, 1) as (manager,):
        await manager.init()
        manager.swarm.forget = interrupted
        with pytest.raises(asyncio.CancelledError):
            await leave_cluster(manager.swarm, force=True)
        assert manager.swarm.deps.files.has_raft_log()
