"""Keeps the directories of this node's volumes. Its functions block: call them in a thread.

volumes/NAME/_data        the files; with options or a driver, their mount point or a link to it
volumes/NAME/mounted      the id of a driver's mount (`plugin_driver.py`)
volumes/NAME/mounted.lost exists from the removal of a broken mount until it is replaced
volumes/NAME/filling      exists while an image's files are copied into the empty volume
volumes/NAME/pending      exists until the volume's container is created, and while both are removed
volumes/NAME/volume.json  labels, options and driver; with a copy (`common/disk/state_files.py`)
volumes/NAME/mark.json    what the cluster knows of these files (`per_copy_metadata_file.py`)
volumes/NAME/project-files.json  what deployments have written (`project_file_record.py`)
volumes/NAME/split/       a second directory while two tasks overlap (`split_volume.py`)
volumes/NAME/staged/      a new image's files before they replace the old (`image_file_access.py`)
volumes/.N.creating       a new volume until it has `_data`
volumes/.N.removing       files that are being removed
volumes/.MOVE.incoming    a volume that is being copied from another node (`move_receiver.py`)
volumes/NAME/moved-by     the id of the `volume move` that brought the volume here, if any

A volume with a corrupt or missing record is kept, unless its creation did not finish.
`corrupt_metadata.py` decides how it can be used.
"""

import contextlib
import datetime as dt
import errno
import logging
import os
import re
import threading
from collections.abc import Callable
from pathlib import Path

import msgspec

from common.disk import atomic_files, lookup, state_files
from common.disk.remove_tree import remove_tree, rename_for_deletion
from worker.volumes import mount
from worker.volumes.api_json import Volume
from worker.volumes.corrupt_metadata import (
    MetadataLossKind,
    VolumeRemnants,
    assess_damage,
    corruption_warning,
)

RECORD, DATA = "volume.json", "_data"
_FILLING, _PENDING, _MOUNTED, MOVED_BY = "filling", "pending", "mounted", "moved-by"
_TEMPORARY = re.compile(r"^\.[0-9]+\.(creating|removing)\Z")
_INCOMING = re.compile(r"^\..+\.incoming\Z")
_ANONYMOUS = re.compile(r"^[0-9a-f]{64}\Z")

_log = logging.getLogger(__name__)


