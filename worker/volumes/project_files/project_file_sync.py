"""Copies the files of a project into a volume. Its functions block: call them in a thread.

Shoal replaces or deletes only what the volume's record says that it has written. Each change is
noted in the record before it is made, so after a crash the next call finds out what has happened.
"""

import errno
import posixpath
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

from msgspec.structs import replace

from common.model.project_mounts import ConflictChoice, ProjectFile, Side
from worker.volumes.project_files import project_file_marks as marks
from worker.volumes.project_files import project_file_record
from worker.volumes.project_files import project_file_rules as rules
from worker.volumes.project_files.project_file_access import VolumeAccess
from worker.volumes.project_files.project_file_record import REMOVAL, Entry
from worker.volumes.project_files.project_file_rules import Action
from worker.volumes.project_files.project_file_survey import children_by_directory, survey

_OBEYED_MAX = 1000
_DELETED_MAX = 10_000  # entries of paths that Shoal has deleted
_OPEN_DIRECTORY = ProjectFile("", None, 0o755)


def sync(
    volume: Path,
    subpath: str,
    files: Iterable[ProjectFile],
    owner: tuple[int, int],
    mounted: Collection[str] = (),
    *,
    record: Path,
    removed: Sequence[str] = (),
    choices: Sequence[ConflictChoice] = (),
) -> list[str]:
    """Create `subpath` in `volume`, and bring its project files up to date. Raises OSError.

    Return the paths in the volume at which an edit or removal was not applied. `record` is the path
    of the volume's record. The subpaths in `mounted` are not deleted.
    """
    access = VolumeAccess(volume, owner)
    wanted = rules.wanted_files(subpath, files)
    top = wanted[subpath]
    has_work = len(wanted) > 1 or top != _OPEN_DIRECTORY
    if top.data is not None and not subpath:
        raise OSError(errno.EISDIR, "a single file needs a subpath")
    if not _make_mount_point(access, subpath, top):
        return [subpath] if has_work else []
    if not has_work and not removed:
        access.take_over(subpath, top, [])
        return []
    return _Sync(access, record, subpath, wanted, mounted).run(removed, choices)


def _make_mount_point(access: VolumeAccess, subpath: str, top: ProjectFile) -> bool:
    """Create the directories of a mount. Return False if something is in their way."""
    outer = ["", *rules.parents(subpath)] if subpath else []
    if not all(access.make_directory(path, _OPEN_DIRECTORY) for path in outer):
        return False
    return top.data is not None or access.make_directory(subpath, top)


