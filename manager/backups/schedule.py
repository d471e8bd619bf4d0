"""Says when a backup or a check is due. Does no I/O.

All times follow from the stored results, so a new leader makes up for what an earlier one missed.
"""

import datetime as dt

from msgspec.structs import replace

from common.model.backups import BackupPlan, BackupStatus
from manager.specs import cron

FIRST = dt.timedelta(minutes=10)  # a new volume waits this long: its database is being set up
RETRY_MIN, RETRY_MAX = dt.timedelta(minutes=2), dt.timedelta(hours=2)
HOUR, DAY = dt.timedelta(hours=1), dt.timedelta(days=1)
SUBSETS = 8  # so many weekly checks together read all data
LATE = dt.timedelta(hours=2)  # a backup may take this long before it counts as missing
NEVER = dt.datetime(9000, 1, 1, tzinfo=dt.UTC)


def next_run_after(plan: BackupPlan, moment: dt.datetime) -> dt.datetime:
    return cron.parse(plan.schedule).next_after(moment) or NEVER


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


def backup_due_at(plan: BackupPlan, status: BackupStatus | None, since: dt.datetime) -> dt.datetime:
    """Return when the next good backup is expected of data that has existed from `since` on.

    A restored cluster waits for its schedule, so that a drill can end before it writes anything.
    """
    if status is not None and status.made_at is not None and status.made_at >= _whole(since):
        return next_run_after(plan, max(status.made_at, plan.created_at))
    since = max(since, plan.created_at)
    return min(since + FIRST, next_run_after(plan, since))


def next_attempt_at(
    plan: BackupPlan, status: BackupStatus | None, since: dt.datetime
) -> dt.datetime:
    """Like `backup_due_at`, but with a backoff after failures: each attempt pauses a database."""
    due = backup_due_at(plan, status, since)
    if status is None or status.failed_at is None:
        return due
    if status.waits_for_schedule:
        return next_run_after(plan, status.failed_at)
    delay = min(max(abs(status.failed_at - due), RETRY_MIN), RETRY_MAX)
    return min(status.failed_at + delay, next_run_after(plan, status.failed_at))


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
