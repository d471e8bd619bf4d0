"""Tests the recovery and the move of a volume whose files the other members of a group have."""

import pytest

from common.errors import Conflict
from common.model.extension_labels import REPLICATED
from common.model.node import Node, NodeState
from common.model.service import Service
from common.model.volume import CopyState
from common.readiness_verdict import VerdictState
from manager.api.deployment_steps import no_op_step
from manager.api.node_removal import volume_loss_warnings
from manager.backups.restore.node_recovery import NodeRecovery
from manager.verdicts.progress import evaluate_deploy_step
from manager.volume_rules import records
from tests.unit.manager.backups.repository import error_of, nodes
from tests.unit.manager.orchestrator.conftest import full_world
from tests.unit.manager.volume_operations.disks import disks

__all__ = ["disks", "full_world", "nodes"]


async def create(disks, **more):
    labels = {REPLICATED: "on"}
    return await disks.create("pg", "pg-{{.Task.Slot}}", replicas=3, labels=labels, **more)


def recovery(nodes, node):
    return NodeRecovery(nodes.store, nodes.restores, node)


async def test_a_lost_member_gets_an_empty_volume_instead_of_its_backup(disks, nodes):
    pg = await create(disks)
    await nodes.enable(schedule="@yearly")
    assert await nodes.run() == ""
    lost = disks.where(pg)[0]
    await disks.node(lost, state=NodeState.DOWN)
    [volume] = (await recovery(nodes, lost).plan()).volumes
    assert (volume.name, volume.group, volume.backup_at) == ("pg-1", "pg", None)
    with pytest.raises(Conflict, match="may still run"):
        await recovery(nodes, lost).start({"pg-1": volume.to}, ())
    assert await error_of(await recovery(nodes, lost).start({"pg-1": volume.to}, [lost])) == ""
    await disks.rest()
    assert disks.where(pg)[0] == volume.to != lost
    assert disks.found["pg-1"] is None
    await disks.node(lost, state=NodeState.READY)
    assert disks.where(pg)[0] == volume.to
    assert "pg-1" in disks.on[lost]
    assert records.get(nodes.store.view(), "pg-1").find_copy(lost).state is not CopyState.USED


async def test_a_member_keeps_its_home_without_a_free_node_or_a_majority(disks, nodes):
    pg = await create(disks, max_replicas=1)
    first, second, third = disks.where(pg)
    await disks.node(first, state=NodeState.DOWN)
    [volume] = (await recovery(nodes, first).plan()).volumes
    assert not volume.to
    assert "add a machine" in volume.obstacle
    view = nodes.store.view()
    [warning] = volume_loss_warnings(view, view.get(Node, first))
    assert warning.startswith("group pg runs without pg.1")
    await disks.node(second, state=NodeState.DOWN)
    [volume] = (await recovery(nodes, first).plan()).volumes
    assert not volume.to
    assert "has no majority" in volume.obstacle
    with pytest.raises(Conflict, match="lost its majority"):
        await recovery(nodes, first).start({"pg-1": third}, [first])


async def test_a_move_is_refused_while_the_group_needs_the_member(disks):
    pg = await create(disks)
    first, second, third = disks.where(pg)
    prepared = await disks.moves.prepare("pg-2", third)
    await disks.node(first, state=NodeState.DOWN)
    assert "needs 2 of its 3 members" in await error_of(disks.moves.execute(prepared))
    with pytest.raises(Conflict, match="needs 2 of its 3 members"):
        await disks.move("pg-2", third)
    assert disks.where(pg) == [second, third]
    await disks.node(first, state=NodeState.READY)
    await disks.move("pg-2", third)
    assert disks.where(pg) == [first, third, third]


async def test_the_only_member_of_a_group_is_recovered_from_its_backup(disks, nodes):
    pg = await disks.create("pg", "pg-{{.Task.Slot}}", labels={REPLICATED: "on"})
    await nodes.enable(schedule="@yearly")
    assert await nodes.run() == ""
    [lost] = disks.where(pg)
    await disks.node(lost, state=NodeState.DOWN)
    [volume] = (await recovery(nodes, lost).plan()).volumes
    assert volume.obstacle == ""
    assert await error_of(await recovery(nodes, lost).start({"pg-1": volume.to}, [lost])) == ""
    assert disks.where(pg) == [volume.to]
    assert disks.found["pg-1"] == nodes.contents[nodes.of("pg-1")[-1].id]


@pytest.mark.parametrize("is_one_service", [True, False])
async def test_a_deployment_is_verified_while_the_group_has_a_majority(
    disks, nodes, is_one_service
):
    if is_one_service:
        await create(disks)
    else:
        for name in ("a", "b", "c"):
            await disks.create(name, name, labels={REPLICATED: "db"})

    def verdicts():
        view, now = nodes.store.view(), nodes.clock.now()
        steps = (no_op_step(service, now) for service in view.all(Service))
        return {evaluate_deploy_step(view, step, now).verdict for step in steps}

    await disks.node("n1", state=NodeState.DOWN)
    assert verdicts() == {VerdictState.READY}
    await disks.node("n2", state=NodeState.DOWN)
    assert VerdictState.UNVERIFIED in verdicts()
