"""Lets an image's files in a volume follow the image. Its methods block: call them in a thread.

Only the paths of images are looked at, so uploads cost no time. Each change is noted in the record
before it is made, so after a crash the next call finds out what has happened.
"""

import contextlib
import logging
import os
import posixpath
import stat
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from msgspec.structs import replace

from worker.volumes.image_files import bytecode_caches, file_stamps, pid_files
from worker.volumes.image_files.file_kinds import FileKind
from worker.volumes.image_files.image_file_access import ImageFileAccess
from worker.volumes.image_files.image_tree import (
    NEW_VOLUME,
    ImagePath,
    ImageTree,
    attributes,
    copy_with_versions,
    open_tree,
)
from worker.volumes.image_files.written_databases import (
    WrittenDatabases,
    is_unknown_part,
    main_file,
)
from worker.volumes.populate_from_image import is_empty
from worker.volumes.project_files import project_file_record
from worker.volumes.project_files import project_file_rules as rules
from worker.volumes.project_files.project_file_record import REMOVAL, Entry, Record, Summary
from worker.volumes.project_files.project_file_rules import Action

_DELETED_MAX = 2000  # entries of paths that the volume no longer has

log = logging.getLogger(__name__)


class ImageFiles:
    """The volume whose files are in `data`. Hold its lock. All methods raise OSError."""

    def __init__(self, data: Path) -> None:
        self._data = data
        self._volume = ImageFileAccess(data)
        self._record_path = data.with_name(project_file_record.FILE_NAME)
        self.summary: Summary = project_file_record.read_summary(self._record_path)

    @property
    def record(self) -> Record:
        """The whole record. Its first use reads it."""
        if not isinstance(self.summary, Record):
            self.summary = project_file_record.read(self._record_path)
        return self.summary

    def _note(self, record: Record) -> None:
        """Store a record that can be recomputed.

        A failed write is only logged, so that a task can start on a full disk.
        """
        if record == self.record:
            return
        self.summary = record
        try:
            project_file_record.write(self._record_path, record)
        except OSError as error:
            log.warning("cannot write %s: %s", self._record_path, error)

    def note_copy(self, image: ImagePath, versions: Mapping[str, str], earlier: Record) -> None:
        """Note that the empty volume has got `versions` from `image`. It continues `earlier`."""
        entries = {
            path: _after_copy(entry, versions.get(path, ""))
            for path, entry in earlier.entries.items()
        }
        for path, version in versions.items():
            if path not in entries:
                entries[path] = rules.after_write(Entry(), version)
        entries = _with_few_deleted(entries)
        earlier = replace(earlier, conflicts=(), added_since_conflict=(), held_back=())
        self._note(replace(earlier, entries=entries, image=image.image_id, mount_points=()))

    def fill(self, image: ImagePath, earlier: "ImageFiles") -> set[int]:
        """Copy `image` into a new directory that no task has yet. Return its `checked`."""
        versions = copy_with_versions(image, self._data) or {"": NEW_VOLUME}
        self.note_copy(image, versions, earlier.record)
        stamps = file_stamps.read_all(self._volume)
        if len(stamps) == len(versions) - 1:  # the record has each path, and the top
            stamps.add(self._record_stamp(()))
        return stamps

    def note_following(self, follows_image: bool) -> None:
        if follows_image != self.summary.follows_image:
            self._note(replace(self.record, follows_image=follows_image))

    def find_origin(self, used: Sequence[ImagePath], others: Sequence[ImagePath]) -> None:
        """Make the record of a volume that has none from the image that it resembles most.

        Containers have had the volume with the images `used`. A file of the `others` also has to
        have the same time to count. A file that is in none of them counts as written.
        """
        best = _as_written({"": NEW_VOLUME})
        best_score = None
        for image in (*used, *others):
            if not any(self._writes(best, self.record.mount_points or ())):
                break
            try:
                with open_tree(image) as tree:
                    equal, missing = self._compare(tree, needs_time=image not in used)
                    score = len(equal), -missing
                    if (equal or image in used) and (best_score is None or score > best_score):
                        best_score = score
                        best = _as_written(tree.versions())
            except FileNotFoundError:
                continue  # the image has just been removed
        self._note(replace(self.record, entries=best, image=rules.UNKNOWN))

    def _compare(self, tree: ImageTree, *, needs_time: bool) -> tuple[set[str], int]:
        """Return the files of `tree` that the volume has, and the number of paths that it lacks."""
        equal = set()
        missing = 0
        for path, original in tree.stats.items():
            present = self._volume.info(path)
            if present is None:
                missing += 1
                continue
            if stat.S_ISDIR(original.st_mode) or present.st_size != original.st_size:
                continue
            if needs_time and present.st_mtime_ns // 10**9 != original.st_mtime_ns // 10**9:
                continue
            digest = tree.digest(path)
            if self._volume.digest_among(path, [digest]) == digest:
                equal.add(path)
        return equal, missing

    def is_written(
        self, targets: Iterable[str], checked: set[int], *, is_final: bool = False
    ) -> bool:
        """Say whether a task has added, changed or deleted a path. Mounts are at `targets`.

        `checked` gets the stamps of a volume without writes. While they stay the same, neither
        files nor entries are read. With `is_final`, no doubt may remain, as before a deletion.
        """
        mount_points = self.summary.mount_points
        if mount_points is None:
            mount_points = _with_parents(targets)
        stamps = {self._record_stamp(mount_points)}

        def is_checked(stamp: int, info: os.stat_result) -> bool:
            stamps.add(stamp)
            return stamp in checked and not (is_final and file_stamps.may_hide_write(info))

        try:
            if stamps <= checked:
                count = file_stamps.count_known(self._volume, checked, is_final=is_final)
                if count == len(checked) - 1:
                    return False
            if any(self._writes(self.record.entries, mount_points, is_checked)):
                return True
        except FileNotFoundError:  # a running task has just deleted or renamed it
            return True
        checked.clear()
        checked.update(stamps)
        return False

    def _record_stamp(self, mount_points: tuple[str, ...]) -> int:
        with contextlib.suppress(FileNotFoundError):
            info = self._record_path.stat()  # its exchange in a split changes only the ctime
            return hash((mount_points, self.summary.image, info.st_ino, info.st_mtime_ns))
        return hash(mount_points)

    def _writes(
        self,
        entries: Mapping[str, Entry],
        mount_points: Collection[str],
        is_checked: Callable[[int, os.stat_result], bool] = lambda *_: False,
    ) -> Iterator[str]:
        """Yield the paths that a task has added or changed, and then those that it has deleted.

        `is_checked` gets each path's stamp, and says whether it was found unchanged before.
        """
        unseen = {
            path for path, entry in entries.items() if entry.settled and not entry.is_released
        }
        unseen.discard("")
        directories = [""]
        while directories:
            directory = directories.pop()
            with self._volume.open(directory, stat.S_IFDIR) as fd:
                if fd is None:
                    yield directory
                    continue
                with os.scandir(fd) as children:
                    for child in children:
                        path = rules.join(directory, child.name)
                        try:
                            info = child.stat(follow_symlinks=False)
                        except FileNotFoundError:
                            continue  # if it was the image's, it stays unseen
                        is_known = is_checked(file_stamps.stamp(directory, child.name, info), info)
                        if not _is_no_data(path, info, mount_points):
                            entry = entries.get(path)
                            if entry is None or not (is_known or self._has(fd, path, entry)):
                                yield path
                        unseen.discard(path)
                        if stat.S_ISDIR(info.st_mode):
                            directories.append(path)
        for path in sorted(unseen, reverse=True):
            if not (bytecode_caches.is_cache(path) or path.endswith(pid_files.ENDING)):
                yield path

    def _has(self, parent: int, path: str, entry: Entry) -> bool:
        return rules.is_as_written(entry, self._volume.digest_in(parent, path, entry.settled))

    def take_writes(self, other: "ImageFiles", mounted: Collection[str]) -> bool:
        """Apply the writes in `other` to this volume. Return False if some were skipped.

        A path is skipped if tasks have written to it here, too, or if it is `mounted`.
        """
        paths = list(other._writes(other.record.entries, other.record.mount_points or ()))
        expected = {}
        conflicts = set()
        for path in paths:
            ours = None if self._volume.is_unfinished(path) else self._volume.info(path)
            theirs = other._volume.info(path)
            self._volume.clean_up_beside(path)
            if ours and theirs:
                are_directories = stat.S_ISDIR(ours.st_mode) and stat.S_ISDIR(theirs.st_mode)
                if are_directories or os.path.samestat(ours, theirs):
                    continue
            entry = self.record.entries.get(path, Entry())
            present = self._volume.digest_among(path, [entry.settled])
            if path not in mounted and (not ours or rules.is_as_written(entry, present)):
                expected[path] = present
            elif theirs:
                conflicts.add(main_file(path))
        mixed = self._mixed_directories(other._volume, paths, expected.keys())
        for path, present in expected.items():
            if main_file(path) in conflicts or posixpath.dirname(path) in mixed:
                continue
            if not self._take(other._volume, path, present):
                conflicts.add(main_file(path))
        self._volume.sync_changes()
        return not (conflicts or mixed)

    def _mixed_directories(
        self, other: ImageFileAccess, written: Iterable[str], taken: Collection[str]
    ) -> set[str]:
        """Return where the paths `taken` from `other` would be only a part of a database."""

        def is_left_out(path: str) -> bool:
            if path in taken or not any(is_unknown_part(v, path) for v in (self._volume, other)):
                return False
            ours, theirs = self._volume.info(path), other.info(path)
            return not (ours and theirs and os.path.samestat(ours, theirs))

        directories = {posixpath.dirname(path) for path in written if is_unknown_part(other, path)}
        return {
            directory
            for directory in directories
            for name in {*self._volume.names(directory), *other.names(directory)}
            if is_left_out(rules.join(directory, name))
        }

    def _take(self, other: ImageFileAccess, path: str, present: str) -> bool:
        info = other.info(path)
        if info is None:
            self._volume.delete(path, present)
            return True
        for directory in (*rules.parents(path), path):
            if (original := other.info(directory)) and stat.S_ISDIR(original.st_mode):
                version = " ".join((rules.DIRECTORY, *attributes(original)))
                self._volume.add_directory(directory, version)
        if stat.S_ISDIR(info.st_mode):
            return self._volume.digest(path) == rules.DIRECTORY
        return present != rules.DIRECTORY and self._volume.link_from(other, path, present)

    def reset_pid_files(self, image: ImagePath) -> None:
        """Leave only the PID files of `image`. No task may run on the volume."""
        stale = pid_files.stale(self._volume, self.record.entries)
        if not stale.keys().isdisjoint(self.record.entries):
            with open_tree(image) as tree:
                for path in stale.keys() & tree.stats.keys():
                    if pid_files.is_pid_file(path, tree.stats[path]):
                        self._put_back(tree, path, stale.pop(path))
        for path, present in stale.items():
            if present != rules.MISSING:
                self._volume.delete(path, present)
        self._volume.sync_changes()

    def _put_back(self, tree: ImageTree, path: str, present: str) -> None:
        """A server without root may write to the image's file, but be unable to create one."""
        entry = self.record.entries.get(path, Entry())
        version = " ".join((tree.digest(path), *attributes(tree.stats[path])))
        with self._volume.batch(1):
            self._volume.stage(tree, [path], keeps_times=True)
            if self._volume.copy(tree, path, present, entry.settled, version):
                entries = {**self.record.entries, path: rules.after_write(entry, version)}
                self._note(replace(self.record, entries=entries))

    def drop_mount_points(self, earlier: Collection[str], mounted: Collection[str]) -> None:
        """Delete the mount points that Shoal has created, unless they are `mounted` or filled.

        Before 0.8.0 they were not recorded. Then the targets of `earlier` mounts count.
        """
        points = self.summary.mount_points
        if points is None:
            if not earlier:
                return
            points = tuple(filter(self._may_be_mount_point, _with_parents(earlier)))
        for path in sorted(set(points).difference(mounted), reverse=True):
            self._volume.delete_if_empty(path)
        self._volume.sync_changes()
        self._note_mount_points(set(points).intersection(_with_parents(mounted)))

    def _note_mount_points(self, points: set[str]) -> None:
        if tuple(sorted(points)) != self.summary.mount_points:
            self._note(replace(self.record, mount_points=tuple(sorted(points))))

    def _may_be_mount_point(self, path: str) -> bool:
        if self.record.entries.get(path, Entry()).settled:
            return False
        # A database may need an empty directory that it has created itself.
        return self.record.follows_image or self._volume.digest(path) != rules.DIRECTORY

    def note_mount_points(self, targets: Collection[str]) -> None:
        """Note the paths that the start of a container with mounts at `targets` will create."""
        if targets:
            points = {path for path in _with_parents(targets) if not self._volume.info(path)}
            self._note_mount_points(points.union(self.summary.mount_points or ()))

    def follow(self, image: ImagePath, mounted: Collection[str] = ()) -> None:
        """Make the paths that no task has changed like those of `image`.

        Running containers have mounts at `mounted`, which they would lose with these paths.
        """
        is_restored = any(entry.is_restored for entry in self.record.entries.values())
        if self.record.image == image.image_id and not is_restored:
            return
        entries = {path: self._recover(path, entry) for path, entry in self.record.entries.items()}
        bytecode_caches.drop(self._volume, entries, mounted)
        settled = {path for path, entry in entries.items() if entry.settled}
        with open_tree(image) as tree:
            wanted = tree.versions()
            self._find_conflicts(entries, wanted)
            paths = sorted(_removable(self.record, settled, wanted), reverse=True)
            paths += [path for path in wanted if entries.get(path, Entry()).settled != wanted[path]]
            free = [path for path in paths if path not in mounted]
            self._merge(tree, wanted, entries, free)
        self._volume.sync_changes()
        entries = _with_few_deleted(entries)
        image_id = image.image_id if free == paths else rules.UNKNOWN
        self._note(replace(self.record, entries=entries, image=image_id))

    def _find_conflicts(self, entries: Mapping[str, Entry], wanted: Mapping[str, str]) -> None:
        """Put the conflicts with the versions `wanted` into the record, for its next write."""
        conflicts = tuple(
            path
            for path, entry in entries.items()
            if path in wanted and rules.digest_of(wanted[path]) != rules.digest_of(entry.settled)
            if self._is_edited_text(path, entry, wanted[path])
        )
        settled = {path for path, entry in entries.items() if entry.settled}
        added = wanted.keys() - settled if conflicts else set()
        if conflicts and set(conflicts).issubset(self.record.conflicts):
            added |= settled.intersection(self.record.added_since_conflict)
        self.summary = replace(
            self.record, conflicts=conflicts, added_since_conflict=tuple(sorted(added))
        )

    def edited_texts(self) -> list[str]:
        """Return the image's text files that a task has changed."""
        entries = self.record.entries
        return [path for path, entry in entries.items() if self._is_edited_text(path, entry)]

    def _is_edited_text(self, path: str, entry: Entry, wanted: str = "") -> bool:
        """Other files, such as a database that the image has seeded, are meant to differ."""
        if not entry.settled or bytecode_caches.is_cache(path):
            return False
        info = self._volume.info(path)
        if info is None or not stat.S_ISREG(info.st_mode) or pid_files.is_pid_file(path, info):
            return False
        if self._volume.kind(path) not in (FileKind.TEXT, FileKind.EMPTY):
            return False
        versions = (entry.settled, wanted)
        return self._volume.digest_among(path, versions) not in map(rules.digest_of, versions)

    def is_outdated(self, image: ImagePath) -> bool:
        """Say whether `image` has other files than the image that the volume has followed."""
        if self.summary.image == image.image_id:
            return False
        settled = {path: e.settled for path, e in self.record.entries.items() if e.settled}
        with open_tree(image) as tree:
            return tree.versions() != settled

    def hides_files_of(self, image: ImagePath) -> bool:
        """Say whether the volume lacks a file of `image`, or has another in its place."""
        with open_tree(image) as tree:
            equal, _ = self._compare(tree, needs_time=False)
            return len(equal) < sum(not stat.S_ISDIR(info.st_mode) for info in tree.stats.values())

    def _recover(self, path: str, entry: Entry) -> Entry:
        """Return the entry of a path after a crash or a restore."""
        if not (entry.pending or entry.is_restored):
            return entry
        present = self._volume.digest_among(path, (entry.pending, *entry.digests))
        if entry.is_restored:
            if present == rules.MISSING:  # the backup may be older than the file
                return Entry(digests=entry.digests)
            if present in entry.digests and present != rules.digest_of(entry.settled):
                return Entry(settled=present, digests=entry.digests)
            return replace(entry, is_restored=False)
        self._volume.clean_up_beside(path)
        if present == rules.digest_of(entry.pending) == rules.digest_of(entry.settled):
            self._volume.merge_attributes(path, entry.settled, entry.pending)
        elif present == rules.digest_of(entry.pending) == rules.DIRECTORY:
            self._volume.merge_attributes(path, "", entry.pending)
        return rules.after_crash(entry, present)

    def _merge(
        self, tree: ImageTree, wanted: dict[str, str], entries: dict[str, Entry], paths: list[str]
    ) -> None:
        """Bring `paths` up to date, in the volume and in `entries`."""
        changes = []
        for path in paths:
            entry = entries.setdefault(path, Entry())
            version = wanted.get(path, REMOVAL)
            present = self._volume.digest_among(path, (entry.settled, version))
            if _is_due(entry, present, version):
                changes.append((path, present, version))
            elif version == REMOVAL and present == rules.MISSING:
                entries[path] = Entry(settled=entry.settled, is_released=True)
        is_written = bool(changes) and self.is_written((), set())
        held_back = self._parts_of_databases(tree, entries, changes) if is_written else set()
        self.summary = replace(self.record, held_back=tuple(sorted(held_back)))
        changes = [change for change in changes if change[0] not in held_back]
        pending = {path: replace(entries[path], pending=version) for path, _, version in changes}
        copies = [path for path, present, version in changes if _needs_copy(present, version)]
        with self._volume.batch(len(changes)):
            # Caches of compiled code and templates are renewed only if their sources look newer.
            self._volume.stage(tree, copies, keeps_times=not is_written)
            if pending:
                self.summary = replace(self.record, entries=entries | pending, image=rules.UNKNOWN)
                project_file_record.write(self._record_path, self.record)
            for path, present, version in changes:
                entries[path] = self._change(tree, path, entries[path], present, version)

    def _parts_of_databases(
        self, tree: ImageTree, entries: Mapping[str, Entry], changes: Iterable[tuple[str, str, str]]
    ) -> set[str]:
        """Return the paths of those `changes` that would alter a written database."""
        databases = WrittenDatabases(self._volume, entries)
        return {
            path
            for path, present, version in changes
            if present != rules.digest_of(version) and not bytecode_caches.is_cache(path)
            if databases.include(path, tree)
        }

    def _change(self, tree: ImageTree, path: str, entry: Entry, present: str, wanted: str) -> Entry:
        """Change one path, unless a running task has done so meanwhile. Return its new entry."""
        digest = rules.digest_of(wanted)
        if present == digest:
            self._volume.merge_attributes(path, entry.settled, wanted)
            return rules.after_write(entry, wanted)
        if present != rules.MISSING and (wanted == REMOVAL or rules.DIRECTORY in (present, digest)):
            if not self._volume.delete(path, present):
                return entry
            entry = Entry(digests=entry.digests)  # a restore may bring it back
            present = rules.MISSING
        if wanted == REMOVAL:
            return entry
        if digest == rules.DIRECTORY:
            is_done = self._volume.add_directory(path, wanted)
        else:
            is_done = self._volume.copy(tree, path, present, entry.settled, wanted)
        return rules.after_write(entry, wanted) if is_done else entry


