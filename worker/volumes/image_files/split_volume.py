"""Gives a new task its own directory while an old one still runs on a volume without data.

Otherwise the old task would get the files of a release that may be broken. A mount stays with its
directory, so the two can be exchanged. The methods block: call them in a thread.

The old task is the one that has served first. That is not always the one that has started first:
a crash or a drain can bring the release that works to a node where its update already hangs.

volumes/NAME/split/_data       the directory that is not the volume's `_data`, beside its record
volumes/NAME/split/owners      the inode of the old directory, and the ids of its containers
volumes/NAME/split/untried     exists until the new task serves; has the first owners if none has
volumes/NAME/split/INODE.json  the record of that directory, during an exchange
"""

import contextlib
import enum
from collections.abc import Callable, Collection
from pathlib import Path

from common.disk import atomic_files, lookup
from common.disk.remove_tree import remove_tree
from worker.runtime import syscalls as sc
from worker.volumes.directories import DATA
from worker.volumes.image_files.image_file_sync import ImageFiles
from worker.volumes.image_files.image_tree import ImagePath
from worker.volumes.project_files.project_file_record import FILE_NAME


class Leftover(enum.Enum):
    """What the other directory has after `join`."""

    NOTHING = enum.auto()  # it is gone, or still in use
    AWAITS_RESTART = enum.auto()  # the old task's files, on which the new one has to start again
    DATA = enum.auto()  # files that the volume could not take: call `give_away`
    FAILED_ATTEMPT = enum.auto()  # those of a task that never served: call `replace_attempt`


