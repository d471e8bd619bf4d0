"""The leader's side of backups, on simulated nodes and in simulated time."""

import asyncio
import datetime as dt

import pytest
from msgspec.structs import replace

from common.asyncio_tasks import cancel_and_wait
from common.errors import Conflict, NotFound
from common.model.access_control import AccessRole, Caller
from common.model.backups import CLUSTER, BackupPlan, BackupPlanCreate, BackupStatus, backup_version
from common.model.base import Annotations, to_json
from common.model.caller_context import acting_as
from common.model.extension_labels import STACK
from common.model.mounts import Mount, VolumeOptions
from common.model.node import NodeState
from common.model.service import Service
from common.model.stack import Stack, StackExpiry
from common.model.task import ContainerSpec
from common.protocol import backups as actions
from common.protocol.local_volumes import SET_ASIDE
from manager.access.store_guard import AccessGuard
from manager.api import service_warnings
from manager.api.diagnosis_subject import Subject
from manager.backups import coverage, runner
from manager.diagnosis.checks import diagnose
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from tests.support import build
from tests.support.fakes.idle_monitor import idle_monitor
from tests.support.fakes.memory_proposer import LoopClock
from tests.unit.manager.backups.repository import KIT, error_of, nodes
from tests.unit.manager.orchestrator.conftest import full_world
from tests.unit.manager.volume_operations.disks import disks, other

__all__ = ["disks", "full_world", "nodes"]

HOUR, DAY = 3600, 24 * 3600
FAILED = "error", "the backup has failed"


@pytest.fixture(autouse=True)
def few_looks(monkeypatch):
    monkeypatch.setattr(runner, "LOOK_S", 120.0)


async def mounting(disks, name, *mounts, **more):
    container = ContainerSpec(image=f"{name}:1", mounts=mounts)
    service = await disks.world.create(name, container_spec=container, **more)
    await disks.rest()
    return service


def overview(nodes):
    return coverage.overview(nodes.store.view(), nodes.clock.now())


async def test_later_volumes_are_saved_daily_checked_weekly_and_expire(disks, nodes):
    assert await nodes.enable(keep="3d") == ""
    await asyncio.sleep(HOUR)
    await disks.create("db", "data", "wal")
    await asyncio.sleep(HOUR)
    assert len(nodes.of("data")) == 1
    assert nodes.of(CLUSTER)[-1].made_at >= nodes.of("data")[0].made_at
    for _ in range(9):
        await asyncio.sleep(DAY)
        assert nodes.why() == set()
    saves = nodes.done(actions.SAVE)
    assert [[one.name for one in task.volumes] for task in saves] == [["data", "wal"]] * 10
    assert [one.made_at for one in nodes.of("data")] == [task.made_at for task in saves[-3:]]
    assert [len(task.task_ids) for task in nodes.done(actions.CHECK)] == [1, 1]
    assert len(nodes.done(actions.CHECK_CLUSTER)) == len(nodes.done(actions.CHECK_REPOSITORY)) == 2


async def test_a_failure_is_an_error_until_a_retry_succeeds(disks, nodes):
    await disks.create()
    await nodes.enable()
    assert await nodes.run() == ""
    nodes.error = "the repository is full"
    assert "data: the repository is full" in await nodes.run()
    await asyncio.sleep(2 * DAY)
    assert {("data", *FAILED), (CLUSTER, *FAILED)} <= nodes.why()
    assert len(nodes.done(actions.SAVE)) < 45
    assert len(nodes.of("data")) == 1
    nodes.error = ""
    await asyncio.sleep(3 * HOUR)
    assert ("data", *FAILED) not in nodes.why()


async def test_a_command_that_hangs_is_reported_and_delays_no_other_backup(disks, nodes):
    await disks.create("a", "stuck", labels={"shoal.backup.before": "hang"})
    await disks.create("b", "bad", labels={"shoal.backup.before": "false"})
    await disks.create("c", "good", labels={"shoal.backup.pause": "0s"})
    await nodes.enable()
    await asyncio.sleep(3 * HOUR)
    assert nodes.why() == {("stuck", "error", "the backup is overdue"), ("bad", *FAILED)}
    assert {one.name for one in nodes.snapshots} == {"good", CLUSTER}
    assert {task.pause_s for task in nodes.done(actions.SAVE)} == {0}


