"""Gives a new task its own directory while an old one still runs on a volume without data.

Otherwise the old task would get the files of a release that may be broken. A mount stays with its
directory, so the two can be exchanged. The methods block: call them in a thread.

volumes/NAME/split/_data       the directory that is not the volume's `_data`, beside its record
volumes/NAME/split/owners      the inode of the old directory, and the ids of its containers
volumes/NAME/split/untried     exists until the new task serves
volumes/NAME/split/INODE.json  the record of that directory, during an exchange
"""

import contextlib
from collections.abc import Collection
from pathlib import Path

from common.disk import atomic_files
from common.disk.remove_tree import remove_tree
from worker.runtime import syscalls as sc
from worker.volumes.directories import DATA
from worker.volumes.image_files.image_file_sync import ImageFiles
from worker.volumes.image_files.image_tree import ImagePath
from worker.volumes.populate_from_image import copy_up
from worker.volumes.project_files.project_file_record import FILE_NAME


class SplitVolume:
    """The volume whose files are in `data`. Hold its lock. All methods raise OSError."""

    def __init__(self, data: Path) -> None:
        self._data = data
        self._directory = data.with_name("split")
        self._owners = self._directory / "owners"
        self._untried = self._directory / "untried"
        self.other = self._directory / DATA

    def split(self, image: ImagePath, owners: Collection[str], *, is_untried: bool = False) -> None:
        """Leave the present directory to the containers `owners`, and make one from `image`.

        With `is_untried`, what is written to the new one is no data until `note_serving`.
        """
        if self._directory.exists() or self._data.is_symlink() or self._data.is_mount():
            return
        self.other.mkdir(parents=True)
        self.other.chmod(0o755)
        copy_up(image.layers, image.path, self.other)
        files = ImageFiles(self.other)
        files.note_copy(image, earlier=ImageFiles(self._data).record)
        if is_untried:
            self._untried.touch()
        atomic_files.sync_file_system(self.other)
        atomic_files.replace(self._owners, " ".join((_inode(self._data), *owners)).encode())
        self._exchange()

    def note_serving(self, container_id: str) -> None:
        if self._untried.exists() and container_id not in self._owners.read_text().split():
            self._untried.unlink()
            atomic_files.sync_directory(self._directory)

    def is_untried(self) -> bool:
        return self._untried.exists()

    def join(self, running: set[str], mounted: Collection[str]) -> bool:
        """Keep only the directory of the `running` containers, with what was written to both.

        Nothing changes while both are in use. Return False if both have written to the same path,
        or a task has written and ended without serving: then call `give_away`. Safe to repeat.
        """
        if not self._directory.exists():
            return True
        if self._owners.exists() and self.other.exists():
            self._put_records_back()
            inode, *owners = self._owners.read_text().split()
            old_runs = not running.isdisjoint(owners)
            if old_runs and running.difference(owners):
                return True
            if running and old_runs != (inode == _inode(self._data)):
                self._exchange()
            ended = ImageFiles(self.other)
            if old_runs and self.is_untried():
                if ended.is_written((), set()):
                    return False
            elif not ImageFiles(self._data).take_writes(ended, mounted):
                return False
        self._remove()
        return True

    def give_away(self, empty: Path) -> None:
        """End the split, and put the other directory in the place of the directory `empty`."""
        self.other.rename(empty)
        atomic_files.sync_directory(empty.parent)
        self._remove()

    def has_other_writes(self, targets: Collection[str], checked: set[int]) -> bool:
        return self._owners.exists() and ImageFiles(self.other).is_written(targets, checked)

    def _remove(self) -> None:
        # First, because the files of a half removed directory would count as deleted by a task.
        self._owners.unlink(missing_ok=True)
        atomic_files.sync_directory(self._directory)
        remove_tree(self._directory)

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