def populate(data: Path, image: ImagePath, *, is_in_use: bool) -> None:
    """Copy the files of `image` into a kept volume, if that is empty. Raises OSError."""
    if not is_empty(data):
        return
    files = ImageFiles(data)
    if is_in_use and files.summary.follows_image:
        return  # the new task gets its files when it starts
    before = data.stat()
    versions = copy_with_versions(image, data)
    if versions is None:
        return
    files.note_copy(image, versions, files.record)
    # An entry point may have given the directory to a server that saves only when it stops.
    if is_in_use and before.st_uid and not data.stat().st_uid:
        os.chown(data, before.st_uid, before.st_gid)


def _is_no_data(path: str, info: os.stat_result, mount_points: Collection[str]) -> bool:
    if path in mount_points and (stat.S_ISDIR(info.st_mode) or not info.st_size):
        return True
    return bytecode_caches.is_cache(path) or pid_files.is_pid_file(path, info)


def _after_copy(entry: Entry, version: str) -> Entry:
    """Return the entry of a path in a new copy, which has `version` there, or nothing."""
    if not version:
        return Entry(digests=entry.digests)
    new = rules.after_write(entry, version)
    return entry if new == entry else new  # most are the same, and then need no further memory


def _removable(record: Record, settled: set[str], wanted: Mapping[str, str]) -> set[str]:
    """Return the paths of earlier images that may be deleted.

    After a conflict, most of them stay, because an edited page may still need the old scripts.
    """
    removed = settled - wanted.keys()
    if not record.conflicts:
        return removed
    files = {path for path in wanted if rules.digest_of(wanted[path]) != rules.DIRECTORY}
    in_the_way = {path for path in removed if not files.isdisjoint(rules.parents(path))}
    caches = filter(bytecode_caches.is_cache, removed)
    return removed.intersection(record.added_since_conflict).union(in_the_way, caches)


def _is_due(entry: Entry, present: str, wanted: str) -> bool:
    """Say whether a path has to change. In a conflict, what the task has written stays."""
    if wanted == REMOVAL:
        return rules.decide_removal(entry, present, "volume") is Action.DELETE
    action = rules.decide_update(entry, present, wanted, "volume")
    if action is Action.SET_ATTRIBUTES:
        return rules.is_as_written(entry, present)
    return action is Action.WRITE


def _needs_copy(present: str, wanted: str) -> bool:
    return rules.digest_of(wanted) not in (present, REMOVAL, rules.DIRECTORY)


def _with_few_deleted(entries: dict[str, Entry]) -> dict[str, Entry]:
    deleted = [path for path, entry in entries.items() if not entry.settled]
    forgotten = set(deleted[:-_DELETED_MAX])
    return {path: entry for path, entry in entries.items() if path not in forgotten}


def _as_written(versions: Mapping[str, str]) -> dict[str, Entry]:
    return {path: rules.after_write(Entry(), version) for path, version in versions.items()}


def _with_parents(paths: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted({part for path in paths for part in (*rules.parents(path), path)}))
