"""Stores the results of backups and checks. Does no I/O."""

import datetime as dt
import re
from collections.abc import Iterable

from msgspec.structs import replace

from common.model.backups import (
    CLUSTER,
    REPOSITORY,
    BackupPlan,
    BackupStatus,
    version_of,
)
from manager.backups import coverage, retention
from manager.store.view import Tx

ERROR_MAX = 2000  # characters
SHRUNK_MIN = 1_000_000  # a volume with fewer bytes may shrink without a warning
_SHRUNK = re.compile(r"it has shrunk from ([\d,]+) [^;]+; the last large version is ([^;]+)")


def _status(tx: Tx, name: str) -> BackupStatus:
    return tx.get(BackupStatus, name) or BackupStatus(id=name)


def _put(tx: Tx, plan: BackupPlan, status: BackupStatus) -> None:
    if tx.get(BackupPlan, plan.id) is not None:  # else the result is of another repository
        tx.put(status)


def made(
    tx: Tx,
    plan: BackupPlan,
    name: str,
    at: dt.datetime,
    size: int,
    warning: str,
    *,
    is_scheduled: bool = False,
) -> str:
    """Store a good backup, and return its warning.

    Nobody watches a scheduled backup, so it keeps the warning about a volume that is still small.
    """
    old = _status(tx, name)
    if old.made_at and old.size >= SHRUNK_MIN and 0 < size < old.size / 10 and name != CLUSTER:
        warning = (
            f"it has shrunk from {old.size:,} to {size:,} bytes; the last large version is "
            f"{version_of(old.made_at)}"
        )
    elif is_scheduled and (shrunk := _SHRUNK.match(old.warning)):
        is_small = size < int(shrunk[1].replace(",", "")) / 10
        if is_small and shrunk[2] > version_of(at - retention.BEFORE_LOSS):
            warning = "; ".join(filter(None, (shrunk[0], warning)))
    status = replace(old, made_at=at, size=size, warning=warning[:ERROR_MAX])
    _put(tx, plan, replace(status, failed_at=None, error=""))
    return warning


def failed(tx: Tx, plan: BackupPlan, names: Iterable[str], now: dt.datetime, error: str) -> None:
    for name in names:
        _put(tx, plan, replace(_status(tx, name), failed_at=now, error=error[:ERROR_MAX]))


def checked(
    tx: Tx, plan: BackupPlan, names: Iterable[str], now: dt.datetime, result: str, error: str
) -> None:
    for name in names:
        status = replace(_status(tx, name), check_failed_at=now, check_error=error[:ERROR_MAX])
        if not error:
            result = result[:ERROR_MAX]
            status = replace(status, check_failed_at=None, checked_at=now, check_result=result)
        _put(tx, plan, status)


def drop_unused(tx: Tx) -> None:
    """Delete the results of volumes that are gone or left out. Their snapshots stay."""
    for status in tx.find(BackupStatus):
        if status.id not in (CLUSTER, REPOSITORY) and not coverage.may_return(tx, status.id):
            tx.delete(BackupStatus, status.id)
