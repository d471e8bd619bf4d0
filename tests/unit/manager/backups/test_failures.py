"""Tests how the leader treats lost data, damage, locks and drills, in simulated time."""

import asyncio
import datetime as dt

import pytest
from msgspec.structs import replace

from common.errors import Conflict
from common.model.access_control import AccessRole, Caller
from common.model.backups import (
    BackupPlan,
    BackupPlanCreate,
    BackupStatus,
    ClusterRestoreState,
    VolumeAge,
    backup_version,
)
from common.model.caller_context import acting_as
from common.model.mounts import Mount, VolumeOptions
from common.model.service import Service
from common.model.task import ContainerSpec, Task, TaskState
from common.model.volume import VolumeRecord
from common.protocol import backups as actions
from common.protocol.node_resources import ResourceReport
from manager.alerts.notifications import ALERT_AFTER_S, ErrorTracker
from manager.backups import coverage, runner
from manager.backups.recovery.report import summary_lines
from manager.diagnosis.backup_problems import backup_problems
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from tests.unit.manager.backups.repository import KIT, error_of, nodes
from tests.unit.manager.orchestrator.conftest import full_world
from tests.unit.manager.volume_operations.disks import disks, other

__all__ = ["disks", "full_world", "nodes"]
HOUR, DAY = 3600, 24 * 3600


@pytest.fixture(autouse=True)
def few_looks(monkeypatch):
    monkeypatch.setattr(runner, "LOOK_S", 300.0)


@pytest.fixture
async def db(disks, nodes):
    container = ContainerSpec(
        image="mysql", mounts=(Mount(source="data", target="/var/lib/mysql"),)
    )
    service = await disks.world.create("db", container_spec=container)
    await disks.rest()
    now = nodes.clock.now()
    nodes.sizes["data"] = 70_000_000
    nodes.ages["data"] = VolumeAge(created_at=now, oldest_file=now, files=100)
    await nodes.enable(keep="1d")
    assert await nodes.run() == ""
    nodes.tasks.clear()
    return service


def alerts(nodes):
    errors = ErrorTracker(0, ())
    for at in (0, ALERT_AFTER_S):
        errors.record_problems(
            backup_problems(ClusterSnapshot(nodes.store.view(), nodes.clock.now())), at
        )
    return errors.build_notification(()).lines


@pytest.mark.parametrize(("free_mb", "warns"), [(2000, False), (560, True), (480, True)])
async def test_why_warns_while_a_backup_still_fits_on_the_disk(disks, nodes, db, free_mb, warns):
    """On 4 GB, the reserve is 200 MB. So the copy of 70 MB fits until 470 MB are free."""
    [home] = disks.where(db)
    disk = ResourceReport(
        memory_total=0,
        memory_available=0,
        disk_total=4 * 10**9,
        disk_available=(free_mb - 200) * 10**6,
    )
    snapshot = ClusterSnapshot(nodes.store.view(), nodes.clock.now(), resources={home: disk})
    texts = [problem.text.partition(",")[0] for problem in backup_problems(snapshot)]
    assert texts == (["its backups will stop"] if warns else [])


@pytest.mark.long_matrix
@pytest.mark.parametrize("how", ["wiped", "created again", "set up again", "removed for days"])
async def test_lost_data_sends_an_alert_and_keeps_its_last_version(disks, nodes, db, how):
    await asyncio.sleep(DAY)
    assert alerts(nodes) == ()
    good, [home] = nodes.of("data")[-1], disks.where(db)
    if how == "removed for days":
        await disks.remove(db)
        await disks.delete(home)
        await asyncio.sleep(2 * DAY)
        assert nodes.store.view().get(BackupStatus, "data") is None
        await disks.create()
    if how == "wiped":
        nodes.sizes["data"] = 57
    else:
        field = "oldest_file" if how == "set up again" else "created_at"
        nodes.ages["data"] = replace(nodes.ages["data"], **{field: nodes.clock.now()})
    await asyncio.sleep(3 * DAY)
    assert alerts(nodes) == ("warning data: the volume may have lost its data",)
    assert good in nodes.snapshots
    [problem] = backup_problems(ClusterSnapshot(nodes.store.view(), nodes.clock.now()))
    assert f"restore --version {backup_version(good.made_at)} data" in str(problem.remedy)
    with pytest.raises(Conflict, match=f"add --version {backup_version(good.made_at)}"):
        await nodes.restore("db")
    for one in (good, nodes.of("data")[-1]):
        recovery = ClusterRestoreState(snapshot=one, volumes={"data": one.made_at})
        said = " ".join(summary_lines(nodes.store.view(), recovery))
        assert ("may have lost its data" in said) == (one != good)
    await nodes.run("data")
    assert alerts(nodes) == ()


async def test_data_in_no_volume_is_not_covered_until_its_node_says_otherwise(nodes, db):
    stranger = Caller(name="ci", via="access", role=AccessRole.DEPLOY, stacks=("shop",))
    for answer in (("/app/a.db", "/var/lib/mysql/mounted-by-now"), None, ()):
        nodes.layer_data = answer
        assert await nodes.run() == ""
        gaps = [one.name for one in coverage.find_uncovered_data(nodes.store.view())]
        assert gaps == ([] if answer == () else ["db:/app/a.db"])
        with acting_as(stranger):
            assert "a.db" not in repr(coverage.overview(nodes.store.view(), nodes.clock.now()))


