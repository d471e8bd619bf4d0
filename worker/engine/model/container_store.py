"""Stores containers on disk, so that they stay readable after a crash at any moment.

containers/ID/container.json   the configuration, with a checksum and a copy (state_files.py)
containers/ID/state.json       the state, with a checksum
containers/ID/config.json      the OCI configuration of the last start
containers/ID/{upper,work,rootfs}, hosts, hostname, resolv.conf, keeper.json, container.log
containers/ID/forwarded.json   how much of the log was sent to a log server (logs/forwarder.py)
containers/ID/{diff,mount-id}  see overlay2_compat.py
containers/ID/inherited        the inode of another container's `upper` (file_handover.py)
containers/.ID.removing        a container that is being removed

A container with corrupt files is kept: `record_recovery.py` rebuilds its record.
"""

import contextlib
import datetime as dt
import errno
import logging
import os
import re
from collections.abc import Iterator, Set
from functools import partial
from pathlib import Path

from common.disk import atomic_files, lookup, state_files
from common.disk.remove_tree import remove_tree, rename_for_deletion
from worker.engine.model import overlay2_compat, record_recovery
from worker.engine.model.container import ContainerRecord, ContainerState, RecordCorruption
from worker.images.tar import implicit_parent_dirs

RECORD, STATE, CONFIG = "container.json", "state.json", "config.json"
INHERITED = "inherited"
COPY = f"{RECORD}{state_files.COPY}"
MOUNTS = "/proc/mounts"
_PARTS = ("upper", "work", "rootfs")
_OWN_FILES = {".dockerenv", "etc", "etc/mtab"}  # files that `create` puts into `upper`
_ID = re.compile(r"[0-9a-z]+")
_LEAVING = re.compile(r"\.[0-9a-z]+\.removing")
# Errors that say nothing about a file: no descriptors or memory are left.
_SHORTAGES = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)
_log = logging.getLogger(__name__)


class ContainerStore:
    """The directories of all containers. Call all methods but `directory` in a thread."""

    def __init__(self, root: Path) -> None:
        self.root = root

    def directory(self, container_id: str) -> Path:
        return self.root / container_id

    def create(self, record: ContainerRecord, lower: tuple[Path, ...] = ()) -> None:
        """Create the directory of a container. `lower` are its image's layers, topmost first.

        Containers of users are synced to disk. Containers of tasks and builds are not, because a
        new container can replace a lost one.
        """
        directory = self.directory(record.id)
        directory.mkdir(parents=True)
        directory.chmod(0o710)
        for part in _PARTS:
            (directory / part).mkdir()
        (directory / "upper").chmod(0o755)
        # Programs look for this file to find out that they run in a container.
        (directory / "upper/.dockerenv").touch(0o755)
        _link_mtab(directory / "upper/etc", [layer / "etc" for layer in lower])
        implicit_parent_dirs.restore_attributes(directory / "upper", lower)
        with self._named_errors():
            state_files.create(
                directory / RECORD, state_files.encode(record), sync=not record.owner
            )
            overlay2_compat.add_overlay2_files(directory)

    def save_record(self, record: ContainerRecord, sync: bool = False) -> None:
        """Replace the record of a container, unless the old record could not be read from disk.

        Without `sync`, that of a task or build is not synced to the disk.
        """
        if record.damage is None or not record.damage.unread:
            path = self.directory(record.id) / RECORD
            with self._named_errors():
                state_files.replace(path, state_files.encode(record), sync=sync or not record.owner)

    def save_state(self, container_id: str, state: ContainerState) -> None:
        """Save the state without syncing it. After a power cut, no container runs anyway."""
        replace_atomically(
            self.directory(container_id) / STATE, state_files.encode(state), sync=False
        )

    def load_all(self) -> list[tuple[ContainerRecord, ContainerState]]:
        """Return all containers on disk, corrupt ones last.

        Delete the directories of containers whose creation or removal was interrupted.

        Raises OSError, for example if no memory or descriptors are left.
        """
        self.root.mkdir(parents=True, exist_ok=True)
        found = []
        for entry in sorted(os.scandir(self.root), key=lambda entry: entry.name):
            directory = Path(entry.path)
            if not entry.is_dir(follow_symlinks=False):
                continue
            if _LEAVING.fullmatch(entry.name):
                remove_tree(directory)
            elif _ID.fullmatch(entry.name):
                record = _read_record(directory)
                if record is None:
                    remove_tree(directory)
                else:
                    found.append((record, _read_state(directory)))
        self._show_to_monitoring([record.id for record, _ in found])
        return sorted(found, key=lambda pair: pair[0].damage is not None)

    def _show_to_monitoring(self, ids: list[str]) -> None:
        """Add the files for monitoring programs, which containers of release 0.1.0 lack."""
        try:
            overlay2_compat.create_overlay2_links(self.root)
            for container_id in ids:
                overlay2_compat.add_overlay2_files(self.directory(container_id))
        except OSError as error:
            _log.warning("cAdvisor may not show all containers: %s", error)

    def placeholder_record(self, container_id: str) -> ContainerRecord:
        """Return a record for a container that runs although its directory is missing."""
        directory = self.directory(container_id)
        error = (
            f"{directory} is missing, with the files that this container wrote, but it still runs. "
            "Copy the files that you need (`shoal cp`), then remove it (`shoal rm --force`)."
        )
        _log.error("container %s: %s", container_id[:12], error)
        return _salvaged(directory, error, unread=True)

    def check_writable(self) -> None:
        """Raise OSError if the disk refuses changes, for example because it is read-only.

        A full disk does not refuse this change, because it needs no space.
        """
        # The directory is missing if somebody has deleted all containers' directories.
        with contextlib.suppress(FileNotFoundError), self._named_errors():
            os.utime(self.root)

    @contextlib.contextmanager
    def _named_errors(self) -> Iterator[None]:
        """Add this directory's path to an OSError that names no file, such as that of `write`."""
        try:
            yield
        except OSError as error:
            if error.filename is None:
                raise OSError(error.errno, error.strerror, str(self.root)) from error
            raise

    def remove(self, container_id: str) -> None:
        """Remove a container's directory.

        The directory is renamed first, so that a crash leaves no partial container.
        """
        gone = self.root / f".{container_id}.removing"
        with contextlib.suppress(FileNotFoundError):
            gone = rename_for_deletion(self.directory(container_id), gone)
        remove_tree(gone)