class VolumeDirectories:
    """The directories of all volumes. In all methods, `name` is the name of a volume."""

    def __init__(self, root: Path) -> None:
        self.root = root

    def load_all(self, is_used: Callable[[str], object]) -> dict[str, Volume]:
        """Return all volumes, by name. Remove the files of unfinished operations.

        `is_used` returns whether a container uses the volume. Raises OSError if the directory of
        all volumes cannot be created or read.
        """
        self.root.mkdir(parents=True, exist_ok=True)
        if self.root.stat().st_mode & 0o777 != 0o700:
            self.root.chmod(0o700)
        found = {}
        for directory in list(self.root.iterdir()):
            if _TEMPORARY.match(directory.name):
                delete_unused(directory)
            elif _INCOMING.match(directory.name):
                # Keep a complete copy until the leader decides about it. It may be the volume's
                # only copy. Its record can be restored from the copy of the record.
                if not _may_have_record(directory):
                    delete_unused(directory)
            elif volume := self._load(directory, is_used):
                found[volume.name] = volume
        return found

    def _load(self, directory: Path, is_used: Callable[[str], object]) -> Volume | None:
        try:
            if not lookup.is_dir(directory):
                return None
            try:
                return _read(directory)
            except (FileNotFoundError, state_files.CorruptFile) as error:
                return self._restore(directory, error, bool(is_used(directory.name)))
        except OSError as error:
            _log.error("cannot read volume %s, which cannot be used now: %s", directory, error)
            return _unknown(directory, MetadataLossKind.UNREAD)

    def _restore(self, directory: Path, error: Exception, is_used: bool) -> Volume | None:
        """Write a new record for a volume without a readable record, and return the volume.

        Return None if `directory` is no volume, or if the volume was unfinished and is now removed.
        """
        # Ignore directories that are no volumes, such as lost+found. The content of `_data` is not
        # read here, because it may be a mount whose server does not answer.
        if DATA not in os.listdir(directory) and not _records(directory):
            _log.info(
                "ignored %s, which is not a volume: it has no %s and no %s", directory, RECORD, DATA
            )
            return None
        lost = assess_damage(_traces(directory, is_used))
        if lost is None:
            self.remove(directory.name)
            return None
        text = corruption_warning(directory.name, lost)
        for path in (directory / RECORD, directory / f"{RECORD}{state_files.COPY}"):
            if lookup.exists(path) and path.stat().st_size:
                state_files.quarantine(path, error, f"Its data is untouched: {text}.")
        _log.warning("volume %s: %s", directory, text)
        volume = _unknown(directory, lost)
        # Remove the marks of an unfinished volume. With such a mark, the next start of the daemon
        # would delete the data.
        for mark in (_PENDING, _FILLING):
            (directory / mark).unlink(missing_ok=True)
        _write(directory, volume)
        return volume

    def create(self, volume: Volume, pending: bool, sync: bool) -> None:
        """Create the volume, or write a new record for an existing one.

        `pending`: whether to mark the volume. When the daemon starts, it removes marked volumes
        that no container uses. `unmark_for_removal` removes the mark.
        """
        directory = self.root / volume.name
        is_new = not lookup.exists(directory)
        try:
            if is_new:
                _create(directory)
            else:
                (directory / DATA).mkdir(exist_ok=True)
            if pending:
                (directory / _PENDING).touch()
            directory.chmod(0o700)
            state_files.create(directory / RECORD, state_files.encode(volume), sync=sync)
        except OSError:
            if is_new:  # `rmdir` cannot delete anybody's data
                with contextlib.suppress(OSError):
                    (directory / _PENDING).unlink(missing_ok=True)
                    with contextlib.suppress(FileNotFoundError):
                        (directory / DATA).rmdir()
                    directory.rmdir()
            raise

    def remove(self, name: str) -> None:
        """Remove the volume and its data, unless something is mounted there. Safe to repeat."""
        directory = self.root / name
        if mount.contains_mounts(directory):
            return  # the volume was mounted meanwhile; the next start of the daemon finds it again
        try:
            gone = rename_for_deletion(
                directory, self.root / f".{directory.stat().st_ino}.removing"
            )
        except FileNotFoundError:
            return
        # With a record, releases before 0.2.0 would treat this directory as a volume.
        with contextlib.suppress(OSError):  # the volume is gone; what stays gets a warning
            state_files.remove(gone / RECORD)
        delete_unused(gone)

    def commit_incoming(self, move_id: str) -> Volume | None:
        """Turn the complete copy of a moved volume into a volume of this node, and return it.

        Return None if there is no complete copy.

        Raises CorruptFile, or OSError, for example if the volume already exists.
        """
        directory = incoming_move_directory(self.root, move_id)
        try:
            volume = state_files.read(directory / RECORD, _parse)
        except FileNotFoundError:
            return None
        directory.rename(self.root / volume.name)
        atomic_files.sync_directory(self.root)
        return volume

    def read_move_id(self, name: str) -> str:
        """Return the id of the `volume move` that has copied the volume to this node.

        Return "" if the volume was not moved.
        """
        try:
            return (self.root / name / MOVED_BY).read_text()
        except FileNotFoundError:
            return ""

    def save_record(self, volume: Volume) -> None:
        """Replace the record of an existing volume."""
        state_files.replace(self.root / volume.name / RECORD, state_files.encode(volume))

    def rename(self, volume: Volume, name: str) -> Volume:
        """Rename `volume`, and write its record. After an OSError, it still has its old name."""
        old, new = self.root / volume.name, self.root / name
        old.rename(new)
        volume = msgspec.structs.replace(volume, name=name)
        try:
            atomic_files.sync_directory(self.root)
            state_files.replace(new / RECORD, state_files.encode(volume))
        except OSError:
            new.rename(old)
            raise
        return volume

    # --- files that mark the state of a volume

    def unmark_for_removal(self, name: str) -> None:
        """Remove the mark of `create` or `mark_for_removal`, so that the volume stays."""
        _unmark(self.root / name / _PENDING)

    def mark_for_removal(self, name: str) -> None:
        """Mark the volume, so that it is removed with its container, even if the daemon crashes."""
        try:
            (self.root / name / _PENDING).touch()
        except OSError as error:
            # On a full disk, go on without the mark: the removal is the way to get space.
            if error.errno not in (errno.ENOENT, errno.ENOSPC, errno.EDQUOT):
                raise

    def is_marked_for_removal(self, name: str) -> bool:
        """Whether `create` or `mark_for_removal` has marked the volume for removal."""
        return lookup.exists(self.root / name / _PENDING)

    def begin_populating(self, name: str) -> None:
        """Mark the empty volume, because an image's files are now copied into it."""
        (self.root / name / _FILLING).touch()

    def end_populating(self, name: str) -> None:
        """Remove the mark of `begin_populating`, so that the files in the volume are kept."""
        _unmark(self.root / name / _FILLING)

    def clear_partial_copy(self, name: str) -> None:
        """Remove an unfinished copy of an image's files from the volume.

        The next container that uses the volume copies the files again. Call this only while no
        container uses the volume.
        """
        mark = self.root / name / _FILLING
        if not lookup.exists(mark):
            return
        data = Path(os.path.realpath(self.root / name / DATA))
        if lookup.is_dir(data):
            # Rename the directory first, because the thread that copies the files may still run
            # when the daemon ends.
            gone = self.root / f".{data.stat().st_ino}.removing"
            try:
                data.rename(gone)
            except OSError:  # the user has mounted another disk there, or made a link to one
                remove_tree(data)
            else:
                delete_unused(gone)
        data.mkdir(exist_ok=True)
        mark.unlink()


