"""Metrics of the backups in the repository. Each manager reports them."""

import datetime as dt
from collections.abc import Iterator

from common.model.backups import CLUSTER, REPOSITORY, BackupPlan, BackupStatus
from manager.backups.coverage import will_be_backed_up
from manager.store.view import View
from node.metrics.prometheus_text import Metric


def backup_metrics(view: View) -> Iterator[Metric]:
    found = view.find(BackupStatus) if view.count(BackupPlan) else []
    # The results of a volume that is gone or left out stay until expired versions are next removed.
    found = [
        one for one in found if one.id in (CLUSTER, REPOSITORY) or will_be_backed_up(view, one.id)
    ]
    yield Metric(
        "shoal_backup_last_success_timestamp_seconds",
        "Time of the last good backup of a volume, or of /cluster; 0 if there is none.",
        "gauge",
        [({"name": one.id}, _seconds(one.made_at)) for one in found if one.id != REPOSITORY],
    )
    yield Metric(
        "shoal_backup_check_last_success_timestamp_seconds",
        "Time of the last good check of a backup; 0 if there is none.",
        "gauge",
        [({"name": one.id}, _seconds(one.checked_at)) for one in found],
    )
    yield Metric(
        "shoal_backup_failing",
        "1 if the last attempt to make a backup has failed.",
        "gauge",
        [({"name": one.id}, int(bool(one.error))) for one in found],
    )
    yield Metric(
        "shoal_backup_check_failing",
        "1 if the last check of a backup has failed.",
        "gauge",
        [({"name": one.id}, int(bool(one.check_error))) for one in found],
    )


def _seconds(moment: dt.datetime | None) -> float:
    return moment.timestamp() if moment else 0