def _link_mtab(own: Path, images: list[Path]) -> None:
    """Create the link /etc/mtab, where many programs look for mounts, unless the image has one.

    `own` is the container's /etc, which gets the owner and mode of the image's /etc.
    """
    there = [directory for directory in images if os.path.lexists(directory)]
    if any(
        lookup.is_symlink(directory)
        or not lookup.is_dir(directory)
        or os.path.lexists(directory / "mtab")
        for directory in there
    ):
        return
    own.mkdir()
    own.chmod(0o755)  # whatever the daemon's umask is
    if there:
        info = there[0].stat()
        os.chown(own, info.st_uid, info.st_gid)
        own.chmod(info.st_mode & 0o7777)
    (own / "mtab").symlink_to(MOUNTS)


def replace_atomically(path: Path, data: bytes, sync: bool) -> None:
    """Replace a file in one step, so that a crash leaves the old or the new file."""
    atomic_files.replace(path, data, sync=sync)


# --- corrupt containers


def _read_record(directory: Path) -> ContainerRecord | None:
    """Return the container's record, rebuilt if it is corrupt.

    Return None if the creation of the container was interrupted.
    """
    path = directory / RECORD
    parse = partial(_parse, directory.name)
    try:
        return state_files.read(path, parse)
    except FileNotFoundError:
        if _is_unfinished(directory):
            return None
        return _rebuild(directory, "it is missing")
    except state_files.CorruptFile as error:
        if _is_unfinished(directory):
            return None
        return _rebuild(directory, str(error))
    except OSError as error:
        if error.errno in _SHORTAGES:
            raise
        return _without_disk(directory, error)


def _parse(container_id: str, data: bytes) -> ContainerRecord:
    record = state_files.decode(data, ContainerRecord)
    if record.id != container_id:
        raise state_files.CorruptFile(f"it is the record of container {record.id[:80]}")
    return record


def _is_unfinished(directory: Path) -> bool:
    """Whether `create` ended before it wrote a record, so that the container was never used."""
    try:
        return all(map(_is_unused, directory.iterdir()))
    except OSError:  # the directory may contain anything
        return False


def _is_unused(path: Path) -> bool:
    """Whether `path` is still as `create` put it into a container's directory."""
    if path.name in _PARTS:
        own = _OWN_FILES if path.name == "upper" else set()
        return _has_only(path, own)
    if path.name in overlay2_compat.FILES:
        return True
    return path.name in (RECORD, COPY, f".{RECORD}.new") and not path.stat().st_size