async def test_a_hanging_backup_gives_way_to_a_restore(disks, nodes):
    db = await disks.create()
    await nodes.enable()
    await nodes.run()
    [home], saved = disks.where(db), nodes.contents[nodes.of("data")[0].id]
    await disks.update(db)
    newer, nodes.hangs = disks.on[home]["data"], {actions.SAVE}
    hanging = asyncio.get_running_loop().create_task(nodes.run("db"))
    await asyncio.sleep(60)
    assert await nodes.restore("db") == ""
    assert (disks.found["data"], disks.on[home]["data.before-restore"]) == (saved, newer)
    assert "stopped for the move or restore" in await hanging
    assert nodes.why() == set()


async def test_a_moved_volume_is_saved_while_its_old_copy_is_not_renamed(disks, nodes):
    [home] = disks.where(await disks.create())
    disks.refuses = lambda request: request.action == SET_ASIDE
    await disks.move("data", other(home))
    await disks.node(home, state=NodeState.DOWN)
    await nodes.enable()
    assert await nodes.run("db") == ""
    assert nodes.contents[nodes.of("data")[-1].id] == disks.on[other(home)]["data"]


async def test_a_volume_of_a_lost_node_is_an_error_and_can_be_restored_elsewhere(disks, nodes):
    db = await disks.create()
    await nodes.enable()
    await nodes.run()
    [home] = disks.where(db)
    await disks.node(home, state=NodeState.DOWN)
    assert "was not ready" in await nodes.run("data")
    assert f"shoal node recover {home}" in disks.why(db)
    with pytest.raises(Conflict, match="shoal backup restore --to NODE db"):
        await nodes.restore("db")
    assert await nodes.restore("db", to=other(home)) == ""
    await disks.rest()
    assert (disks.where(db), disks.stale) == ([other(home)], [])
    assert await nodes.run("data") == ""
    assert nodes.why() == set()
    assert overview(nodes).note == ""


async def test_empty_and_shrunk_volumes_are_noticed_and_replace_nothing(disks, nodes):
    await disks.create()
    await nodes.enable()
    for nodes.sizes["data"] in (50_000_000, 1000):
        assert await nodes.run() == ""
    assert nodes.why() == {("data", "warning", "the volume may have lost its data")}
    nodes.sizes["data"] = 0
    assert await nodes.run("db") == "data: it is empty"
    assert ("data", *FAILED) in nodes.why()
    assert await nodes.run("db", empty=["data"]) == ""
    with pytest.raises(Conflict, match=r"is empty; choose another one with --version"):
        await nodes.restore("db")
    assert not nodes.done(actions.RESTORE)
    assert await nodes.restore("db", version=backup_version(nodes.of("data")[0].made_at)) == ""


async def test_another_stack_gets_the_data_but_no_foreign_version_by_mistake(disks, nodes):
    await disks.create("shop_db", "shop_data", labels={STACK: "shop"})
    await nodes.enable()
    await nodes.run()
    [saved] = nodes.of("shop_data")
    await disks.create("test_db", "test_data", labels={STACK: "test"})
    with pytest.raises(NotFound, match="no backup of test_data"):
        await nodes.restore("test_db")
    await nodes.run("test")
    with pytest.raises(NotFound, match="has no version"):
        await nodes.restore("test_db", version=saved.id)
    assert await nodes.restore("test_db", source="shop") == ""
    assert disks.found["test_data"] == nodes.contents[saved.id]


