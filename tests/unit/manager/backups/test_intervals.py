"""Services with a backup interval of their own, on simulated nodes and in simulated time."""

import asyncio
import datetime as dt
import itertools
import random

import pytest
from msgspec.structs import replace

from common.errors import Invalid, NotFound
from common.model.backups import CLUSTER, BackupPlan, Snapshot, backup_version
from common.model.extension_labels import BACKUP_EVERY, STACK
from common.protocol import backups as actions
from manager.api import service_warnings
from manager.backups import coverage, retention, runner, schedule
from manager.backups.snapshot_selection import choose_for_intervals
from manager.specs import extensions
from tests.unit.manager.backups.repository import KIT, error_of, nodes
from tests.unit.manager.orchestrator.conftest import full_world
from tests.unit.manager.volume_operations.disks import disks

__all__ = ["disks", "full_world", "nodes"]

MINUTE, HOUR, DAY = 60, 3600, 24 * 3600
START = dt.datetime(2026, 1, 1, tzinfo=dt.UTC)
PLAN = BackupPlan(id="p", kit=KIT, schedule="0 3 * * *", keep="7d,4w,6m")
SHOP = {STACK: "shop"}
OFTEN = SHOP | {BACKUP_EVERY: "15m"}


@pytest.fixture(autouse=True)
def few_looks(monkeypatch):
    monkeypatch.setattr(runner, "LOOK_S", 100.0)


def version(name, minutes, size=100, *, is_interim=False):
    return Snapshot(
        id=f"{name}{minutes}",
        name=name,
        made_at=START + dt.timedelta(minutes=minutes),
        size=size,
        cluster_id="c",
        plan_id="p",
        is_interim=is_interim,
    )


@pytest.mark.parametrize("text", ["", "0s", "59s", "25h", "often", "*/15 * * * *"])
def test_a_bad_interval_is_refused(text):
    with pytest.raises(Invalid, match=BACKUP_EVERY):
        extensions.parse_backup_interval(BACKUP_EVERY, text)


async def test_only_the_labelled_service_is_saved_often_and_space_is_freed_daily(disks, nodes):
    db = await disks.create("shop_db", "shop_data", "shop_wal", labels=OFTEN)
    await disks.create("shop_web", "shop_uploads", labels=SHOP)
    assert "shoal backup enable" in service_warnings.collect_warnings(nodes.store.view(), db)[0]
    await nodes.enable()
    await nodes.run()
    assert service_warnings.collect_warnings(nodes.store.view(), db) == []
    nodes.tasks.clear()
    for _ in range(3 * 24):
        await asyncio.sleep(HOUR)
        assert nodes.why() == set()
    saves = nodes.done(actions.SAVE)
    often = [task for task in saves if len(task.volumes) == 2]
    gaps = {(b.made_at - a.made_at).total_seconds() for a, b in itertools.pairwise(often)}
    assert 13 * MINUTE < min(gaps) <= max(gaps) < 17 * MINUTE
    assert [task.keep_copy_s for task in saves if task not in often] == [0] * 3
    assert all(task.keep_copy_s > 15 * MINUTE for task in often)
    assert len(nodes.done(actions.PRUNE)) == len(nodes.done(actions.SAVE_CLUSTER)) == 3
    assert 24 <= len(nodes.of("shop_data")) <= 24 + 8 + 4 + 4
    for name in ("shop_data", "shop_wal"):  # the stack keeps its common versions
        regular = [one.made_at for one in nodes.of(name) if not one.is_interim]
        assert regular == [one.made_at for one in nodes.of("shop_uploads")]
    listed = coverage.overview(nodes.store.view(), nodes.clock.now()).covered
    assert [one.interval_seconds for one in listed] == [900, 0, 900, 0]

    assert await nodes.restore("shop") == ""
    restored = {v.snapshot for task in nodes.done(actions.RESTORE) for v in task.volumes}
    assert restored == {nodes.of(name)[-1] for name in ("shop_data", "shop_wal", "shop_uploads")}


@pytest.mark.release_check
async def test_a_dense_schedule_is_thinned_out_too(disks, nodes):
    await disks.create()
    await nodes.enable(schedule="*/5 * * * *")
    await asyncio.sleep(2 * DAY)
    assert len(nodes.done(actions.FORGET)) <= 50
    assert 1 <= len(nodes.done(actions.PRUNE)) <= 2
    assert 24 < len(nodes.of("data")) == len(nodes.of(CLUSTER)) < 24 * 2 + 36 + 3


async def test_the_shortest_interval_of_a_volumes_writers_counts(disks, nodes):
    await disks.create("a", "data", labels={BACKUP_EVERY: "1h"})
    await disks.create("b", "data", "more", labels={BACKUP_EVERY: "2h"})
    found = coverage.intervals(coverage.covered_volumes(nodes.store.view()))
    assert found == dict.fromkeys(("data", "more"), dt.timedelta(hours=1))