def _has_only(directory: Path, names: Set[str], prefix: str = "") -> bool:
    """Whether all that is below `directory` has one of these relative paths. Raises OSError."""
    return all(
        f"{prefix}{path.name}" in names
        and (lookup.is_symlink(path) or _has_only(path, names, f"{prefix}{path.name}/"))
        for path in lookup.glob(directory, "*")
    )


def _rebuild(directory: Path, why: str) -> ContainerRecord:
    """Rename the corrupt record, and write a new one with everything that can still be read."""
    is_aside = True
    try:
        for path in (directory / RECORD, directory / COPY):
            if lookup.exists(path) and path.stat().st_size:
                state_files.quarantine(path, why, _remedy(directory))
    except OSError as error:
        _log.error("cannot put the damaged record of %s aside: %s", directory, error)
        is_aside = False
    text = f"{RECORD} of this container is damaged ({why}), so it cannot be started again. "
    text += "Copy the files that you need (`shoal cp`), then remove it (`shoal rm`)."
    if aside := next(iter(_remains(directory, f"{RECORD}{state_files.DAMAGED}*")), None):
        text += f" Or repair {aside}, rename it to {RECORD} and restart the daemon."
    elif is_aside:
        _log.error("%s is lost: %s. %s", directory / RECORD, why, _remedy(directory))
    record = _salvaged(directory, text, unread=not is_aside)
    try:
        if is_aside:  # otherwise the corrupt file would be overwritten
            state_files.create(directory / RECORD, state_files.encode(record))
    except OSError as error:  # if the disk is full, the next start of the daemon tries again
        _log.error("cannot write the rebuilt record of %s: %s", directory, error)
    return record


def _remedy(directory: Path) -> str:
    return (
        "The container is kept, but cannot be started again: "
        f"`shoal inspect {directory.name[:12]}` says what to do."
    )


def _without_disk(directory: Path, error: OSError) -> ContainerRecord:
    """Return a record for a container whose `container.json` cannot be read from disk.

    The file stays as it is, because it may be readable later.
    """
    _log.error("cannot read or restore %s: %s", directory / RECORD, error)
    try:
        return _parse(directory.name, (directory / COPY).read_bytes())
    except (OSError, state_files.CorruptFile):
        return _salvaged(
            directory,
            f"{directory / RECORD} cannot be read ({error.strerror}), so this container cannot be "
            "started. Repair the disk, then restart the daemon.",
            unread=True,
        )


def _salvaged(directory: Path, error: str, *, unread: bool = False) -> ContainerRecord:
    found = record_recovery.SalvagedFiles(
        records=tuple(_text(path) for path in _remains(directory, f"{RECORD}*")),
        config=_text(directory / CONFIG),
        sandbox=_text(directory.parents[1] / "network/sandboxes" / f"{directory.name}.json"),
        created_at=dt.datetime.fromtimestamp(_changed_at(directory), dt.UTC),
    )
    return record_recovery.salvage_record(
        directory.name, found, RecordCorruption(error=error, unread=unread)
    )


def _remains(directory: Path, pattern: str) -> list[Path]:
    """Return the files of a damaged container. If none can be listed, the daemon starts without."""
    try:
        return sorted(lookup.glob(directory, pattern))
    except OSError:
        return []


def _read_state(directory: Path) -> ContainerState:
    """Return the container's state.

    A corrupt file is renamed. Lost parts of the state are determined again, or are not needed.
    """
    path = directory / STATE
    try:
        return state_files.decode(path.read_bytes(), ContainerState)
    except FileNotFoundError:
        return ContainerState()
    except state_files.CorruptFile as error:
        text = _text(path)
        if text:
            try:
                state_files.quarantine(
                    path, error, "Nothing to do: the container's status is determined again."
                )
            except OSError as failure:
                _log.error("cannot put %s aside: %s", path, failure)
        return record_recovery.salvage_state(text)
    except OSError as error:
        if error.errno in _SHORTAGES:
            raise
        _log.error("cannot read %s: %s", path, error)
        return record_recovery.salvage_state("")


def _changed_at(directory: Path) -> float:
    try:
        return directory.stat().st_mtime
    except OSError:
        return 0.0


def _text(path: Path) -> str:
    """Return the text of a file, or "" if the file cannot be read."""
    try:
        return path.read_bytes().decode(errors="replace")
    except OSError:
        return ""
