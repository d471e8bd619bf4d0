"""Finds out whether a copy of a task would run on data from the backup. Its functions block.

Most servers set up a new database in an empty directory, and then become healthy.
"""

from collections.abc import Mapping
from pathlib import Path, PurePosixPath

from msgspec.structs import replace

from common.disk.disk_usage import disk_usage
from common.model.task import ContainerSpec
from common.volumes.database_table import DatabaseKind
from common.volumes.service_kind import ServiceKind, classify
from worker.engine.model.container import ContainerRecord, MountPoint


def has_volume_data(record: ContainerRecord, sizes: Mapping[str, int]) -> bool:
    """Whether a volume of the container has data. `sizes` are those of the volumes' backups."""
    return any(sizes.get(point.name) for point in record.mounts)


def running_database(record: ContainerRecord) -> DatabaseKind | None:
    """Return the known database whose server the container runs."""
    kind = _classify(record)
    return kind.database if kind.is_database_server else None


def _classify(record: ContainerRecord) -> ServiceKind:
    config = record.config
    spec = ContainerSpec(image=config.image, args=(record.path, *record.args), env=config.env or ())
    kind = classify({}, spec)
    # With another entry point and no command, a database's image mostly runs a client.
    if kind.is_named_by_command or not config.cmd:
        return kind
    return classify({}, replace(spec, args=config.cmd))


def describe_missing_data(record: ContainerRecord, sizes: Mapping[str, int]) -> str:
    """Return which data of the container the backups lack, with the remedy, or ""."""
    kind = _classify(record)
    if kind.is_database_server:
        for directory in kind.data_directories:
            point = _mount_with(record, directory)
            if point is None and not kind.is_guess:
                return _in_no_backup(directory)
            if point is None or (point.anonymous and not disk_usage(Path(point.source))):
                continue  # a configuration file may name another directory
            if point.name not in sizes:
                return _in_no_backup(directory)
            return "" if sizes[point.name] else _empty(f"its data directory {directory}")
        if not has_volume_data(record, sizes):
            return _empty("its data")
    saved = [point.destination for point in record.mounts if point.name in sizes]
    declared = {PurePosixPath(path) for path in record.config.volumes or ()}
    for point in record.mounts:
        path = PurePosixPath(point.destination)
        is_meant = any(map(path.is_relative_to, saved))  # the user takes it for part of a volume
        if point.anonymous and path in declared and is_meant and disk_usage(Path(point.source)):
            return _in_no_backup(point.destination)
    return ""


def describe_missing_layer_data(
    record: ContainerRecord, sizes: Mapping[str, int], found: Mapping[str, bool]
) -> str:
    """Like `describe_missing_data`, for what `writable_layer_data` has `found`.

    A directory's name is weak evidence, so it counts only if the volumes are empty.
    """
    for path, is_database in found.items():
        if is_database:
            return f"its database {path} is in no backup. Copy it out, and use a named volume"
        if not has_volume_data(record, sizes):
            return _in_no_backup(path)
    return ""


def _mount_with(record: ContainerRecord, directory: str) -> MountPoint | None:
    above = (p for p in record.mounts if PurePosixPath(directory).is_relative_to(p.destination))
    return max(above, key=lambda point: len(point.destination), default=None)


def _in_no_backup(directory: str) -> str:
    return (
        f"its data in {directory} is in no backup. Copy the data out, and then mount a named "
        "volume at exactly that path"
    )


def _empty(what: str) -> str:
    return (
        f"the backup of {what} is empty. If the server has its data in memory, let it write first, "
        "as with the label shoal.backup.before='redis-cli save'"
    )
