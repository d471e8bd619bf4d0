"""Decides when a manager creates its next backup, and which backups it keeps. Does no I/O."""

import datetime as dt
from collections.abc import Iterable

from common.model import extension_labels
from common.model.cluster import Cluster
from manager.specs.extensions import parse_duration_label
from manager.store.view import View

KEPT = 7
_NAME = "cluster-%Y%m%dT%H%M%SZ.backup"


def backup_interval(view: View) -> dt.timedelta | None:
    """Return the time between two backups, or None if there are no automatic backups."""
    for cluster in view.find(Cluster):
        if text := cluster.spec.labels.get(extension_labels.BACKUP, ""):
            return parse_duration_label(extension_labels.BACKUP, text) or None
    return None


def next_backup_at(
    newest: dt.datetime | None, interval: dt.timedelta, now: dt.datetime
) -> dt.datetime:
    """Return when the next backup is due. `newest` is the time of the newest backup.

    If `newest` is after `now`, the clock was wrong, and a backup is due now.
    """
    return now if newest is None or newest > now else newest + interval


def backup_file_name(moment: dt.datetime) -> str:
    """Return the file name of a backup that is created at `moment`. These names sort by time."""
    return moment.astimezone(dt.UTC).strftime(_NAME)


def parse_backup_time(name: str) -> dt.datetime | None:
    """Return when the backup `name` was created, or None if this is not the name of a backup."""
    try:
        return dt.datetime.strptime(name, _NAME).replace(tzinfo=dt.UTC)
    except ValueError:
        return None


def sort_backup_names(names: Iterable[str], now: dt.datetime) -> list[str]:
    """Return those of `names` that are names of backups, the oldest backup first.

    If a backup's time is after `now`, the clock was wrong. Such backups count as the oldest ones.
    """
    times = {name: time for name in names if (time := parse_backup_time(name))}
    return sorted(times, key=lambda name: (times[name] <= now, times[name]))
