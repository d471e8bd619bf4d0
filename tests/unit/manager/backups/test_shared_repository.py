"""Tests that clusters which share a repository leave each other's versions alone."""

import datetime as dt
import random

import pytest
from msgspec.structs import replace

from common.model.backups import BackupPlan, Snapshot, backup_version
from manager.backups import retention, snapshot_selection
from tests.unit.manager.backups.repository import KIT

START, DAY = dt.datetime(2026, 1, 1, tzinfo=dt.UTC), dt.timedelta(days=1)
FIRST = BackupPlan(id="first", kit=KIT, schedule="@daily", keep="90d", created_at=START)


def made(plan: BackupPlan, at: dt.datetime) -> Snapshot:
    id = f"{plan.id} {at}"
    return Snapshot(id=id, name="v", made_at=at, size=1, cluster_id="c", plan_id=plan.id)


def restored(plan: BackupPlan, at: dt.datetime) -> BackupPlan:
    return replace(plan, id=str(at), created_at=at, ancestors=plan.next_ancestors(at), keep="2d")


@pytest.mark.parametrize("seed", range(20))
def test_no_cluster_deletes_or_restores_what_a_running_one_has_made(seed):
    rng, running, stored = random.Random(seed), [FIRST], []
    history = {FIRST.id: []}
    for day in range(1, 70):
        for number, plan in enumerate(rng.sample(running, len(running))):
            stored.append(made(plan, START + day * DAY + number * DAY / 100))
            history[plan.id].append(stored[-1])
            for one in retention.expired_snapshots(plan, stored):
                assert one in history[plan.id]
                assert one.plan_id not in {other.id for other in running if other != plan}
                stored.remove(one)
        if rng.random() < 0.08:
            parent = rng.choice(running)
            running.append(restored(parent, START + (day + 0.5) * DAY))
            history[running[-1].id] = [*history[parent.id]]
            if rng.random() < 0.5:
                running.remove(parent)
        for plan in running:
            for version in ("latest", backup_version(stored[-1].made_at)[:10]):
                assert (
                    snapshot_selection.choose_snapshots(plan, stored, ["v"], version)["v"]
                    == history[plan.id][-1]
                )


def test_the_versions_of_a_lost_cluster_expire_in_the_end():
    old, heir = made(FIRST, START), restored(FIRST, START + DAY)
    stored = [old, *(made(heir, START + day * DAY) for day in range(2, 40))]
    assert old not in retention.expired_snapshots(heir, stored[:30])
    assert old in retention.expired_snapshots(heir, stored)


def test_another_clusters_version_is_restored_only_by_its_full_name():
    own, other = made(FIRST, START), made(restored(FIRST, START + DAY), START + 2 * DAY)
    assert (
        snapshot_selection.choose_snapshots(
            FIRST, [own, other], ["v"], backup_version(other.made_at)
        )["v"]
        == other
    )
