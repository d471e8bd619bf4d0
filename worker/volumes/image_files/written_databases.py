"""Finds the files that belong to a database that a task has written. Its methods block.

A database of several files is corrupt, or loses rows, if one of them comes from another copy.
SQLite names its journals after its main file. Of any other format, all that is known is that its
files are binaries in one directory.
"""

import posixpath
import re
from collections.abc import Mapping

from worker.volumes.image_files.file_kinds import FileKind
from worker.volumes.image_files.image_file_access import ImageFileAccess
from worker.volumes.image_files.image_tree import ImageTree
from worker.volumes.project_files import project_file_rules as rules
from worker.volumes.project_files.project_file_record import Entry
from worker.volumes.single_path_restore import JOURNALS

_SQLITE_ENDING = re.compile(r"(?<=[^/])-(wal|shm|journal)\Z")


def main_file(path: str) -> str:
    """Return the database of which `path` is a journal by its name, or else `path`."""
    return _SQLITE_ENDING.sub("", path)


class WrittenDatabases:
    """The databases in `volume`, whose record has `entries`. Valid until the volume changes."""

    def __init__(self, volume: ImageFileAccess, entries: Mapping[str, Entry]) -> None:
        self._volume = volume
        self._entries = entries
        self._has_unknown: dict[str, bool] = {}  # by directory

    def include(self, path: str, image: ImageTree) -> bool:
        """Say whether `path` is a part of one, or would become so with the version of `image`."""
        main = main_file(path)
        kinds = {self._volume.kind(path), image.kind(path)}
        is_journal = main != path and kinds.isdisjoint((FileKind.TEXT, FileKind.STANDALONE))
        if (is_journal or FileKind.SQLITE in kinds) and self._has_rows(main):
            return True
        if is_journal:  # it stays or changes with its database, which may be encrypted
            kinds = {self._volume.kind(main), image.kind(main)} - {FileKind.EMPTY} or kinds
        return FileKind.UNKNOWN in kinds and self._has_written_unknown(posixpath.dirname(path))

    def _has_rows(self, main: str) -> bool:
        """SQLite's readers create an empty journal and `-shm`, too, so those do not count."""
        journals = (main + ending for ending in JOURNALS)
        return self._is_written(main) or any(
            self._volume.kind(path) is FileKind.UNKNOWN and self._is_written(path)
            for path in journals
        )

    def _has_written_unknown(self, directory: str) -> bool:
        if directory not in self._has_unknown:
            paths = (rules.join(directory, name) for name in self._volume.names(directory))
            self._has_unknown[directory] = any(
                is_unknown_part(self._volume, path) and self._is_written(path) for path in paths
            )
        return self._has_unknown[directory]

    def _is_written(self, path: str) -> bool:
        entry = self._entries.get(path, Entry())
        present = self._volume.digest_among(path, [entry.settled])
        if present == rules.MISSING:
            return bool(entry.settled) and not entry.is_released
        return present != rules.DIRECTORY and not rules.is_as_written(entry, present)


def is_unknown_part(volume: ImageFileAccess, path: str) -> bool:
    """Say whether `path` is a binary of unknown format, and no journal of SQLite."""
    if volume.kind(path) is not FileKind.UNKNOWN:
        return False
    main = main_file(path)
    return main == path or volume.kind(main) is not FileKind.SQLITE