class SplitVolume:
    """The volume whose files are in `data`. Hold its lock. All methods raise OSError.

    `checked` has the stamps for `ImageFiles.is_written`, by the inode of each directory.
    `remove` gets the directory of a split that has ended, and has to free its name.
    """

    def __init__(
        self,
        data: Path,
        checked: dict[str, set[int]] | None = None,
        remove: Callable[[Path], object] = remove_tree,
    ) -> None:
        self._data = data
        self._remove_directory = remove
        self._checked = {} if checked is None else checked
        self._directory = data.with_name("split")
        self._owners = self._directory / "owners"
        self._untried = self._directory / "untried"
        self.other = self._directory / DATA

    def split(
        self,
        image: ImagePath,
        owners: Collection[str],
        *,
        is_untried: bool = False,
        have_served: bool = True,
    ) -> None:
        """Leave the present directory to the containers `owners`, and make one from `image`.

        With `is_untried`, what is written to the new one is no data until `note_serving`. Unless
        the owners `have_served`, they keep their role only if they do so before the new task.
        """
        if lookup.exists(self._directory) or lookup.is_symlink(self._data) or self._data.is_mount():
            return
        self.other.mkdir(parents=True)
        self.other.chmod(0o755)
        stamps = ImageFiles(self.other).fill(image, earlier=ImageFiles(self._data))
        self._checked[_inode(self.other)] = stamps
        if is_untried:
            self._untried.write_text("" if have_served else " ".join(owners))
        atomic_files.sync_file_system(self.other)
        self._make_old(owners)

    def _make_old(self, owners: Collection[str]) -> None:
        """Leave the directory that is in place to `owners`, and put the other one there."""
        atomic_files.replace(self._owners, " ".join((_inode(self._data), *owners)).encode())
        self._exchange()

    def note_serving(self, container_id: str, running: set[str]) -> None:
        """Let the writes of one of the `running` containers count. Call `join` first."""
        if not self.is_untried():
            return
        owners, unserved = self.owners(), self._unserved()
        if container_id in owners:
            if unserved:
                atomic_files.replace(self._untried, b"")
        elif owners and owners == unserved and running - owners == {container_id}:
            self._make_old([container_id])
        else:
            self._untried.unlink()
            atomic_files.sync_directory(self._directory)

    def owners(self) -> set[str]:
        """Return the containers that have the old directory."""
        return set(self._owners.read_text().split()[1:]) if self.exists() else set()

    def _unserved(self) -> set[str]:
        return set(self._untried.read_text().split()) if self.is_untried() else set()

    def exists(self) -> bool:
        return lookup.exists(self._owners)

    def is_untried(self) -> bool:
        return lookup.exists(self._untried)

    def join(
        self, running: set[str], mounted: Collection[str], *, may_restart: bool = False
    ) -> Leftover:
        """Keep only one directory, unless the `running` containers use both. Safe to repeat.

        A program may have read its files at its start. So with `may_restart`, what the old task
        has written is not added to the directory of the new one, which has to stop first.
        """
        if not lookup.exists(self._directory):
            return Leftover.NOTHING
        if lookup.exists(self._owners) and lookup.exists(self.other):
            self._put_records_back()
            inode, *owners = self._owners.read_text().split()
            old_runs = not running.isdisjoint(owners)
            if inode == _inode(self._data) and running & self._unserved().difference(owners):
                self._exchange()  # a crash has interrupted `note_serving`
            is_new_in_place = inode != _inode(self._data)
            if is_new_in_place and old_runs and running.difference(owners):
                return Leftover.NOTHING
            if is_new_in_place and running and not old_runs:
                leftover = self._leave_to_new(inode, mounted, may_restart=may_restart)
            elif not is_new_in_place or old_runs or self._is_other_written():
                if is_new_in_place:
                    self._exchange()
                leftover = self._leave_to_old(mounted, old_runs=old_runs)
            else:
                leftover = Leftover.NOTHING
            if leftover is not Leftover.NOTHING:
                return leftover
        self._remove()
        return Leftover.NOTHING

    def _leave_to_new(self, inode: str, mounted: Collection[str], *, may_restart: bool) -> Leftover:
        if not may_restart:
            return self._take_other_writes(mounted)
        if not self._is_other_written():
            return Leftover.NOTHING
        if self._owners.read_text() != inode:
            # If an old container starts again, it mounts the new directory.
            atomic_files.replace(self._owners, inode.encode())
        return Leftover.AWAITS_RESTART

    def _leave_to_old(self, mounted: Collection[str], *, old_runs: bool) -> Leftover:
        if old_runs and not self.is_untried():
            return self._take_other_writes(mounted)
        if not self._is_other_written():
            return Leftover.NOTHING
        return Leftover.FAILED_ATTEMPT if old_runs else Leftover.DATA

    def _is_other_written(self) -> bool:
        return ImageFiles(self.other).is_written((), self._stamps(self.other), is_final=True)

    def _take_other_writes(self, mounted: Collection[str]) -> Leftover:
        has_all = ImageFiles(self._data).take_writes(ImageFiles(self.other), mounted)
        return Leftover.NOTHING if has_all else Leftover.DATA

    def give_away(self, empty: Path) -> None:
        """End the split, and put the other directory in the place of the directory `empty`."""
        self.other.rename(empty)
        atomic_files.sync_directory(empty.parent)
        self._remove()

    def replace_attempt(self, earlier: Path | None) -> None:
        """Like `give_away`, but delete the files in `earlier`. None: delete the other directory."""
        if earlier is None:
            self._remove()
            return
        for child in earlier.iterdir():
            if lookup.is_dir(child) and not lookup.is_symlink(child):
                remove_tree(child)
            else:
                child.unlink()
        self.give_away(earlier)

    def is_written(self, files: ImageFiles, targets: Collection[str]) -> bool:
        """Say whether the other directory has data, or the volume's `files` do."""
        if self.exists() and ImageFiles(self.other).is_written(targets, self._stamps(self.other)):
            return True
        return not self.is_untried() and files.is_written(targets, self._stamps(self._data))

    def _stamps(self, directory: Path) -> set[int]:
        return self._checked.setdefault(_inode(directory), set())

    def _remove(self) -> None:
        for inode in self._checked.keys() - {_inode(self._data)}:
            del self._checked[inode]
        # First, because the files of a half removed directory would count as deleted by a task.
        self._owners.unlink(missing_ok=True)
        atomic_files.sync_directory(self._directory)
        self._remove_directory(self._directory)

    def _exchange(self) -> None:
        for data in (self._data, self.other):
            with contextlib.suppress(FileNotFoundError):
                data.with_name(FILE_NAME).rename(self._parked_record(data))
        atomic_files.sync_directory(self._directory)
        sc.exchange_paths(str(self._data), str(self.other))
        atomic_files.sync_directory(self._directory)
        self._put_records_back()
        atomic_files.sync_directory(self._data.parent)

    def _put_records_back(self) -> None:
        for data in (self._data, self.other):
            with contextlib.suppress(FileNotFoundError):
                self._parked_record(data).rename(data.with_name(FILE_NAME))

    def _parked_record(self, data: Path) -> Path:
        return self._directory / f"{_inode(data)}.json"


def _inode(directory: Path) -> str:
    return str(directory.stat().st_ino)