def incoming_move_directory(root: Path, move_id: str) -> Path:
    """Return the directory into which a `volume move` copies a volume from another node."""
    return root / f".{move_id}.incoming"


def incoming_move_ids(root: Path) -> tuple[str, ...]:
    """Return the ids of the moves that have a copy here. Raises OSError."""
    names = sorted(name for name in os.listdir(root) if _INCOMING.match(name))
    return tuple(name.split(".")[1] for name in names)


def leftover_move_copies(root: Path, name: str) -> list[Path]:
    """Return the directories with complete copies of volume `name` that earlier moves have left."""
    found = []
    for directory in root.iterdir():
        if _INCOMING.match(directory.name):
            with contextlib.suppress(FileNotFoundError, state_files.CorruptFile):
                if state_files.read(directory / RECORD, _parse).name == name:
                    found.append(directory)
    return found


def _create(directory: Path) -> None:
    """Create `directory` together with `_data`. Raises OSError.

    If a crash left it empty, `load_all` could not tell it from a mount point of the user's.
    """
    new = directory.with_name(f".{threading.get_native_id()}.creating")
    try:
        (new / DATA).mkdir(parents=True, exist_ok=True)
        (new / DATA).chmod(0o755)  # whatever the daemon's umask is
        new.rename(directory)
    except OSError:
        remove_tree(new)
        raise


def _may_have_record(directory: Path) -> bool:
    try:
        return any(lookup.exists(directory / f"{RECORD}{end}") for end in ("", state_files.COPY))
    except OSError as error:
        _log.error("cannot read %s, so it is kept: %s", directory, error)
        return True


