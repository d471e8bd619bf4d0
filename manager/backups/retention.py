"""Decides which versions of a backup are kept. Does no I/O.

Only periods that have a version count, so backups that keep failing use up none of the good ones.
Interim versions stay in addition to the regular ones, and never take the place of one.

A gap, as after an outage, counts like one usual step. So the versions before it are thinned out no
sooner than they would have been without it.
"""

import datetime as dt
import itertools
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from common.errors import Invalid
from common.model.backups import KEEP, BackupPlan, BackupStatus, Snapshot
from manager.backups import schedule
from manager.backups.snapshot_selection import is_foreign_snapshot

RECENT = dt.timedelta(hours=24)  # all regular versions of this time before the newest one are kept
UNTHINNED = dt.timedelta(hours=2)  # and all interim ones of this; then one for each hour of RECENT
BEFORE_LOSS = dt.timedelta(days=30)  # for the last version before a loss of data, or a gap
QUIET = dt.timedelta(days=35)  # a cluster that has made no version for so long counts as gone
COUNT_MAX = 1000
_PERIODS = {"h": "%Y%j%H", "d": "%Y%j", "w": "%G%V", "m": "%Y%m", "y": "%Y"}


class _Rhythm(NamedTuple):
    """The usual time until the next version, after each kind of version."""

    interim: dt.timedelta
    regular: dt.timedelta

    def usual_step(self, old: Snapshot) -> dt.timedelta:
        return self.interim if old.is_interim else self.regular

    def is_gap(self, new: Snapshot, old: Snapshot) -> bool:
        return new.made_at - old.made_at > 2 * self.usual_step(old)


def parse(text: str) -> dict[str, int]:
    """Return unit -> count for a text such as "7d,4w,6m". Raises Invalid."""
    counts: dict[str, int] = {}
    for part in text.lower().split(",", len(_PERIODS)):
        found = re.fullmatch(r"\s*([1-9][0-9]{0,3})([hdwmy])\s*", part)
        if found is None or found[2] in counts or int(found[1]) > COUNT_MAX:
            raise Invalid(
                f"keep {text[:80]!r} is not valid; write how many hours (h), days (d), weeks (w), "
                f"months (m) and years (y) keep a version, each once and up to {COUNT_MAX}: {KEEP}"
            )
        counts[found[2]] = int(found[1])
    return counts


def expired_snapshots(
    plan: BackupPlan, snapshots: Iterable[Snapshot], statuses: Iterable[BackupStatus] = ()
) -> list[Snapshot]:
    """Return the snapshots that `plan` does not keep, and that no other cluster counts on."""
    series: dict[str, list[Snapshot]] = {}
    snapshots = sorted(snapshots, key=lambda one: one.made_at, reverse=True)
    for one in snapshots:
        if not is_foreign_snapshot(plan, one):
            series.setdefault(one.name, []).append(one)
    counts = parse(plan.keep)
    found: list[Snapshot] = []
    regular = {name: [one for one in own if not one.is_interim] for name, own in series.items()}
    both = (*series.values(), *regular.values())
    around_loss = {_pause(one) for versions in both for one in _around_loss(versions)}
    last_good = {(one.id, one.loss.last_good) for one in statuses if one.loss is not None}
    around_loss |= {_pause(one) for one in snapshots if (one.name, one.made_at) in last_good}
    rhythms = {name: _rhythm(plan, versions) for name, versions in series.items()}
    before_gaps = {
        _pause(one) for name in series for one in _before_gaps(series[name], rhythms[name])
    }
    lasting = around_loss | before_gaps
    for name, versions in series.items():
        rhythm = rhythms[name]
        kept = _within(regular[name], RECENT, rhythm)
        hourly = _newest_of_periods(_within(versions, RECENT, rhythm), "h")
        kept += (one for one in (*_within(versions, UNTHINNED, rhythm), *hourly) if one.is_interim)
        kept += _newest_of_periods(versions, "h")[: counts.get("h", 0)]
        for own in (versions, regular[name]):  # empty ones must not push out the last with data
            kept += [one for one in own if one.size][:1]
        kept += (one for one in versions if _pause(one) in lasting)
        for unit, count in counts.items():
            kept += _newest_of_periods(regular[name], unit)[:count]
        kept_ids = {one.id for one in kept}
        found += (one for one in versions if one.id not in kept_ids)
    owned = _owned_plans(plan, snapshots)
    return [one for one in found if one.plan_id in owned]


def _rhythm(plan: BackupPlan, versions: Sequence[Snapshot]) -> _Rhythm:
    """No step is shorter than an hour, because thinning leaves such steps itself."""
    interim = [version.made_at for version in versions if version.is_interim]
    shortest = min((new - old for new, old in itertools.pairwise(interim)), default=schedule.HOUR)
    scheduled = schedule.interval(plan, versions[0].made_at, None)
    return _Rhythm(max(shortest, schedule.HOUR), max(scheduled, schedule.HOUR))


def _within(versions: Sequence[Snapshot], span: dt.timedelta, rhythm: _Rhythm) -> list[Snapshot]:
    """Return the versions of the `span` before the newest one, which gaps make longer."""
    recent = list(versions[:1])
    age = dt.timedelta()
    for new, old in itertools.pairwise(versions):
        age += rhythm.usual_step(old) if rhythm.is_gap(new, old) else new.made_at - old.made_at
        if age >= span:
            break
        recent.append(old)
    return recent


def _before_gaps(versions: Sequence[Snapshot], rhythm: _Rhythm) -> Iterator[Snapshot]:
    """Yield only interim versions: between regular ones, thinning leaves gaps itself."""
    for new, old in itertools.pairwise(versions):
        is_recent = versions[0].made_at - old.made_at < BEFORE_LOSS
        if old.is_interim and is_recent and rhythm.is_gap(new, old):
            yield old


def _newest_of_periods(versions: Sequence[Snapshot], unit: str) -> list[Snapshot]:
    newest: dict[str, Snapshot] = {}
    for one in versions:
        newest.setdefault(one.made_at.astimezone(dt.UTC).strftime(_PERIODS[unit]), one)
    return [*newest.values()]


def _owned_plans(plan: BackupPlan, snapshots: Sequence[Snapshot]) -> set[str]:
    """Return the ids of the plans whose versions this cluster may delete.

    A restored cluster cannot know at once whether it is a copy, and the original still runs.
    """
    foreign = [one for one in snapshots if is_foreign_snapshot(plan, one)]
    now = max((one.made_at for one in snapshots if one.plan_id == plan.id), default=plan.created_at)
    if now - max([plan.created_at, *(one.made_at for one in foreign)]) < QUIET:
        return {plan.id}
    return {one.plan_id for one in snapshots} - {one.plan_id for one in foreign}


def _around_loss(versions: Sequence[Snapshot]) -> Iterator[Snapshot]:
    for new, old in itertools.pairwise(versions):
        is_loss = new.key != old.key or new.size < old.size * 2 / 3
        if is_loss and versions[0].made_at - new.made_at < BEFORE_LOSS:
            yield from (old, new)  # only `new` shows the loss and its time to later calls


def _pause(one: Snapshot) -> tuple[dt.datetime, str, str]:
    """Return what the volumes of one pause have in common. Their service needs all of them."""
    return one.made_at, one.plan_id, one.stack
