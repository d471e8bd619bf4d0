"""Tests the backups and restores of services whose replicas copy each other."""

import asyncio

import pytest
from msgspec.structs import replace

from common.errors import Conflict, Invalid
from common.model.access_control import AccessRole, Caller
from common.model.caller_context import acting_as
from common.model.extension_labels import REPLICATED, STACK
from common.model.node import Availability, Node, NodeState
from common.model.service import Service
from common.model.task import Task, TaskState
from common.protocol import backups as actions
from common.protocol.local_volumes import SWAP
from common.reason_codes import Reason
from manager.backups import coverage
from manager.backups.restore.request import RestoreRequest
from manager.orchestrator.node_reconnect import keep_unreplaced_tasks
from manager.volume_rules import records
from tests.unit.manager.backups.repository import error_of, nodes
from tests.unit.manager.orchestrator.conftest import full_world
from tests.unit.manager.volume_operations.disks import NODES, disks, other

__all__ = ["disks", "full_world", "nodes"]
VOLUMES = ("shop_pg-1", "shop_pg-2", "shop_pg-3")


async def create(disks, stack="shop", **labels):
    labels = {STACK: stack, REPLICATED: "on"} | labels
    labels = {name: value for name, value in labels.items() if value}
    source = stack + "_pg-{{.Task.Slot}}"
    return await disks.create(f"{stack}_pg", source, labels=labels, replicas=3, max_replicas=1)


@pytest.fixture
async def pg(disks, nodes):
    service = await create(disks)
    await nodes.enable(schedule="@yearly")
    assert await nodes.run() == ""
    await disks.update(service)  # each member gets newer files
    await asyncio.sleep(120)
    return service


def home(disks, volume):
    return records.get(disks.world.store.view(), volume).home


def saved(nodes, name="shop_pg-1"):
    return nodes.contents[nodes.of(name)[-1].id]


def last_saved_volume(nodes):
    [volume] = nodes.done(actions.SAVE)[-1].volumes
    return volume.name


def starts(disks, volumes=VOLUMES):
    """Return the content with which each member has last started."""
    return [disks.found[name] for name in volumes]


async def test_the_versions_of_all_members_are_one_history(disks, nodes, pg):
    assert await nodes.run("shop_pg-3") == ""
    first = last_saved_volume(nodes)
    await disks.node(home(disks, first), state=NodeState.DOWN)
    assert await nodes.run("shop_pg") == ""
    assert last_saved_volume(nodes) != first
    assert await error_of(nodes.backups.verify(["shop"])) == ""
    [check] = nodes.done(actions.CHECK)
    assert (check.volumes[0].name, check.task_ids) == (last_saved_volume(nodes), ())

    versions = await nodes.backups.list_snapshots(["shop_pg-2"])
    assert [version.name for version in versions] == ["shop_pg-1"] * 3
    assert len({version.key for version in versions}) == 1
    overview = coverage.overview(nodes.store.view(), nodes.clock.now())
    assert [volume.name for volume in overview.covered] == ["shop_pg-1", "/cluster"]
    assert (overview.note, nodes.why()) == ("", set())


async def test_only_a_healthy_member_is_backed_up(disks, nodes, pg):
    running = [task for task in disks.world.tasks(pg.id) if task.desired_state.to_run]
    *copying, last = sorted(running, key=lambda task: task.created_at)

    def source_with_starting(tasks):
        def write(tx):
            for task in tasks:
                tx.put(replace(task, status=replace(task.status, state=TaskState.STARTING)))
            return coverage.find_covered_volume(tx, "shop_pg-1")

        return nodes.store.update(write)

    assert (await source_with_starting(copying)).volume == f"shop_pg-{last.slot}"
    assert "no member of shop_pg is running" in (await source_with_starting([last])).blocked_reason


@pytest.mark.long_matrix
@pytest.mark.parametrize("reason", [Reason.FAILING_CHECK, Reason.RESTARTING, Reason.NEVER_HEALTHY])
async def test_a_member_that_is_no_longer_healthy_is_not_backed_up(disks, nodes, pg, reason):
    first = coverage.find_covered_volume(nodes.store.view(), "shop_pg-1")
    task = first.member_task
    await disks.world.put(replace(task, status=replace(task.status, reason_code=reason.value)))
    assert await nodes.run("shop_pg") == ""
    assert last_saved_volume(nodes) != first.volume


async def test_another_member_stands_in_if_the_command_fails(disks, nodes):
    await create(disks, **{"shoal.backup.before": "fail in slot 1", "shoal.backup.every": "15m"})
    await nodes.enable(schedule="@yearly")
    await asyncio.sleep(3600)
    assert len(nodes.of("shop_pg-1")) >= 3
    assert nodes.commands.count("fail in slot 1") == 2 * len(nodes.of("shop_pg-1"))
    assert (last_saved_volume(nodes), nodes.why()) == ("shop_pg-2", set())


