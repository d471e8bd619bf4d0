"""Stores the results of backups and checks. Does no I/O."""

import datetime as dt
from collections.abc import Iterable

from msgspec.structs import replace

from common.model.backups import (
    CLUSTER,
    REPOSITORY,
    BackupPlan,
    BackupStatus,
    DataLoss,
    VolumeAge,
)
from manager.backups import coverage
from manager.store.view import Tx, View

ERROR_MAX = 2000  # characters
_DAMAGED = "some of its data is damaged, so new versions count only if they can be read back"


def _status(view: View, name: str) -> BackupStatus:
    return view.get(BackupStatus, name) or BackupStatus(id=name)


def _put(tx: Tx, plan: BackupPlan, status: BackupStatus) -> None:
    if tx.get(BackupPlan, plan.id) is not None:  # else the result is of another repository
        tx.put(status)


def record_success(
    tx: Tx,
    plan: BackupPlan,
    name: str,
    at: dt.datetime,
    size: int,
    warning: str,
    *,
    age: VolumeAge | None = None,
    loss: DataLoss | None = None,
    copy_size: int = 0,
) -> str:
    """Store a good backup, and return its warning."""
    warning = "; ".join(filter(None, (loss.text if loss else "", warning)))
    status = replace(_status(tx, name), made_at=at, size=size, warning=warning[:ERROR_MAX])
    status = replace(status, age=age or VolumeAge(), loss=loss, copy_size=copy_size)
    _put(tx, plan, replace(status, failed_at=None, error="", waits_for_schedule=False))
    return warning


def record_failure(
    tx: Tx,
    plan: BackupPlan,
    names: Iterable[str],
    now: dt.datetime,
    error: str,
    *,
    waits: bool = False,
) -> None:
    for name in names:
        status = replace(_status(tx, name), failed_at=now, error=error[:ERROR_MAX])
        _put(tx, plan, replace(status, waits_for_schedule=waits))


def record_corruption(tx: Tx, plan: BackupPlan, now: dt.datetime) -> None:
    if not (status := _status(tx, REPOSITORY)).is_damaged:
        _put(tx, plan, replace(status, is_damaged=True, check_failed_at=now, check_error=_DAMAGED))


def record_writable_layer_data(tx: Tx, plan: BackupPlan, found: dict[str, tuple[str, ...]]) -> None:
    if (status := _status(tx, CLUSTER)).layer_data != found:
        _put(tx, plan, replace(status, layer_data=found))


def is_repository_damaged(view: View) -> bool:
    return _status(view, REPOSITORY).is_damaged


def record_verification(
    tx: Tx, plan: BackupPlan, names: Iterable[str], now: dt.datetime, result: str, error: str
) -> None:
    for name in names:
        status = replace(_status(tx, name), check_failed_at=now, check_error=error[:ERROR_MAX])
        if not error:
            result = result[:ERROR_MAX]
            status = replace(status, check_failed_at=None, checked_at=now, check_result=result)
            status = replace(status, is_damaged=False)
        _put(tx, plan, status)


def prune_stale(tx: Tx) -> None:
    """Delete the results of volumes that are gone or left out. Their snapshots stay."""
    for status in tx.find(BackupStatus):
        if status.id not in (CLUSTER, REPOSITORY) and not coverage.will_be_backed_up(tx, status.id):
            tx.delete(BackupStatus, status.id)
