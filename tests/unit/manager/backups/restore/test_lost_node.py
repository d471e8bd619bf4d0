"""Tests restores away from a silent node, and the guard of the files that they leave there."""

import asyncio

import pytest
from msgspec.structs import replace

from common.errors import Conflict
from common.model.extension_labels import BACKUP_EVERY, STACK
from common.model.node import Node, NodeState
from common.model.service import Service
from common.protocol import backups as actions
from manager.alerts.notifications import ALERT_AFTER_S, ErrorTracker
from manager.api.node_removal import volume_loss_warnings
from manager.backups import coverage
from manager.backups.restore.node_recovery import NodeRecovery
from manager.backups.restore.request import RestoreRequest
from manager.diagnosis.checks import run_checks
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.diagnosis.shared_causes import with_summaries
from manager.volume_rules.change_warnings import volume_warnings
from tests.support.fakes.memory_proposer import LoopClock
from tests.unit.manager.backups.repository import error_of, nodes
from tests.unit.manager.orchestrator.conftest import full_world
from tests.unit.manager.volume_operations.disks import disks

__all__ = ["disks", "full_world", "nodes"]
SAVED = {"shop_db", "shop_files", "shop_logs"}
NEWER = "only n1 has what was written to shop_db between the backup of "


async def create_on_n1(disks, name, *volumes):
    await disks.create(name, *volumes, labels={STACK: "shop"}, constraints=["node.id==n1"])


@pytest.fixture
async def shop(disks, nodes):
    await create_on_n1(disks, "shop_pg", "shop_db")
    await create_on_n1(disks, "shop_web", "shop_files", "shop_logs")
    await nodes.enable(schedule="@yearly")
    assert await nodes.run() == ""
    await asyncio.sleep(3 * 3600)


async def lose(disks):
    await disks.node("n1", state=NodeState.DOWN)
    node = disks.world.store.view().get(Node, "n1")
    status = replace(node.status, down_since=LoopClock().now())
    await disks.world.put(replace(node, status=status))


def recovery(nodes):
    return NodeRecovery(nodes.store, nodes.restores, "n1")


async def recover(nodes, stopped=("n1",)):
    home = await recovery(nodes).plan()
    targets = {volume.name: volume.to for volume in home.volumes if volume.to}
    return await error_of(await recovery(nodes).start(targets, stopped))


def problems(nodes):
    return run_checks(ClusterSnapshot(nodes.store.view(), LoopClock().now()))


def why(nodes):
    return "\n".join(f"{one.text} {one.reasons} {one.remedy}" for one in problems(nodes))


def places(disks):
    return {one.spec.name: disks.where(one) for one in disks.world.store.view().find(Service)}


async def test_the_volumes_are_spread_and_those_without_a_backup_are_named(disks, nodes, shop):
    await create_on_n1(disks, "shop_new", "shop_later")
    await lose(disks)
    plan = {volume.name: volume for volume in (await recovery(nodes).plan()).volumes}
    assert {name for name in plan if plan[name].backup_at} == SAVED
    assert plan["shop_files"].to == plan["shop_logs"].to != plan["shop_db"].to
    assert "it has no backup" in plan["shop_later"].obstacle
    assert not nodes.done(actions.RESTORE)

    assert await recover(nodes) == ""
    assert places(disks) == {
        "shop_pg": [plan["shop_db"].to],
        "shop_web": [plan["shop_logs"].to],
        "shop_new": [],
    }


async def test_a_node_that_does_not_suit_the_service_is_passed_over(disks, nodes):
    db = await disks.create("db", constraints=["node.id!=n2", "node.id!=n3"])
    await disks.update(db, constraints=["node.id!=n2"])
    await nodes.enable()
    await nodes.run()
    await lose(disks)
    assert await recover(nodes) == ""
    assert disks.where(db) == ["n3"]


async def test_why_and_alerts_offer_the_command_with_its_price(disks, nodes, shop):
    await lose(disks)
    offer = "without the last 3 hours of writes: shoal node recover n1"
    assert offer in why(nodes)
    tracker = ErrorTracker(0, ())
    for now in (0, ALERT_AFTER_S):
        tracker.record_problems(problems(nodes), now)
    assert any(line.endswith(offer) for line in tracker.build_notification(()).lines)


async def test_one_recovery_is_offered_at_the_price_of_the_oldest_backup(disks, nodes, shop):
    assert await nodes.run("shop_db") == ""
    await lose(disks)
    assert await nodes.run("shop_db") != ""
    [summary] = [problem.summary for problem in problems(nodes) if problem.summary]
    assert summary.remedy.count("node recover") == 1
    assert "without the last 3 hours of writes" in summary.remedy
    assert "these backups have failed: shop_db" in summary.effects


@pytest.mark.long_matrix
@pytest.mark.parametrize("is_removed", [False, True])
async def test_the_newer_files_of_a_node_are_one_message(disks, nodes, shop, is_removed):
    await lose(disks)
    assert await recover(nodes) == ""
    if is_removed:
        await nodes.store.update(lambda tx: tx.delete(Node, "n1"))
    first, *others = (problem for problem in problems(nodes) if "newer" in str(problem))
    assert {problem.caused_by for problem in others} == {"n1"}
    view = nodes.store.view()
    [warning] = {text for each in view.all(Service) for text in volume_warnings(view, each)}
    for text in (first.summary.remedy, warning):
        assert "shoal volume forget --from n1 shop_db shop_files shop_logs" in text
    of_web, _ = with_summaries(view, [each for each in (first, *others) if each.name == "shop_web"])
    assert of_web.summary.severity == "warning"
    assert "forget --from n1 shop_files shop_logs;" in of_web.summary.remedy


