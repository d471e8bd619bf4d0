"""Notices from its backups that a volume has lost its data. Does no I/O."""

import datetime as dt

from common.model.backups import BackupStatus, DataLoss, VolumeAge, backup_version
from manager.backups import retention

SHRUNK_MIN = 1_000_000  # a volume with fewer bytes may shrink without a warning
FILES_MIN = 20  # a database with fewer files may write all of them in one day


def detect_data_loss(
    old: BackupStatus, size: int, age: VolumeAge, *, is_database: bool
) -> DataLoss | None:
    """Return what has happened since the backup `old` to a volume that now has `size` bytes."""
    if old.made_at is None or not old.size:
        return None
    until_size = 0
    if age.created_at and old.made_at < age.created_at != old.age.created_at:
        what = "it was removed and created again"
    elif old.size >= SHRUNK_MIN and 0 < size < old.size / 10:
        what, until_size = f"it has shrunk from {old.size:,} to {size:,} bytes", old.size // 10
    elif is_database and _has_only_new_files(old, age):
        what = "all its files are new, as if its database was set up again"
    else:
        return None
    text = f"{what}; the last version before that is {backup_version(old.made_at)}"
    return DataLoss(text=text, last_good=old.made_at, until_size=until_size)


def _has_only_new_files(old: BackupStatus, age: VolumeAge) -> bool:
    then, now = old.age.oldest_file, age.oldest_file
    if then is None or now is None or old.made_at is None:
        return False
    return min(age.files, old.age.files) >= FILES_MIN and then < old.made_at < now


def unresolved_data_loss(old: BackupStatus, size: int, at: dt.datetime) -> DataLoss | None:
    """Return the loss in `old`, unless the volume has grown again, or it is too long ago."""
    if old.loss is None or 0 < old.loss.until_size <= size:
        return None
    return old.loss if at - old.loss.last_good < retention.BEFORE_LOSS else None
