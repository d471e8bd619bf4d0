import datetime as dt
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from common.errors import Invalid
from common.model.backups import BackupPlan, Snapshot
from manager.backups import retention
from tests.unit.manager.backups.repository import KIT

START = dt.datetime(2026, 1, 1, tzinfo=dt.UTC)
PLAN = BackupPlan(id="p", kit=KIT, schedule="@daily", keep="7d,4w,6m")


@settings(derandomize=True, database=None, max_examples=300)
@given(st.text("0179hdwmyX, -", max_size=12))
def test_a_text_is_refused_or_keeps_something(text):
    try:
        counts = retention.parse(text)
    except Invalid:
        return
    assert min(counts.values()) >= 1
    assert ",".join(f"{n}{unit}" for unit, n in counts.items()) == text.replace(" ", "")


@pytest.mark.parametrize("seed", range(20))
def test_gaps_and_empty_versions_cost_no_good_one(seed):
    rng, kept, days, at, full = random.Random(seed), [], [], START, None
    for number in range(150):
        at += dt.timedelta(hours=rng.choice([1, 24, 24, 24, 24 * 40]))
        size = int(number < 20 or (seed % 2 and rng.random() < 0.9))
        new = Snapshot(id=str(number), name="v", made_at=at, size=size, cluster_id="c", plan_id="p")
        kept.append(new)
        days, full = sorted({*days, at.date()}), new if size else full
        expired = retention.expired_snapshots(PLAN, kept)
        kept = [one for one in kept if one not in expired]
        assert new in kept
        assert full in kept
        assert set(days[-7:]) <= {one.made_at.date() for one in kept}
        assert len([one for one in kept if at - one.made_at >= retention.RECENT]) <= 7 + 4 + 6 + 3


@pytest.mark.parametrize("later_size", [40, 60])
def test_the_version_before_a_loss_stays_for_30_days(later_size):
    plan, kept = BackupPlan(id="p", kit=KIT, schedule="@daily", keep="3d"), []
    for day, size in enumerate([100, 40, *[later_size] * 35]):
        at = START + dt.timedelta(days=day)
        kept.append(
            Snapshot(id=str(day), name="v", made_at=at, size=size, cluster_id="c", plan_id="p")
        )
        expired = retention.expired_snapshots(plan, kept)
        kept = [one for one in kept if one not in expired]
        assert (kept[0].size == 100) == (day <= 30)
