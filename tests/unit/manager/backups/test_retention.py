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


def thinned(times, plan=PLAN, kept=()):
    """Back up at each of `times`, and thin out after each. The first of a day is regular."""
    kept = list(kept)
    for at in times:
        is_interim = plan.schedule == "@daily" and bool(kept) and kept[-1].made_at.day == at.day
        kept.append(
            Snapshot(
                id=str(at),
                name="v",
                made_at=at,
                size=1,
                cluster_id="c",
                plan_id="p",
                is_interim=is_interim,
            )
        )
        expired = {one.id for one in retention.expired_snapshots(plan, kept)}
        kept = [one for one in kept if one.id not in expired]
    return kept


def times(first, hours, minutes):
    return [first + dt.timedelta(minutes=m) for m in range(0, hours * 60 + 1, minutes)]


@pytest.mark.parametrize("gap_hours", [5, 23, 64, 24 * 20])
def test_the_last_versions_before_a_gap_stay(gap_hours):
    before = times(START, 24 + 17, 15)
    back = before[-1] + dt.timedelta(hours=gap_hours)
    kept = thinned([*before, back])
    made = {one.made_at for one in kept}
    assert set(before[-4:]) <= made
    assert {at for at in before[-80:] if at.minute == 45} <= made

    kept = thinned(times(back, 72, 60)[1:], kept=kept)
    assert [one.made_at for one in kept if one.is_interim and one.made_at < back] == before[-1:]
    kept = thinned(times(kept[-1].made_at, 24 * 30, 24 * 60)[1:], kept=kept)
    assert before[-1] not in {one.made_at for one in kept}


@pytest.mark.parametrize("days", [(3, 6, 20), (90,)])
def test_the_last_version_outlives_further_gaps_and_a_long_one(days):
    before = times(START, 17, 15)
    kept = thinned([*before, *(START + dt.timedelta(days=day) for day in days)])
    assert before[-1] in {one.made_at for one in kept}


def test_the_versions_of_an_hourly_schedule_outlive_a_gap():
    plan = BackupPlan(id="p", kit=KIT, schedule="@hourly", keep="1d")
    before = times(START, 48, 60)
    kept = thinned([*before, START + dt.timedelta(days=5)], plan)
    assert [one.made_at for one in kept[:-1]] == before[-23:]


@pytest.mark.parametrize("minutes", [15, 45, 60, 150, 360, 720])
def test_without_a_gap_no_interim_version_outlives_its_day(minutes):
    kept = thinned(times(START, 24 * 4, minutes))
    ages = [kept[-1].made_at - one.made_at for one in kept if one.is_interim]
    assert max(ages) < retention.RECENT