async def test_a_role_reaches_only_its_stack_and_no_credentials(disks, nodes):
    await disks.create("shop_db", "shop_data", labels={STACK: "shop"})
    await disks.create("rival_db", "rival_data", labels={STACK: "rival"})
    look = await mounting(
        disks,
        "shop_look",
        Mount(source="rival_data", target="/r", read_only=True),
        labels={STACK: "shop"},
    )
    await nodes.enable()
    await nodes.run()
    nodes.store._guard = AccessGuard()
    caller = Caller(name="ci", via="access", role=AccessRole.DEPLOY, stacks=("shop",))
    with acting_as(caller):
        assert await nodes.run() == ""
        assert await error_of(nodes.backups.verify([])) == ""
        assert {one.name for one in await nodes.backups.list_snapshots([])} == {"shop_data"}
        for name in ("rival", "rival_db", "rival_data", CLUSTER):
            with pytest.raises(NotFound):
                await nodes.run(name)
    await disks.remove(look)
    with acting_as(caller):
        view = nodes.store.view()
        seen = to_json([overview(nodes), view.find(BackupPlan), view.find(BackupStatus)]).decode()
    assert "shop_data" in seen
    assert not any(text in seen for text in ("rival", "hunter2", KIT.state_key))
    assert [len(nodes.of(name)) for name in ("shop_data", "rival_data", CLUSTER)] == [2, 1, 1]
    nodes.hangs = {actions.SAVE}
    with acting_as(caller):
        runs = [asyncio.get_running_loop().create_task(nodes.run()) for _ in range(20)]
    await asyncio.sleep(60)
    assert await nodes.backups.list_snapshots([])
    await cancel_and_wait(*runs)


async def test_data_without_a_backup_is_named_unless_a_label_leaves_it_out(disks, nodes):
    assert overview(nodes).note == ""
    off = VolumeOptions(labels={"shoal.backup": "off"})
    await mounting(disks, "cache", Mount(source="cache", target="/c", volume_options=off))
    assert overview(nodes).note == ""
    await disks.create()
    assert overview(nodes).note.startswith("no backup of data; see: shoal backup enable")
    await nodes.enable()
    await nodes.run()
    assert ({one.name for one in nodes.snapshots}, overview(nodes).note) == ({"data", CLUSTER}, "")
    await mounting(disks, "files", Mount(type="bind", source="/srv/files", target="/f"))
    assert overview(nodes).note == "no backup of /srv/files; see: shoal backup ls"
    with pytest.raises(Conflict, match="bind mount"):
        await nodes.run("files")


async def test_only_the_writers_leave_a_volume_out_and_only_with_off(disks, nodes):
    off, unknown = (VolumeOptions(labels={"shoal.backup": value}) for value in ("off", "@daily"))
    old = await mounting(disks, "old", Mount(source="data", target="/d", volume_options=unknown))
    await mounting(
        disks, "r", Mount(source="data", target="/d", read_only=True, volume_options=off)
    )
    assert "use on or off" in service_warnings.collect_warnings(nodes.store.view(), old)[0]
    await nodes.enable()
    assert await nodes.run() == ""
    assert (len(nodes.of("data")), overview(nodes).uncovered) == (1, ())


async def test_files_beside_the_home_and_without_a_service_are_named(disks, nodes):
    gone = await disks.create("gone", "orphan")
    await disks.remove(gone)
    db = await disks.create()
    await nodes.enable()
    assert await nodes.run() == ""
    assert overview(nodes).note == "no backup of orphan; see: shoal backup ls"
    with pytest.raises(Conflict, match="no service uses it any more"):
        await nodes.run("orphan")
    await disks.update(db, replicas=3, labels={"shoal.volumes": "per-node"})
    assert [one.name for one in overview(nodes).uncovered] == ["data", "orphan"]


async def test_a_repository_that_fails_or_is_foreign_enables_nothing(disks, nodes):
    nodes.error = "wrong password"
    assert "wrong password" in await nodes.enable()
    nodes.error = ""
    assert overview(nodes).address == ""
    await nodes.enable()
    await nodes.run()
    moved = replace(KIT, repository=replace(KIT.repository, address="/other"))
    with pytest.raises(Conflict, match="backup disable"):
        nodes.plans.enable(BackupPlanCreate(kit=moved))
    await nodes.plans.disable()
    nodes.snapshots = [replace(one, cluster_id="other") for one in nodes.snapshots]
    assert "backups of another cluster" in await nodes.enable()
    assert overview(nodes).address == ""


async def test_versions_of_a_drill_are_reported_and_are_not_the_latest(disks, nodes):
    await disks.create()
    await nodes.enable()
    for _ in range(2):
        await nodes.run("db")
    own, drill = nodes.snapshots
    nodes.snapshots[1] = replace(drill, plan_id="drill")
    await nodes.run(CLUSTER)
    with pytest.raises(Conflict, match="is missing from the repository"):
        await nodes.restore("db")
    await nodes.restore("db", version=backup_version(own.made_at)[:4])
    assert nodes.done(actions.RESTORE)[0].volumes[0].snapshot == own
    await nodes.run()
    assert nodes.why() == {("/repository", "warning", "the last backup needs attention")}


