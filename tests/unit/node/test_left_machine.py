"""Tests whether the other nodes still admit the packets of a machine that has stopped."""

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
        await (leave_cluster(worker.swarm, force=False) if leaves else worker.swarm.halt())
        node = manager.node(node_id)
        assert node is not None
        placed = replace(node, index=2, status=replace(node.status, addr="192.0.2.2"))
        assert bool(node_entries(placed)) is not leaves
