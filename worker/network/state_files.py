"""Keeps the network state that must survive a restart of the daemon, as small files with copies.

Records are replaced by renaming, so a killed daemon never leaves half a record. Most of them
describe kernel state, which a crash of the machine removes anyway, so they are not synced to the
disk. Only what a user created is synced (`sync`).

    ID.json, ID.json.copy     a record, in the format of `common/disk/state_files.py`
    ID.json.damaged           a record that cannot be read; an admin can repair it
    ID.json.lost              empty; says that the kernel state of a corrupt record must stay
"""

import logging
import os
import re
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import TypeVar

import msgspec

from common.disk import atomic_files, state_files

T = TypeVar("T", bound=msgspec.Struct)
log = logging.getLogger(__name__)

_END, _LOST = ".json", ".json.lost"
_RECORDS = (_END, _END + state_files.COPY)
_DAMAGED = re.compile(r"(.+)\.json(\.copy)?\.damaged(-\d+)?")
_REPAIR = (
    "To use it again, repair it, remove its field crc32, give it back its name and restart shoald"
)
_REMEDIES = {
    "sandboxes": "Its container continues to run. Restart the container: "
    "until then, it resolves no names, and its published ports may not be reached.",
    "overlays": "It is created again from the data of the managers.",
    "networks": f"Containers that use the network continue to run. {_REPAIR}. If you do not "
    "need the network any more, move the file away.",
    "configs": f"Networks that were made from it stay. {_REPAIR}; or create it again.",
    "state": "The managers send this data again.",
}


class JsonFileStore:
    """A directory of records: DIRECTORY/KIND/ID.json."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._uncopied: dict[Path, bytes] = {}

    def put(
        self,
        kind: str,
        name: str,
        record: msgspec.Struct,
        *,
        sync: bool = False,
        copy_later: bool = False,
    ) -> None:
        """Write a record.

        With `copy_later`, its copy is written by `write_backup_copies`, to save time now.
        """
        place, data = self._place(kind, name), state_files.encode(record)
        self._uncopied.pop(place, None)
        place.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        if copy_later:
            atomic_files.replace(place, data, sync=sync)
            self._uncopied[place] = data
        elif place.exists():
            state_files.replace(place, data, sync=sync)
        else:
            state_files.create(place, data, sync=sync)

    def write_backup_copies(self) -> None:
        """Write the copies that `put` has delayed.

        Call this on the thread that calls `put` with `copy_later`.
        """
        while self._uncopied:
            place, data = self._uncopied.popitem()
            try:
                atomic_files.replace(_copy_of(place), data, sync=False)
            except OSError as error:  # The record itself exists, so a missing copy is no error.
                log.warning("cannot write the copy of %s: %s", place, error)

    def remove(self, kind: str, name: str, *, sync: bool = False) -> None:
        """Remove a record and its copy; no error if there is none."""
        place = self._place(kind, name)
        self._uncopied.pop(place, None)
        state_files.remove(place)
        self._mark(kind, name).unlink(missing_ok=True)
        if sync:
            atomic_files.sync_directory(place.parent)

    def try_remove(self, kind: str, name: str) -> None:
        """Remove a record whose kernel state is gone. If the disk refuses, only log a warning.

        The next start then finds the record again.
        """
        try:
            self.remove(kind, name)
        except OSError as error:
            log.warning("cannot remove %s: %s", self._place(kind, name), error.strerror)

    def get(self, kind: str, name: str, of: type[T]) -> T | None:
        """Return a record, or None if neither the record nor its copy can be used.

        If the record is corrupt, and there is no good copy, the files are renamed, and ID.json.lost
        is created. Raises OSError if the disk cannot be read.
        """
        place = self._place(kind, name)

        def parse(data: bytes) -> T:
            return state_files.decode(data, of)

        try:
            return state_files.read(place, parse)
        except FileNotFoundError:
            return None
        except state_files.CorruptFile as error:
            self._mark(kind, name).touch()
            for path in (place, _copy_of(place)):
                if path.exists():
                    state_files.quarantine(path, error, _REMEDIES[kind])
            return None
        except OSError as error:
            return _from_copy(place, parse, error)

    def load_all(self, kind: str, of: type[T]) -> dict[str, T]:
        """Return all readable records of `kind`, by id.

        For unreadable records, see `unreadable_ids`.
        """
        found: dict[str, T] = {}
        for name in sorted(self._names(kind, _RECORDS)):
            try:
                record = self.get(kind, name, of)
            except OSError as error:
                log.error("cannot read %s, but it may be good: %s", self._place(kind, name), error)
            else:
                if record is not None:
                    found[name] = record
        return found

    def unreadable_ids(self, kind: str, found: Collection[str]) -> set[str]:
        """Return the ids of records that cannot be read.

        `found` has the ids that `load_all` returned.

        The kernel state of these records must stay until `remove` is called, or until a user moves
        the corrupt file away. If a user has moved it away, this call removes the file ID.json.lost.
        """
        damaged = {found[1] for found in map(_DAMAGED.fullmatch, self._files(kind)) if found}
        marked = self._names(kind, (_LOST,))
        for name in marked - damaged:
            self._mark(kind, name).unlink(missing_ok=True)
        return (marked & damaged | self._names(kind, _RECORDS)) - set(found)

    def _names(self, kind: str, ends: Sequence[str]) -> set[str]:
        """Return the ids from all file names that end with one of `ends`."""
        files = self._files(kind)
        return {name.removesuffix(end) for end in ends for name in files if name.endswith(end)}

    def _files(self, kind: str) -> list[str]:
        """Return the names of all files in the directory of `kind`, except unfinished ones."""
        try:
            return [name for name in os.listdir(self._directory / kind) if name[0] != "."]
        except FileNotFoundError:
            return []

    def _mark(self, kind: str, name: str) -> Path:
        return self._directory / kind / f"{name}{_LOST}"

    def _place(self, kind: str, name: str) -> Path:
        return self._directory / kind / f"{name}{_END}"


def _from_copy(place: Path, parse: Callable[[bytes], T], error: OSError) -> T:
    """Return the value from the copy of `place`.

    Raises `error`, the error of the original file, if the copy cannot be read either.
    """
    try:
        value = parse(_copy_of(place).read_bytes())
    except (OSError, state_files.CorruptFile):
        raise error from None
    log.error("cannot read %s (%s); using its copy instead. Check the disk", place, error)
    return value


def _copy_of(place: Path) -> Path:
    return place.with_name(place.name + state_files.COPY)