@pytest.mark.parametrize(
    ("codes", "slot"), [("75 75 0", 3), ("75 0 75", 2), ("75 75 1", 1), ("1 1 75", 3)]
)
async def test_a_member_that_others_wait_for_is_paused_only_as_a_last_resort(
    disks, nodes, codes, slot
):
    await create(disks, **{"shoal.backup.before": f"codes {codes}"})
    await nodes.enable(schedule="@yearly")
    assert await nodes.run() == ""
    assert last_saved_volume(nodes) == f"shop_pg-{slot}"


async def test_outside_a_group_no_exit_code_but_0_allows_a_backup(disks, nodes):
    await disks.create("db", "data", labels={"shoal.backup.before": "codes 75"})
    await nodes.enable(schedule="@yearly")
    assert "code 75" in await nodes.run()
    assert not nodes.of("data")


@pytest.mark.long_matrix
@pytest.mark.parametrize("name", ["shop", "shop_pg", "shop_pg-2"])
@pytest.mark.parametrize("is_stopped", [False, True])
async def test_all_members_stop_and_get_the_same_files(disks, nodes, pg, name, is_stopped):
    newer = {volume: disks.on[home(disks, volume)][volume] for volume in VOLUMES}
    if is_stopped:
        await disks.update(pg, replicas=0)
    running_at_swap = []
    disks.refuses = lambda request: bool(
        request.action == SWAP and running_at_swap.append(disks.where(pg))
    )
    assert await nodes.restore(name) == ""
    await disks.update(pg, replicas=3)
    assert running_at_swap[0] == []
    assert starts(disks) == [saved(nodes)] * 3
    assert {v: disks.on[home(disks, v)][f"{v}.before-restore"] for v in VOLUMES} == newer
    [restore_id] = {task.volumes[0].restore_id for task in nodes.done(actions.RESTORE)}
    assert restore_id


async def test_several_services_are_one_group(disks, nodes):
    names = ("shop_a", "shop_b", "shop_c")
    for name in names:
        await disks.create(name, name, labels={STACK: "shop", REPLICATED: "db"})
    await nodes.enable()
    assert await nodes.run("shop_c") == ""
    await disks.node(home(disks, "shop_c"), state=NodeState.DOWN)
    assert await nodes.restore("shop_b") == ""
    await disks.rest()
    assert starts(disks, names) == [saved(nodes, "shop_a"), saved(nodes, "shop_a"), None]


@pytest.mark.parametrize("source", ["shop", "shop_pg-2"])
async def test_another_stack_gets_the_backup(disks, nodes, pg, source):
    await create(disks, "test")
    assert await nodes.restore("test_pg", source=source) == ""
    assert starts(disks, ["test_pg-1", "test_pg-2", "test_pg-3"]) == [saved(nodes)] * 3


async def test_a_member_on_a_drained_node_is_restored_too(disks, nodes, pg):
    node = home(disks, "shop_pg-2")
    await disks.node(node, availability=Availability.DRAIN)
    assert await nodes.restore("shop_pg") == ""
    await disks.node(node, availability=Availability.ACTIVE)
    assert starts(disks) == [saved(nodes)] * 3


@pytest.mark.long_matrix
@pytest.mark.parametrize("lost", VOLUMES[:2])
@pytest.mark.parametrize("is_removed", [False, True])
async def test_a_member_that_was_away_starts_empty(disks, nodes, pg, lost, is_removed):
    node = nodes.store.view().get(Node, home(disks, lost))
    newer = disks.on[node.id][lost]
    await disks.node(node.id, state=NodeState.DOWN)
    with pytest.raises(Conflict, match=f"{node.id} is silent, but may still run"):
        await nodes.restore("shop_pg", stopped_nodes=())
    [silent] = await nodes.restores.find_silent_homes(RestoreRequest(name="shop"))
    assert (silent.node_id, [volume.name for volume in silent.volumes]) == (node.id, [lost])
    with pytest.raises(Invalid, match="leave out --to"):
        await nodes.restore("shop_pg", to=home(disks, "shop_pg-3"))
    assert await nodes.restore("shop_pg") == ""
    if is_removed:
        await nodes.store.update(lambda tx: tx.delete(Node, node.id))
        await disks.rest()
        await disks.world.put(node)
    await disks.node(node.id, state=NodeState.READY)
    assert starts(disks) == [None if name == lost else saved(nodes) for name in VOLUMES]
    assert sorted(disks.where(pg)) == [*NODES]
    assert disks.on[node.id][f"{lost}.before-restore"] == newer