def _read(directory: Path) -> Volume:
    """Return the volume in `directory`. Raises CorruptFile, OSError.

    If the record has another name than the directory, write the directory's name into the record.
    """
    path = directory / RECORD
    try:
        volume = state_files.read(path, _parse)
    except FileNotFoundError:
        raise
    except OSError as error:
        try:  # the disk may still be able to read the copy, which is at another place
            volume = state_files.read(
                directory / f"{RECORD}{state_files.COPY}", _parse, has_copy=False
            )
        except (OSError, state_files.CorruptFile):
            raise error from None
        _log.error("cannot read %s, so its copy is used: %s", path, error)
    if volume.name == directory.name:
        return volume
    _log.warning("%s is for volume %s; the directory's name counts", path, volume.name)
    volume = msgspec.structs.replace(volume, name=directory.name)
    _write(directory, volume)
    return volume


def _write(directory: Path, volume: Volume) -> None:
    """Write the record of a volume. If this fails, only log the error.

    So the daemon can start even if the disk is full. Its next start tries again.
    """
    try:
        state_files.create(directory / RECORD, state_files.encode(volume))
    except OSError as error:
        _log.warning("cannot write %s: %s", directory / RECORD, error)


def _parse(data: bytes) -> Volume:
    return state_files.decode(data, Volume)


def _unknown(directory: Path, lost: MetadataLossKind) -> Volume:
    """Return a volume of which only the name and the approximate time of creation are known."""
    seconds = 0.0
    with contextlib.suppress(OSError):
        seconds = directory.stat().st_mtime
    return Volume(
        name=directory.name, created_at=dt.datetime.fromtimestamp(seconds, dt.UTC), lost=lost
    )


def _traces(directory: Path, is_used: bool) -> VolumeRemnants:
    """Return the files and mounts that exist for a volume without a readable record.

    Raises OSError.
    """
    has_mount = mount.contains_mounts(directory) or mount.is_managed_symlink(directory / DATA)
    return VolumeRemnants(
        has_record=_records(directory),
        has_data=not has_mount
        and lookup.is_dir(directory / DATA)
        and bool(os.listdir(directory / DATA)),
        has_others=_others(directory),
        has_mount=has_mount,
        has_driver=any(name.startswith(_MOUNTED) for name in os.listdir(directory)),
        is_used=is_used,
    )


def _records(directory: Path) -> bool:
    """Whether the files in `directory` show that the volume had a record. Raises OSError.

    An empty record counts, except for anonymous volumes. Their records may not be synced to the
    disk, and are then empty after a power cut. An empty copy without a record does not count,
    because it remains if the daemon crashes while it creates the volume.
    """
    sizes = {
        name: (directory / name).stat().st_size
        for name in os.listdir(directory)
        if name.startswith(RECORD)
    }
    return any(sizes.values()) or (RECORD in sizes and not _ANONYMOUS.match(directory.name))


def _others(directory: Path) -> bool:
    """Whether `directory` contains files that an unfinished creation does not leave."""
    ours = (RECORD, f".{RECORD}", _MOUNTED)
    return any(
        name not in (DATA, _PENDING, _FILLING, MOVED_BY) and not name.startswith(ours)
        for name in os.listdir(directory)
    )


def _unmark(mark: Path) -> None:
    """Remove the file `mark`. If it does not exist, this works on a read-only disk, too."""
    if lookup.exists(mark):
        mark.unlink(missing_ok=True)


def discard(part: Path) -> Path | None:
    """Take the directory `part` out of its volume, and return what `delete_unused` has to get.

    If the daemon ends before that, its next start deletes the files.
    """
    root = part.parent.parent
    try:
        return part.rename(root / f".{part.stat().st_ino}.removing")
    except OSError:  # the disk is full, or the user has put the volume on another one
        remove_tree(part)
        return None


def delete_unused(directory: Path) -> None:
    """Delete files that are no longer needed, unless something is mounted in `directory`."""
    with contextlib.suppress(OSError):
        if not mount.contains_mounts(directory):
            remove_tree(directory)
    if os.path.lexists(directory):
        _log.warning(
            "cannot delete all files in %s, which is not needed any more; delete it by hand",
            directory,
        )