async def test_a_volume_that_stays_behind_does_not_take_its_companion_back(disks, nodes):
    await disks.create("db", "data", "spool")
    await nodes.enable()
    await nodes.run()
    nodes.sizes["spool"] = 0
    assert await nodes.run() == "spool: it is empty"
    with pytest.raises(Conflict, match="data has a newer one"):
        await nodes.restore("db")
    assert await nodes.restore("data") == ""
    assert nodes.done(actions.RESTORE)[0].volumes[0].snapshot == nodes.of("data")[1]


async def test_one_writer_cannot_take_the_pause_from_another(disks, nodes):
    await disks.create("db", "data", "sockets")
    await disks.create("app", "sockets", labels={"shoal.backup.pause": "0s"})
    await nodes.enable()
    await nodes.run()
    assert [task.pause_s for task in nodes.done(actions.SAVE)] == [10]


async def test_no_dump_is_written_while_the_last_one_is_copied(disks, nodes):
    await disks.create(labels={"shoal.backup.before": "dump"})
    await nodes.enable()
    nodes.hangs = {actions.SAVE}
    async with asyncio.TaskGroup() as group:
        runs = [group.create_task(nodes.run("db")) for _ in range(2)]
        await asyncio.sleep(HOUR)
        assert nodes.commands == ["dump"]
        for run in runs:
            run.cancel()


async def test_a_restore_away_from_a_lost_node_does_not_wait_for_a_cache(disks, nodes):
    off = VolumeOptions(labels={"shoal.backup": "off"})
    cache = Mount(source="cache", target="/c", volume_options=off)
    db = await mounting(disks, "db", cache, Mount(source="data", target="/d"))
    await nodes.enable()
    await nodes.run()
    [home] = disks.where(db)
    await disks.node(home, state=NodeState.DOWN)
    assert f"shoal node recover {home}" in disks.why(db)
    assert await nodes.restore("db", to=other(home)) == ""
    await disks.rest()
    assert (disks.where(db), disks.stale) == ([other(home)], [f"cache on {other(home)}"])


async def test_a_volume_that_is_created_again_does_not_hide_the_earlier_one(disks, nodes):
    db = await disks.create()
    await nodes.enable(keep="1d")
    await nodes.run()
    [home], [good] = disks.where(db), nodes.of("data")
    await disks.remove(db)
    await disks.delete(home)
    await disks.create()
    await asyncio.sleep(3 * DAY)
    assert nodes.of("data")[0] == good != nodes.of("data")[-1]
    with pytest.raises(
        Conflict, match=f"earlier files, add --version {backup_version(good.made_at)}"
    ):
        await nodes.restore("db")


async def test_a_preview_starts_empty_without_a_word_about_its_namesake(disks, nodes):
    await disks.create("pr_db", "pr_data", labels={STACK: "pr"})
    await nodes.enable()
    nodes.sizes["pr_data"] = 50_000_000
    assert await nodes.run() == ""
    await disks.rest()
    expiry = StackExpiry(created_at=LoopClock().now(), volumes=("pr_data",))
    await disks.world.put(Stack(id="again", spec=Annotations(name="pr"), expiry=expiry))
    nodes.sizes["pr_data"] = 0
    assert (await nodes.run("pr_db"), nodes.why()) == ("", set())


async def test_the_dump_of_a_service_s_own_job_is_not_written_twice(disks, nodes):
    own = {"shoal.backup": "@yearly", "shoal.backup.by": "job", "shoal.backup.before": "dump"}
    await disks.create(labels=own | {"shoal.backup.pause": "0s"})
    await nodes.enable()
    assert (await nodes.run(), nodes.commands) == ("", [])
    assert [task.pause_s for task in nodes.done(actions.SAVE)] == [10]


async def test_a_longer_retention_applies_to_a_backup_that_is_under_way(disks, nodes):
    await disks.create()
    await nodes.enable(keep="1d")
    await nodes.run()
    [first], [plan] = nodes.of("data"), nodes.store.view().find(BackupPlan)
    old = replace(first, id="old", made_at=first.made_at - dt.timedelta(days=3))
    nodes.snapshots.append(old)
    steps = nodes.backups.back_up([])
    await anext(steps)
    await disks.world.put(replace(plan, keep="7d"))
    assert await error_of(steps) == ""
    assert old in nodes.snapshots