async def test_a_slow_backup_is_a_warning_and_keeps_the_stacks_version(disks, nodes):
    await disks.create("shop_db", "shop_data", labels=OFTEN)
    await disks.create("shop_web", "shop_uploads", labels=SHOP)
    await nodes.enable()
    await nodes.run()
    nodes.seconds[actions.SAVE] = 20 * MINUTE
    seen = set()
    for _ in range(25 * 12):
        await asyncio.sleep(5 * MINUTE)
        seen |= nodes.why()
    assert seen == {
        ("shop_data", "warning", "the backup outlasts its interval"),
        ("shop_data", "warning", "the last backup needs attention"),
    }
    assert nodes.of("shop_uploads")[-1].made_at in {one.made_at for one in nodes.of("shop_data")}
    nodes.seconds.clear()
    await asyncio.sleep(HOUR)
    assert nodes.why() == set()


async def test_a_new_label_makes_no_backup_overdue(disks, nodes):
    db = await disks.create()
    await nodes.enable(schedule="0 0 1 7 *")
    await nodes.run()
    await asyncio.sleep(5 * HOUR)

    def label(tx):
        now = tx.get(type(db), db.id)
        tx.put(replace(now, spec=replace(now.spec, labels={BACKUP_EVERY: "15m"})))

    await nodes.store.update(label)
    assert nodes.why() == set()
    await asyncio.sleep(2 * MINUTE)
    assert len(nodes.of("data")) == 2


@pytest.mark.parametrize("cron", ["0 3 * * *", "* * * * *", "30 4 * * 0", "10 3,15 * * *"])
def test_space_is_freed_once_on_each_day(cron):
    plan = replace(PLAN, schedule=cron)
    hours = [START + dt.timedelta(hours=hour, seconds=9) for hour in range(14 * 24 + 1)]
    assert sum(schedule.is_prune_due(plan, *pair) for pair in itertools.pairwise(hours)) in (13, 14)


@pytest.mark.parametrize("seed", range(10))
def test_interim_versions_cost_no_other_one(seed):
    rng = random.Random(seed)
    plan = replace(PLAN, keep=rng.choice(["1d", "3d,2w", "40h"]))
    kept, alone, minutes, size = [], [], 0, 900
    for _ in range(200):
        minutes += rng.choice([15, 15, 15, 60, 300, 2000])
        before, size = size, rng.choice([size] * 20 + [size * 4 // 5, size // 2, 0, 900])
        new = version("v", minutes, size, is_interim=rng.random() < 0.8)
        needed = {new, *kept[-1:]} if size < before * 2 / 3 else {new}
        kept.append(new)
        needed |= {*[one for one in kept if one.size][-1:]}
        alone += [] if new.is_interim else [new]
        for series in (kept, alone):
            for one in retention.expired_snapshots(plan, series):
                series.remove(one)
        assert needed <= {*kept}
        assert {*alone} <= {*kept}


@pytest.mark.parametrize(("keep", "hours"), [("7d", 24), ("40h", 40)])
def test_3000_versions_become_two_full_hours_and_one_for_each_other(keep, hours):
    versions = [version("v", minute, is_interim=True) for minute in range(3000)]
    kept = {*versions} - {*retention.expired_snapshots(replace(PLAN, keep=keep), versions)}
    assert kept == {*versions[-120:], *versions[::-60][:hours]}


def test_a_version_of_a_stack_is_a_time():
    night = [version(name, 180) for name in ("data", "wal", "uploads")]
    later = [version(name, at, is_interim=True) for at in (195, 210) for name in ("data", "wal")]
    snapshots = [version("data", 0), version("wal", 0), *night, *later, version("uploads", 200)]

    def chosen(wanted):
        names = ["data", "wal", "uploads"]
        found = choose_for_intervals(PLAN, snapshots, names, wanted, [["data", "wal"]])
        return [found[name].id for name in names]

    assert chosen("latest") == chosen("2026-01-01") == ["data210", "wal210", "uploads200"]
    assert chosen("2026-01-01T03:15") == ["data195", "wal195", "uploads180"]
    assert chosen("2026-01-01T03:20") == ["data195", "wal195", "uploads200"]
    assert chosen(backup_version(night[0].made_at)) == ["data180", "wal180", "uploads180"]
    with pytest.raises(NotFound, match="uploads has no version up to"):
        chosen("2026-01-01T00")
    with pytest.raises(NotFound, match="has no version '2025'"):
        chosen("2025")


async def test_a_slow_check_delays_no_backup_of_another_stack(disks, nodes):
    await disks.create("shop_db", "shop_data", labels=SHOP | {BACKUP_EVERY: "5m"})
    await disks.create("pr_db", "pr_data", labels={STACK: "pr"})
    await nodes.enable()
    await nodes.run()
    nodes.tasks.clear()
    nodes.seconds[actions.CHECK] = 2 * HOUR
    checks = asyncio.gather(*(error_of(nodes.backups.verify(["pr"])) for _ in range(2)))
    await asyncio.sleep(HOUR + 10 * MINUTE)
    assert len(nodes.done(actions.SAVE)) >= 13
    async with asyncio.timeout(MINUTE):
        assert await nodes.run("shop") == await nodes.run() == ""
    assert (len(nodes.done(actions.CHECK)), nodes.done(actions.FORGET)) == (1, [])
    assert await checks == ["", ""]
    await asyncio.sleep(MINUTE)
    assert nodes.done(actions.FORGET)
