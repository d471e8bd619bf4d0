"""Says when a backup or a check is due. Does no I/O.

All times follow from the stored results, so a new leader makes up for what an earlier one missed.

Volumes are backed up at the times of the plan's schedule, and also at the multiples of their
interval, `every`. A backup is regular if a user has asked for it, or if it is for the schedule's
first time in an hour. All others are interim backups, which are thinned out.
"""

import datetime as dt
import itertools

from msgspec.structs import replace

from common.model.backups import BackupPlan, BackupStatus
from common.model.base import ZERO_TIME
from manager.specs import cron

FIRST = dt.timedelta(minutes=10)  # a new volume waits this long: its database is being set up
RETRY_MIN, RETRY_MAX = dt.timedelta(minutes=2), dt.timedelta(hours=2)
HOUR, DAY = dt.timedelta(hours=1), dt.timedelta(days=1)
SUBSETS = 8  # so many weekly checks together read all data
LATE = dt.timedelta(hours=2)  # a backup may take this long before it counts as missing
KEEPS_COPY = HOUR  # with up to this time between backups, a node keeps its copy for the next one
_EPOCH = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
_SECOND = dt.timedelta(seconds=1)
NEVER = dt.datetime(9000, 1, 1, tzinfo=dt.UTC)


def next_run_after(
    plan: BackupPlan, moment: dt.datetime, every: dt.timedelta | None = None
) -> dt.datetime:
    scheduled = cron.parse(plan.schedule).next_after(moment) or NEVER
    return scheduled if every is None else min(scheduled, period_start(moment, every) + every)


def period_start(moment: dt.datetime, period: dt.timedelta) -> dt.datetime:
    return moment - (moment - _EPOCH) % period


def interval(plan: BackupPlan, at: dt.datetime, every: dt.timedelta | None) -> dt.timedelta:
    """Return the usual time between the backups that follow `at`."""
    runs = [next_run_after(plan, at)]
    while len(runs) < 3 and runs[-1] != NEVER:
        runs.append(next_run_after(plan, runs[-1]))
    gaps = (later - earlier for earlier, later in itertools.pairwise(runs))
    return min(max(gaps, default=DAY), every or dt.timedelta.max)


def keep_copy_s(plan: BackupPlan, at: dt.datetime, every: dt.timedelta | None) -> float:
    """Return how long a node keeps its copy. The next backup may have to wait for a check."""
    between = interval(plan, at, every)
    return (between + HOUR).total_seconds() if between <= KEEPS_COPY else 0.0


def is_interim(
    plan: BackupPlan, status: BackupStatus | None, since: dt.datetime, at: dt.datetime
) -> bool:
    """Whether a scheduled backup at `at` of data that has existed from `since` on is interim."""
    if status is None or status.made_at is None or status.made_at < _whole(since):
        return False
    return at < _next_regular_after(plan, status.made_at)


def _next_regular_after(plan: BackupPlan, moment: dt.datetime) -> dt.datetime:
    hour = period_start(moment, HOUR)
    first = _first_run_from(plan, hour)
    return first if first > moment else _first_run_from(plan, hour + HOUR)


def next_removal_at(
    plan: BackupPlan, status: BackupStatus | None, every: dt.timedelta | None
) -> dt.datetime:
    """Return when old versions are removed next: with regular backups, and after each `every`."""
    due = next_attempt_at(plan, status, ZERO_TIME, every)
    if status is None or status.made_at is None or status.failed_at is not None:
        return due
    regular = _next_regular_after(plan, status.made_at)
    return max(due, min(regular, period_start(status.made_at, HOUR) + HOUR))


def is_prune_due(plan: BackupPlan, last: dt.datetime | None, at: dt.datetime) -> bool:
    """Whether a day's time to free space has come since the `last` removal of old versions.

    That is the schedule's first time on a day in UTC, or midnight if it has none on that day.
    """
    today = period_start(at, DAY)
    for day in (today, today - DAY):
        first = _first_run_from(plan, day)
        if (due := first if first < day + DAY else day) <= at:
            return last is None or last < due
    return True


def _first_run_from(plan: BackupPlan, moment: dt.datetime) -> dt.datetime:
    return next_run_after(plan, moment - _SECOND)


def is_in_future(moment: dt.datetime | None, now: dt.datetime) -> bool:
    """Whether `moment` is from a clock that was wrong."""
    return moment is not None and moment > now + HOUR


def drop_future_times(status: BackupStatus | None, now: dt.datetime) -> BackupStatus | None:
    """Return `status` without times from a wrong clock, until which nothing would be due."""
    if status is None:
        return None
    times = ("made_at", "failed_at", "checked_at", "check_failed_at")
    return replace(
        status, **{one: None for one in times if is_in_future(getattr(status, one), now)}
    )


def backup_due_at(
    plan: BackupPlan,
    status: BackupStatus | None,
    since: dt.datetime,
    every: dt.timedelta | None = None,
) -> dt.datetime:
    """Return when the next good backup is expected of data that has existed from `since` on.

    A restored cluster waits for its next time, so that a drill can end before it writes anything.
    """
    if status is not None and status.made_at is not None and status.made_at >= _whole(since):
        return next_run_after(plan, max(status.made_at, plan.created_at), every)
    since = max(since, plan.created_at)
    return min(since + FIRST, next_run_after(plan, since))


def next_attempt_at(
    plan: BackupPlan,
    status: BackupStatus | None,
    since: dt.datetime,
    every: dt.timedelta | None = None,
) -> dt.datetime:
    """Like `backup_due_at`, but with a backoff after failures: each attempt pauses a database."""
    due = backup_due_at(plan, status, since, every)
    if status is None or status.failed_at is None:
        return due
    if status.waits_for_schedule:
        return next_run_after(plan, status.failed_at, every)
    delay = min(max(abs(status.failed_at - due), RETRY_MIN), RETRY_MAX)
    return min(status.failed_at + delay, next_run_after(plan, status.failed_at, every))


def next_verify_at(plan: BackupPlan, status: BackupStatus | None) -> dt.datetime:
    """Return when the next check is due: weekly, and with a backup, as that is a quiet time."""
    if status is None or status.made_at is None:
        return NEVER
    if status.check_failed_at is not None:
        earliest = status.check_failed_at + 12 * HOUR
    elif status.checked_at is not None:
        earliest = status.checked_at + 6 * DAY + 12 * HOUR
    else:
        earliest = status.created_at + HOUR
    earliest = max(earliest, plan.created_at)
    return min(next_run_after(plan, earliest), earliest + DAY)


def weekly_check_subset(now: dt.datetime) -> str:
    """Return the part of the repository's data that this week's check reads."""
    return f"{now.toordinal() // 7 % SUBSETS + 1}/{SUBSETS}"


def _whole(moment: dt.datetime) -> dt.datetime:
    return moment.replace(microsecond=0)