async def test_without_any_member_the_user_chooses_a_node(disks, nodes):
    pg = await disks.create("pg", "pg-{{.Task.Slot}}", labels={REPLICATED: "on"}, replicas=2)
    await nodes.enable()
    await nodes.run()
    [spare] = {*NODES} - {*disks.where(pg)}
    for node in disks.where(pg):
        await disks.node(node, state=NodeState.DOWN)
    with pytest.raises(Conflict, match="shoal backup restore --to NODE pg"):
        await nodes.restore("pg")
    assert await nodes.restore("pg", to=spare) == ""
    await disks.rest()
    assert starts(disks, ["pg-1", "pg-2"]) == [saved(nodes, "pg-1"), None]


async def test_an_unused_slot_does_not_stand_in_for_the_last_member(disks, nodes, pg):
    await disks.update(pg, replicas=1)
    [lost] = disks.where(pg)
    await disks.node(lost, state=NodeState.DOWN)
    with pytest.raises(Conflict, match="shoal backup restore --to NODE shop_pg"):
        await nodes.restore("shop_pg")
    assert await nodes.restore("shop_pg", to=other(lost)) == ""
    await disks.rest()
    assert disks.where(pg) == [other(lost)]
    assert disks.found["shop_pg-1"] == saved(nodes)


@pytest.mark.parametrize("is_complete", [False, True])
async def test_a_new_leader_restores_all_members_or_none(disks, nodes, pg, is_complete):
    before = [disks.on[home(disks, name)][name] for name in VOLUMES]
    if is_complete:
        disks.refuses = lambda request: (request.action, request.name) == (SWAP, "shop_pg-3")
    else:
        nodes.hangs = {actions.RESTORE}
    restoring = asyncio.get_running_loop().create_task(nodes.restore("shop_pg"))
    await disks.rest()
    await disks.change_leader()
    assert len(disks.where(pg)) == (2 if is_complete else 3)
    disks.refuses = lambda _: False
    await asyncio.sleep(120)
    await restoring
    assert starts(disks) == ([saved(nodes)] * 3 if is_complete else before)
    assert not any(service.volume_move for service in nodes.store.view().all(Service))


async def test_no_part_of_a_group_is_restored_alone(disks, nodes, pg):
    with pytest.raises(Conflict, match="leave out --path"):
        await nodes.restore("shop_pg-1", path="file")
    with pytest.raises(Conflict, match="may have newer files"):
        await nodes.restore("shop_pg", volumes=("shop_pg-1",))
    _, download = await nodes.restores.prepare_download(RestoreRequest(name="shop_pg", path="/0/f"))
    assert (download.snapshot.name, download.path) == ("shop_pg-1", "f")


@pytest.mark.parametrize("is_stopped", [False, True])
async def test_independent_replicas_each_get_their_own_backup(disks, nodes, is_stopped):
    pg = await create(disks, **{REPLICATED: ""})
    await nodes.enable()
    await nodes.run()
    await disks.update(pg, replicas=0 if is_stopped else 3)
    assert await nodes.restore("shop_pg") == ""
    await disks.update(pg, replicas=3)
    assert starts(disks) == [saved(nodes, name) for name in VOLUMES]


async def test_the_role_deploy_sees_and_runs_the_backups_of_its_group(disks, nodes):
    await create(disks, **{"shoal.backup.every": "15m"})
    await nodes.enable()
    with acting_as(Caller(name="ci", via="access", role=AccessRole.DEPLOY, stacks=("shop",))):
        assert await nodes.run("shop_pg") == ""
        volume = coverage.overview(nodes.store.view(), nodes.clock.now()).covered[0]
    assert (volume.name, volume.interval_seconds) == ("shop_pg-1", 900)
    assert volume.status.made_at == nodes.of("shop_pg-1")[-1].made_at


async def test_a_returning_node_does_not_keep_the_task_of_a_given_up_member(disks, nodes, pg):
    node_id = home(disks, "shop_pg-2")
    [task] = [t for t in disks.world.tasks(pg.id) if t.slot == 2 and t.desired_state.to_run]
    since = nodes.clock.now()
    await disks.node(node_id, state=NodeState.DOWN)
    assert await nodes.restore("shop_pg") == ""

    def reconnect(tx):
        node = tx.get(Node, node_id)
        keep_unreplaced_tasks(tx, replace(node, status=replace(node.status, down_since=since)))
        return tx.get(Task, task.id)

    assert not (await nodes.store.update(reconnect)).desired_state.to_run