async def test_a_volume_on_a_file_server_does_not_block_a_restore(disks, nodes):
    for node in disks.on:
        await disks.mount(node, "wal")
    [home] = disks.where(await disks.create("db", "data", "wal"))
    await nodes.enable()
    assert await nodes.run() == ""
    assert await nodes.restore("db") == ""
    assert [one.snapshot.name for one in nodes.done(actions.RESTORE)[0].volumes] == ["data"]
    disks.mounted[other(home)].clear()
    await disks.connect(other(home))
    for name in ("db", "data"):
        with pytest.raises(Conflict, match=r"need volume wal, .* create it on"):
            await nodes.restore(name, to=other(home))


async def test_an_earlier_backup_does_not_replace_a_volume_on_a_file_server(disks, nodes):
    for node in disks.on:
        await disks.mount(node, "wal")
    await disks.create("db", "data", "wal")
    await nodes.enable()
    await nodes.run()
    nodes.snapshots.append(replace(nodes.of("data")[0], name="wal"))
    with pytest.raises(Conflict, match="volume wal is not restored"):
        await nodes.restore("wal")


async def test_the_version_before_a_loss_keeps_all_volumes_of_its_pause(disks, nodes):
    await disks.create("db", "data", "wal")
    await nodes.enable(keep="1d")
    await nodes.run()
    [good], nodes.sizes["data"] = nodes.of("data"), 10
    await asyncio.sleep(4 * DAY)
    assert await nodes.restore("db", version=backup_version(good.made_at)) == ""


@pytest.mark.parametrize("is_intended", [True, False])
async def test_scheduled_backups_do_not_hide_that_a_volume_has_shrunk(disks, nodes, is_intended):
    await disks.create()
    await nodes.enable(schedule="@hourly")
    for nodes.sizes["data"] in (50_000_000, 1000):
        await asyncio.sleep(3 * HOUR)
    assert nodes.why() == {("data", "warning", "the volume may have lost its data")}
    if is_intended:
        await nodes.run("data")
    else:
        nodes.sizes["data"] = 50_000_000
    await asyncio.sleep(2 * HOUR)
    assert nodes.why() == set()


async def test_backups_continue_after_the_clock_was_far_ahead(disks, nodes, monkeypatch):
    await disks.create()
    await nodes.enable()
    with monkeypatch.context() as patch:
        right = nodes.clock.now
        patch.setattr(nodes.clock, "now", lambda: right() + dt.timedelta(days=365))
        await asyncio.sleep(HOUR)
    nodes.tasks.clear()
    await asyncio.sleep(2 * DAY)
    assert len(nodes.done(actions.SAVE)) == 3
    assert len(nodes.done(actions.CHECK)) == 1
    assert nodes.why() == {("/repository", "warning", "the last backup needs attention")}


async def backup_problems_of(nodes, service):
    view = nodes.store.view()
    found = await diagnose(
        ClusterSnapshot(view, nodes.clock.now()), view, idle_monitor(), Subject((service,))
    )
    return [one.name for one in found if one.kind == "backup"]


@pytest.mark.parametrize("name", [CLUSTER, "/repository"])
async def test_what_all_backups_need_concerns_the_services_with_backups(disks, nodes, name):
    await disks.create()
    await nodes.enable()
    await nodes.run()
    [db] = nodes.store.view().find(Service, name="db")
    assert await backup_problems_of(nodes, db) == []
    await nodes.store.update(
        lambda tx: tx.put(replace(tx.get(BackupStatus, name), check_error="damaged"))
    )
    assert await backup_problems_of(nodes, db) == [name]
    assert await backup_problems_of(nodes, build.service("web")) == []


async def test_an_unfinished_restore_of_the_cluster_concerns_every_service(nodes):
    await nodes.enable()
    [plan] = nodes.store.view().find(BackupPlan)
    await nodes.store.update(lambda tx: tx.put(replace(plan, is_recovering=True)))
    assert await backup_problems_of(nodes, build.service("web")) == [CLUSTER]