class _Sync:
    """One update of one mount."""

    def __init__(
        self,
        volume: VolumeAccess,
        record_path: Path,
        subpath: str,
        wanted: dict[str, ProjectFile],
        mounted: Collection[str],
    ) -> None:
        self._volume = volume
        self._record_path = record_path
        self._subpath = subpath
        self._wanted = wanted
        self._mounted = mounted
        self._stored = project_file_record.read(record_path)
        self._entries = dict(self._stored.entries)
        self._choices: list[ConflictChoice] = []
        self._conflicts: set[str] = set()

    def run(self, removed: Sequence[str], choices: Sequence[ConflictChoice]) -> list[str]:
        obeyed = self._stored.obeyed
        all_ids = tuple(dict.fromkeys((*obeyed, *(choice.id for choice in choices))))[-_OBEYED_MAX:]
        if self._stored.has_lost_choices and self._subpath not in self._entries:
            obeyed = all_ids
        self._choices = [choice for choice in choices if choice.id not in obeyed]
        self._recover()
        unwanted = self._unwanted_paths(removed)
        present = {path: self._volume.digest(path) for path in (*unwanted, *self._wanted)}
        self._entries |= survey(self._volume, self._entries, self._wanted, present)
        actions = {path: self._decide(path, present[path]) for path in present}
        self._store(self._with_pending(actions), obeyed)
        for path, action in actions.items():
            if path in self._wanted:
                self._update(path, action, present[path])
            else:
                self._remove(path, action, present[path])
        self._finish_directories()
        self._volume.sync_changes()
        self._store(self._kept_entries(), all_ids)
        return sorted(self._conflicts)

    def _recover(self) -> None:
        for path, entry in self._stored.entries.items():
            if entry.pending:
                self._volume.clean_up_beside(path)
                self._entries[path] = rules.after_crash(entry, self._volume.digest(path))
        self._volume.sync_changes()

    def _unwanted_paths(self, removed: Sequence[str]) -> list[str]:
        """Return the removed paths and the directories that they may leave empty, those last."""
        inner_paths = {path for name in removed for path in (name, *rules.parents(name))}
        paths = {rules.join(self._subpath, path) for path in inner_paths}
        named = {rules.join(self._subpath, name) for name in removed}
        return [
            path
            for path in sorted(paths - self._wanted.keys() - set(self._mounted), reverse=True)
            if path in named or self._volume.digest(path) == rules.DIRECTORY
        ]

    def _side(self, path: str) -> Side | None:
        return rules.chosen_side(path, self._subpath, self._choices)

    def _decide(self, path: str, present: str) -> Action:
        entry = self._entries[path]
        if path not in self._wanted:
            return rules.decide_removal(entry, present, self._side(path))
        if path == self._subpath and present == rules.MISSING:
            return Action.WRITE  # no task starts without the file that it mounts
        wanted = rules.version(path, self._wanted[path])
        return rules.decide_update(entry, present, wanted, self._side(path))

    def _with_pending(self, actions: dict[str, Action]) -> dict[str, Entry]:
        """Return the entries, with the changes that are about to be made."""
        entries = dict(self._entries)
        for path, action in actions.items():
            if action is Action.WRITE:
                pending = rules.version(path, self._wanted[path])
                entries[path] = replace(entries[path], pending=pending)
            elif action is Action.DELETE:
                entries[path] = replace(entries[path], pending=REMOVAL)
        return entries

    def _store(self, entries: dict[str, Entry], obeyed: tuple[str, ...]) -> None:
        record = replace(self._stored, entries=entries, obeyed=obeyed)
        if record != self._stored:
            project_file_record.write(self._record_path, record)
            self._stored = record

    def _kept_entries(self) -> dict[str, Entry]:
        empty = [p for p, e in self._entries.items() if e == Entry() and p not in self._wanted]
        forgotten = set(empty[:-_DELETED_MAX])
        return {path: entry for path, entry in self._entries.items() if path not in forgotten}

    def _remove(self, path: str, action: Action, present: str) -> None:
        if action is Action.SETTLE:
            self._entries[path] = Entry(settled=self._entries[path].settled, is_released=True)
        elif action is Action.DELETE and self._volume.delete(path, present):
            self._entries[path] = Entry()
        elif action is Action.KEEP:
            self._entries[path] = replace(self._entries[path], is_declined=False)
        elif present != rules.DIRECTORY:
            self._conflicts.add(path)

    def _update(self, path: str, action: Action, present: str) -> None:
        file = self._wanted[path]
        entry = self._entries[path]
        version = rules.version(path, file)
        if action is Action.WRITE and self._write(path, file, present):
            self._entries[path] = rules.after_write(entry, version)
            return
        if file.data is None and present == rules.DIRECTORY:
            self._volume.make_directory(path, file)  # a crash may have left it without its mode
        if action is Action.SET_ATTRIBUTES and file.data is None:
            self._volume.update_directory(path, file, entry.settled)
        elif action is Action.SET_ATTRIBUTES:
            self._volume.update_attributes(path, file)
        elif action is not Action.SETTLE and self._side(path) != "volume":
            self._conflicts.add(self._obstacle(path) or path)
            if action is Action.CONFLICT and not entry.settled:
                self._entries[path] = replace(entry, is_declined=True)
            return
        self._entries[path] = rules.after_settling(entry, present, version)

    def _write(self, path: str, file: ProjectFile, present: str) -> bool:
        """Put `file` in place of what has the digest `present`. Return whether it did."""
        if present == rules.MISSING and not self._make_parents(path):
            return False
        changes_type = present == rules.DIRECTORY or file.data is None
        if changes_type and present != rules.MISSING:
            if path in self._mounted or not self._volume.delete(path, present):
                return False
            present = rules.MISSING
        if file.data is None:
            return self._volume.make_directory(path, file)
        return self._volume.write(path, file, present)

    def _make_parents(self, path: str) -> bool:
        """Create the directories of `path` that the application has deleted."""
        obstacle = self._obstacle(path)
        if obstacle and self._side(obstacle) == "project" and obstacle not in self._mounted:
            self._volume.delete(obstacle, self._volume.digest(obstacle))
        parents = [parent for parent in rules.parents(path) if parent in self._wanted]
        return all(self._volume.make_directory(parent, self._wanted[parent]) for parent in parents)

    def _obstacle(self, path: str) -> str:
        """Return the file that stands where `path` needs a directory, or ""."""
        for parent in rules.parents(path):
            if self._volume.digest(parent) not in (rules.DIRECTORY, rules.MISSING):
                return parent
        return ""

    def _finish_directories(self) -> None:
        for directory, children in children_by_directory(self._wanted).items():
            ours = [p for p in children if self._entries[p].digests and not self._wanted[p].owner]
            self._volume.take_over(directory, self._wanted[directory], ours)
            mark = marks.UNFINISHED
            if self._conflicts.isdisjoint(children):
                each = (marks.entry_mark(posixpath.basename(p), self._wanted[p]) for p in children)
                mark = marks.directory_mark(directory, each)
            self._volume.mark_directory(directory, mark)