async def test_a_stopped_service_keeps_its_data_in_no_volume(nodes, db):
    nodes.layer_data = ("/app/a.db",)
    assert await nodes.run() == ""

    def stop(tx):
        for service in tx.find(Service):
            tx.put(replace(service, stopped_at=tx.now))
        for task in tx.find(Task):
            tx.put(replace(task, status=replace(task.status, state=TaskState.SHUTDOWN)))

    await nodes.store.update(stop)
    assert await nodes.run() == ""
    gaps = coverage.find_uncovered_data(nodes.store.view())
    assert [gap.name for gap in gaps] == ["db:/app/a.db"]


async def test_a_pause_that_is_too_short_is_tried_only_on_schedule(nodes, db):
    nodes.failures[actions.SAVE] = actions.PAUSE_TOO_SHORT
    await asyncio.sleep(2 * DAY)
    assert len(nodes.done(actions.SAVE)) == 2
    assert nodes.why() == {("data", "error", "the backup has failed")}


async def test_no_retry_pauses_a_service_while_the_repository_is_away(nodes, db):
    nodes.error = "it does not answer"
    await asyncio.sleep(2 * DAY)
    assert len(nodes.done(actions.SAVE)) == 1


async def test_after_damage_versions_are_read_back_until_all_data_was_read(nodes, db):
    nodes.failures[actions.CHECK] = actions.DAMAGED
    assert await error_of(nodes.backups.verify(["db"]))
    nodes.failures.clear()
    assert await error_of(nodes.backups.verify(["db"])) == await nodes.run() == ""
    assert nodes.done(actions.SAVE)[-1].verify
    assert nodes.done(actions.SAVE_CLUSTER)[-1].verify
    assert nodes.why() == {("/repository", "error", "the check of the backup has failed")}
    await asyncio.sleep(16 * DAY)
    whole, *weekly = (task.data_subset for task in nodes.done(actions.CHECK_REPOSITORY))
    assert (whole, len({whole, *weekly})) == ("1/1", 3)
    assert (nodes.done(actions.SAVE)[-1].verify, nodes.why()) == (False, set())


async def test_a_lock_only_delays_the_removal_of_old_versions(nodes, db):
    nodes.failures[actions.FORGET] = actions.LOCKED
    assert await nodes.run() == ""
    assert nodes.done(actions.UNLOCK)
    assert nodes.why() == {("/repository", "warning", "expired versions cannot be removed")}
    nodes.failures.clear()
    await asyncio.sleep(3 * HOUR)
    assert nodes.why() == set()


async def test_a_drill_only_reads(nodes, db):
    [plan], recovery = (
        nodes.store.view().find(BackupPlan),
        ClusterRestoreState(snapshot=nodes.snapshots[0], is_drill=True),
    )
    await nodes.store.update(lambda tx: tx.put(replace(plan, recovery=recovery)))
    await asyncio.sleep(2 * DAY)
    assert (nodes.tasks, nodes.why()) == ([], set())
    for command in (nodes.run, nodes.enable, nodes.plans.disable):
        with pytest.raises(Conflict, match="is a drill"):
            await command()
    assert await error_of(nodes.backups.verify([])) == ""


async def test_enabling_backups_again_adopts_no_versions_of_a_copy(nodes, db):
    [own] = nodes.of("data")
    later = own.made_at + dt.timedelta(minutes=1)
    nodes.snapshots.append(replace(own, id="other", plan_id="copy", made_at=later))
    await nodes.plans.disable()
    await asyncio.sleep(HOUR)
    await nodes.enable()
    assert [one.is_foreign for one in await nodes.backups.list_snapshots(["data"])] == [True, False]


async def test_a_repository_that_has_vanished_is_not_replaced_silently(nodes, db):
    for is_gone in (False, True):
        steps = [one.step async for one in nodes.plans.enable(BackupPlanCreate(kit=KIT))]
        assert any("versions are gone" in step for step in steps) == is_gone
        nodes.snapshots.clear()


async def test_an_old_copy_does_not_make_a_volume_with_a_backup_uncovered(disks, nodes, db):
    await nodes.run()
    home = disks.where(db)[0]
    await disks.put_files(other(home), "data")
    await disks.homes.set("data", other(home))
    await disks.rest()
    view = nodes.store.view()
    assert len(view.get(VolumeRecord, "data").copies) == 2
    assert coverage.find_uncovered_data(view) == []


async def test_volumes_that_no_task_uses_are_not_covered(disks, nodes, db):
    away = other(disks.where(db)[0])
    for name in ("data", "alone"):
        await disks.put_files(away, name)
    found = coverage.find_uncovered_data(nodes.store.view())
    assert [(one.name, one.is_wanted) for one in found] == [("alone", False), ("data", False)]


async def test_a_volumes_own_label_counts_unless_a_mount_says_otherwise(
    disks, nodes, db, monkeypatch
):
    report = disks.report

    def labelled(node):
        found = report(node)
        return replace(found, volumes=tuple(replace(one, backup="off") for one in found.volumes))

    monkeypatch.setattr(disks, "report", labelled)
    on = VolumeOptions(labels={"shoal.backup": "on"})
    mounts = Mount(source="cache", target="/c"), Mount(source="on", target="/o", volume_options=on)
    app = await disks.world.create("app", container_spec=ContainerSpec(image="app", mounts=mounts))
    await disks.rest()
    view = nodes.store.view()
    assert [one.name for one in coverage.covered_volumes(view)] == ["data", "on"]
    assert [(one.name, one.is_wanted) for one in coverage.find_uncovered_data(view)] == [
        ("cache", True)
    ]
    await disks.remove(app)
    await disks.rest()
    reasons = {one.name: one.reason for one in coverage.find_uncovered_data(nodes.store.view())}
    assert reasons["cache"] == "it has the label shoal.backup=off"