@pytest.mark.long_matrix
@pytest.mark.parametrize("state", [NodeState.DOWN, NodeState.UNKNOWN, None])
async def test_no_client_restores_away_from_a_silent_home_without_a_statement(
    disks, nodes, shop, state
):
    await disks.node("n1", state=state or NodeState.DOWN)
    if state is None:
        await nodes.store.update(lambda tx: tx.delete(Node, "n1"))
    for name in ("shop", "shop_pg", "shop_db"):
        with pytest.raises(Conflict, match="n1 is silent, but may still run"):
            await nodes.restore(name, to="n2", stopped_nodes=("n3",))
    with pytest.raises(Conflict, match="n1 is silent"):
        await recover(nodes, stopped=())
    [home] = await nodes.restores.find_silent_homes(RestoreRequest(name="shop", to="n2"))
    assert (home.node_id, {volume.name for volume in home.volumes}) == ("n1", SAVED)
    assert not nodes.done(actions.RESTORE)


async def test_a_home_that_runs_needs_no_statement_and_no_recovery(disks, nodes, shop):
    with pytest.raises(Conflict, match="n1 is ready"):
        recovery(nodes)
    assert await nodes.restore("shop_db", to="n2", stopped_nodes=()) == ""
    assert NEWER not in why(nodes)


async def test_a_home_that_falls_silent_before_it_has_stopped_ends_the_restore(disks, nodes, shop):
    changes = await nodes.restores.prepare(RestoreRequest(name="shop_db", to="n2"))
    steps = nodes.restores.start(changes, (), background=True)
    await disks.world.node("n1", state=NodeState.DOWN)
    assert "n1 has fallen silent" in await error_of(steps)


async def test_a_home_that_returns_during_the_restore_keeps_its_services(disks, nodes, shop):
    await lose(disks)
    ask = nodes.request

    async def return_meanwhile(node_id, request, progress=None):
        if request.backup.action == actions.RESTORE:
            await disks.node("n1", state=NodeState.READY)
        return await ask(node_id, request, progress)

    nodes.request = return_meanwhile
    assert "n1 is back, and its files are newer" in await recover(nodes)
    await disks.rest()
    assert (places(disks), disks.stale) == ({"shop_pg": ["n1"], "shop_web": ["n1"]}, [])


@pytest.mark.long_matrix
@pytest.mark.parametrize("fate", ["stays down", "returns", "is removed"])
async def test_the_newer_files_are_named_until_the_user_gives_them_up(disks, nodes, shop, fate):
    await lose(disks)
    assert await recover(nodes) == ""
    before, node = places(disks), nodes.store.view().get(Node, "n1")
    if fate == "returns":
        await disks.node("n1", state=NodeState.READY)
    elif fate == "is removed":
        await nodes.store.update(lambda tx: tx.delete(Node, "n1"))
    await disks.rest()
    assert await nodes.run() == ""  # a later backup does not change the span
    assert NEWER in why(nodes)
    assert "node rm" not in why(nodes)
    assert NEWER in volume_loss_warnings(nodes.store.view(), node)[0]
    assert not coverage.overview(nodes.store.view(), LoopClock().now()).note

    for name in SAVED:
        await disks.homes.forget(name, "n1")
    await disks.rest()
    assert "only n1 has" not in why(nodes) + str(volume_loss_warnings(nodes.store.view(), node))
    assert (places(disks), set(disks.on["n1"])) == (before, SAVED)


async def test_a_move_back_does_not_advise_to_delete_the_newer_files(disks, nodes, shop):
    await lose(disks)
    assert await recover(nodes) == ""
    await disks.node("n1", state=NodeState.READY)
    await disks.rest()
    with pytest.raises(Conflict, match=NEWER) as refusal:
        await disks.move("shop_db", "n1")
    assert "volume rm" not in str(refusal.value)
    await disks.homes.forget("shop_db", "n1")
    with pytest.raises(Conflict, match="shoal volume rm --node n1 shop_db"):
        await disks.move("shop_db", "n1")


async def test_a_home_that_returns_while_other_nodes_restore_keeps_its_services(disks, nodes, shop):
    await disks.create(
        "shop_mail", "shop_spool", labels={STACK: "shop"}, constraints=["node.id==n2"]
    )
    assert await nodes.run() == ""
    await lose(disks)
    ask = nodes.request

    async def return_late(node_id, request, progress=None):
        task = request.backup
        if task.action == actions.RESTORE and task.volumes[0].snapshot.name == "shop_spool":
            await asyncio.sleep(60)
            await disks.node("n1", state=NodeState.READY)
        return await ask(node_id, request, progress)

    nodes.request = return_late
    assert "n1 is back, and its files are newer" in await nodes.restore("shop", to="n2")
    await disks.rest()
    assert (places(disks)["shop_pg"], disks.stale) == (["n1"], [])


async def test_each_service_is_recovered_from_its_own_newest_backup(disks, nodes):
    often = {STACK: "shop", BACKUP_EVERY: "15m"}
    await disks.create("shop_pg", "shop_db", labels=often, constraints=["node.id==n1"])
    await create_on_n1(disks, "shop_web", "shop_files")
    await nodes.enable(schedule="@yearly")
    await asyncio.sleep(3600)
    await lose(disks)
    newest = {name: nodes.of(name)[-1] for name in ("shop_db", "shop_files")}
    assert newest["shop_db"].made_at > newest["shop_files"].made_at
    assert await recover(nodes) == ""
    restored = {volume.snapshot for task in nodes.done(actions.RESTORE) for volume in task.volumes}
    assert restored == {*newest.values()}
