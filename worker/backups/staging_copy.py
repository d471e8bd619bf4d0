"""Copies volumes in several passes, of which each copies only what has changed.

Its methods block: call them in a thread.

    pool/KEY    one copy of each file, named after its inode, so that renamed files need no new copy
    listing     the directories of the last pass, with the key of each name
    tree/NAME   the volumes; made of links into the pool, after the last pass

So the pass in the pause only reads the status of each file, and updates those that have changed.
The pool may start with the files of an earlier copy. The first pass compares them in full.
"""

import contextlib
import os
import pickle
import stat
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from common.disk.disk_space import read_disk_space
from common.disk.remove_tree import remove_tree
from common.disk.usage_breakdown import format_size
from common.errors import ShoalError
from worker.backups import file_copy
from worker.backups.open_files import FilesInUse, inode_key
from worker.backups.staging_tree import ScannedDirectory, build_tree, walk_volume

# A file is cold, and may be linked, if it is not expected to change while restic reads it. A
# database changes its files in place, so there they must have been left alone for this long.
COLD_NS = 2 * 24 * 3600 * 10**9
COLD_BUDGET = 256 << 20  # so many bytes of cold files are copied, and the others are linked
_SMALL = 1 << 20  # if not all cold files fit into the budget, it goes to those up to this size
# A file that has changed so shortly before a pass can change again and keep its ctime: times
# advance in ticks of up to a second, and are set when a write begins.
SETTLED_NS = 2 * 10**9
_BLOCK = 4096  # what a file is taken to need besides its content
_ROOM_STEP = 8 << 20  # the free space is read again after so many bytes
_UNSURE = -1
POOL = "pool"


class CopyCancelled(Exception):
    """`StagingCopy.stop` has ended the work."""


class LastBackup(NamedTuple):
    """Describes the copy from which the newest snapshot of a volume was made."""

    copied_ns: int  # when its last pass began
    unlinked_ns: int  # when its links were gone, which gave the linked files a new ctime
    inodes: Mapping[int, int]  # of the directories, by the hash of their path


class _LinkedFile(NamedTuple):
    """What shows whether a file has changed that is linked instead of copied."""

    ctime_ns: int
    names: int
    attributes: int  # a hash, which takes less memory

    @staticmethod
    def of(info: os.stat_result) -> "_LinkedFile":
        attributes = (info.st_mtime_ns, info.st_size, info.st_mode, info.st_uid, info.st_gid)
        return _LinkedFile(info.st_ctime_ns, info.st_nlink, hash(attributes))

    def still_is(self, info: os.stat_result) -> bool:
        """Whether the file is unchanged. Deleting it changes its ctime, but not what we link to."""
        now = _LinkedFile.of(info)
        is_deleted = now.names < self.names
        return now.attributes == self.attributes and (now.ctime_ns == self.ctime_ns or is_deleted)


class StagingCopy:
    """A copy of the volumes `sources` (name -> path) in `directory`, which has at most a POOL.

    The files `also_copy`, whose paths begin with the volume's name, are never linked. All methods
    raise OSError, ShoalError and CopyCancelled.
    """

    def __init__(
        self,
        sources: Mapping[str, Path],
        directory: Path,
        also_copy: Collection[Path] = (),
        last: Mapping[str, LastBackup] | None = None,
        make_room: Callable[[Path, int], None] = lambda directory, size: None,
    ) -> None:
        self._make_room = make_room
        self.needed_bytes = 0  # on the disk; `plan_hard_links` sets it
        # The volumes in which each file that has changed since the `last` backup has a newer mtime.
        self.true_mtimes = dict(last or {})
        self.inodes: dict[int, int] = {}  # see `LastBackup`
        # By volume: the number of files, and their earliest mtime
        self.files = dict.fromkeys(sources, 0)
        self.oldest_ns = dict.fromkeys(sources, time.time_ns())
        self.tree = directory / "tree"
        self.stop = threading.Event()
        self._sources = sources
        self._directory = directory
        self._also_copy = set(map(str, also_copy))
        self._pool = directory / POOL
        self._links = directory / "links"  # like the pool, for the volumes' own files
        self._pool.mkdir(exist_ok=True)
        self._links.mkdir()
        self._device = directory.stat().st_dev
        self._has_reflinks = file_copy.has_reflinks(directory)
        # For each copy, the ctime of the original. While that stays the same, the copy is good.
        self._copied: dict[int, int] = {}
        self._linked: dict[int, _LinkedFile] = {}
        self._changed: set[int] = set()  # keys of linked files
        self._updated: set[int] = set()  # keys of the unsure copies that this pass has made
        self._is_first_pass = True
        self._cold_ns = COLD_NS
        self._budget = self._largest = COLD_BUDGET  # limits for the copies of cold files
        self._unchecked = 0  # bytes since the free space was read
        self._in_use = FilesInUse(0, set(), set())

    @property
    def has_hard_links(self) -> bool:
        return bool(self._linked)

    @property
    def copied_ns(self) -> int:
        return self._in_use.at_ns

    def plan_hard_links(self, in_use: FilesInUse) -> None:
        """Decide which files are linked, and raise ShoalError if the copy would not fit."""
        self._in_use, needed, small, large, seen = in_use, 0, 0, 0, set()
        # Programs that keep no file open, such as those that store uploads, write each file once.
        if not self._also_copy and not in_use.has_files_on(self._device):
            self._cold_ns = SETTLED_NS

        def count(_: int, path: str, name: str, info: os.stat_result) -> None:
            nonlocal needed, small, large
            self._step(0)
            volume = path.partition("/")[0]
            self.files[volume] += 1
            self.oldest_ns[volume] = min(self.oldest_ns[volume], max(info.st_mtime_ns, 0))
            if info.st_nlink > 1:
                if inode_key(info) in seen:
                    return
                seen.add(inode_key(info))
            if not self._may_link(path, name, info):
                needed += 0 if self._shares_blocks(info) else _taken(info)
            elif _taken(info) <= _SMALL:
                small += _taken(info)
            else:
                large += _taken(info)

        for volume, source in self._sources.items():
            for _ in walk_volume(volume, source, count):
                self._step(0)
        if small + large > self._budget:
            self._largest, large = _SMALL, 0
        needed += 0 if self._has_reflinks else min(small + large, self._budget)
        self.needed_bytes = needed
        with os.scandir(self._pool) as kept:
            missing = max(needed - sum(_taken(f.stat(follow_symlinks=False)) for f in kept), 0)
        self._make_room(self._directory, missing + _ROOM_STEP)
        self._need(missing, f"needs {format_size(needed)}")

    def copy_changes(self, in_use: FilesInUse) -> None:
        """Make a pass. `in_use` must have been found just before.

        If nothing writes to the volumes during the last pass, the copy is exact.
        """
        self._in_use, self._updated = in_use, set()
        with (self._directory / "listing").open("wb") as listing:
            for volume, source in self._sources.items():
                for directory in walk_volume(volume, source, self._visit):
                    self._step(0)
                    pickle.dump(directory, listing)
        self._is_first_pass = False

    def build_tree(self) -> None:
        """Create `tree`, as the last pass has seen the volumes."""
        self.tree.mkdir()
        build_tree(self.tree, self._listing(), self._put, lambda: self._step(_BLOCK))
        for directory in self._listing() if self.has_hard_links else ():
            self._check_inode(directory)
        self._copied.clear()
        remove_tree(self._pool)

    def refill_pool(self) -> bool:
        """Put the copies in `tree` back into the pool, if that helps the next backup.

        Returns False if copies cost nothing here, or if the disk has no room to spare for them.
        """
        room = read_disk_space(self._directory)
        spare = room.free - 3 * room.reserved_bytes
        if self._has_reflinks or room.is_low_on_inodes or spare < 2 * self.needed_bytes:
            return False
        self._pool.mkdir()
        for directory in self._listing():
            for name, key in directory.files.items():
                self._step(0)
                if key not in self._linked:
                    path = f"{self.tree}/{directory.path}/{name}"
                    with contextlib.suppress(OSError):  # a second name, or too long a path
                        os.link(path, f"{self._pool}/{key:x}", follow_symlinks=False)
        return True

    def changed_files(self) -> set[Path]:
        """Return the paths of the linked files that have changed since the last pass."""
        for key, linked in self._linked.items():
            self._step(0)
            if not linked.still_is(os.lstat(f"{self._links}/{key:x}")):
                self._changed.add(key)
        return {
            Path(directory.path, name)
            for directory in (self._listing() if self._changed else ())
            for name, key in directory.files.items()
            if key in self._changed
        }

    def _listing(self) -> Iterator[ScannedDirectory]:
        with (self._directory / "listing").open("rb") as listing:
            while listing.peek(1):
                yield pickle.load(listing)

    def _visit(self, parent: int, path: str, name: str, info: os.stat_result) -> int | None:
        self._step(0)
        key = inode_key(info)
        if key in self._linked and self._may_link(path, name, info):
            self._check_mtime(path, info, self._linked[key].ctime_ns)
            self._linked[key] = _LinkedFile.of(info)
        elif self._copied.get(key) != info.st_ctime_ns or key in self._in_use.mapped:
            try:  # O_PATH, because the name may be a FIFO or a device by now
                source = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent)
            except FileNotFoundError:
                return None
            try:
                info = os.fstat(source)
                key = inode_key(info)
                if stat.S_ISDIR(info.st_mode):
                    return None
                if self._is_first_pass and key in self._copied and info.st_nlink == 1:
                    # It may have the inode of a file that was copied and then deleted. Without a
                    # pause, no later pass corrects that, so it gets a key that no inode has.
                    key |= len(self._copied) << 128
                    self._copy(key, source, path, info)
                elif key not in self._updated and not self._link(source, path, name, info):
                    self._copy(key, source, path, info)
                self._check_mtime(path, info)
            finally:
                os.close(source)
        return key

    def _check_mtime(self, path: str, info: os.stat_result, linked_ns: int = 0) -> None:
        """Note a file whose mtime hides a change. `linked_ns` is its ctime after our own link."""
        volume = path.partition("/")[0]
        if (last := self.true_mtimes.get(volume)) is None or not stat.S_ISREG(info.st_mode):
            return
        known_ns = last.unlinked_ns if inode_key(info) in self._linked else last.copied_ns
        if info.st_mtime_ns <= last.copied_ns and info.st_ctime_ns > (linked_ns or known_ns):
            del self.true_mtimes[volume]

    def _check_inode(self, directory: ScannedDirectory) -> None:
        """Note a directory that has taken the place of another. That changes no time of a file."""
        volume, key = directory.path.partition("/")[0], hash(directory.path)
        self.inodes[key] = inode = directory.inode
        last = self.true_mtimes.get(volume)
        if last is not None and (not last.inodes or last.inodes.get(key, inode) != inode):
            del self.true_mtimes[volume]

    def _may_link(self, path: str, name: str, info: os.stat_result) -> bool:
        """Whether a file is cold. Its ctime does not tell, because each new link changes that."""
        key, in_use = inode_key(info), self._in_use
        return (
            stat.S_ISREG(info.st_mode)
            and info.st_dev == self._device
            and info.st_mtime_ns < in_use.at_ns - self._cold_ns
            and key not in in_use.opened
            and key not in in_use.mapped
            and f"{path}/{name}" not in self._also_copy
        )

    def _link(self, source: int, path: str, name: str, info: os.stat_result) -> bool:
        """Link the file if it is cold and the budget is used up. Return whether it is linked."""
        key = inode_key(info)
        if self._linked.pop(key, None) is not None:
            os.unlink(f"{self._links}/{key:x}")
        if key in self._copied or not self._may_link(path, name, info):
            return False
        if _taken(info) <= min(self._budget, self._largest):
            self._budget -= _taken(info)
            return False
        try:  # only with a `dir_fd` does Python call linkat, which follows the path in /proc
            os.link(file_copy.fd_path(source), f"{self._links}/{key:x}", src_dir_fd=source)
        except OSError:  # it is deleted, immutable, or below another mount point
            return False
        self._linked[key] = _LinkedFile.of(os.fstat(source))
        return True

    def _copy(self, key: int, source: int, directory: str, info: os.stat_result) -> None:
        is_first = key not in self._copied
        is_mapped = inode_key(info) in self._in_use.mapped
        path, is_file = f"{self._pool}/{key:x}", stat.S_ISREG(info.st_mode)
        self._step(_BLOCK)
        self._copied[key] = _UNSURE
        with contextlib.suppress(FileNotFoundError):
            # The number of an inode can be used again for a file of another kind.
            if not (is_file and stat.S_ISREG(os.lstat(path).st_mode)) or self._shares_blocks(info):
                os.unlink(path)
        if stat.S_ISLNK(info.st_mode):
            os.symlink(os.readlink("", dir_fd=source), path)
        elif not is_file:
            os.mknod(path, stat.S_IFMT(info.st_mode) | 0o600, info.st_rdev)
        flags = os.O_RDWR | os.O_CREAT if is_file else os.O_PATH
        with contextlib.ExitStack() as opened:
            target = os.open(path, flags | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
            opened.callback(os.close, target)
            if is_file:
                content = os.open(
                    file_copy.fd_path(source), os.O_RDONLY | os.O_NOATIME | os.O_CLOEXEC
                )
                opened.callback(os.close, content)
                has_same_mtime = os.fstat(target).st_mtime_ns == info.st_mtime_ns
                differs = file_copy.copy_content(content, target, info.st_size, self._step)
                if is_first and differs and has_same_mtime:  # restic knows the kept file's inode
                    self.true_mtimes.pop(directory.partition("/")[0], None)
            attributes = file_copy.read_attributes(source, info)
            if is_mapped:  # with its old time, restic would take it for unchanged
                attributes = attributes._replace(mtime_ns=time.time_ns())
            file_copy.write_attributes(target, attributes)
        # The first write through a newer mapping sets the ctime, so `mapped` misses no file.
        if not is_mapped and info.st_ctime_ns < self._in_use.at_ns - SETTLED_NS:
            self._copied[key] = info.st_ctime_ns
        else:
            self._updated.add(key)

    def _put(self, key: int, directory: int, name: str) -> None:
        self._step(0)
        linked = self._linked.get(key)
        path = f"{self._pool if linked is None else self._links}/{key:x}"
        if linked is not None and not linked.still_is(os.lstat(path)):
            self._changed.add(key)
        os.link(path, name, dst_dir_fd=directory, follow_symlinks=False)
        if linked is not None:  # the new link has changed the ctime
            self._linked[key] = _LinkedFile.of(os.lstat(path))._replace(
                attributes=linked.attributes
            )

    def _shares_blocks(self, info: os.stat_result) -> bool:
        return self._has_reflinks and info.st_dev == self._device

    def _step(self, size: int) -> None:
        """Raise if the work is to stop, or if `size` more bytes may not fit."""
        if self.stop.is_set():
            raise CopyCancelled
        self._unchecked += size
        if self._unchecked >= _ROOM_STEP:
            self._unchecked = 0
            self._need(_ROOM_STEP, "has run out of room")

    def _need(self, size: int, trouble: str) -> None:
        # Twice the reserve, so that the node stays clear of the state in which its disk is full.
        room = read_disk_space(self._directory)
        if size > room.free - 2 * room.reserved_bytes or room.is_low_on_inodes:
            has = (
                f"only {room.free_files} more files fit"
                if room.is_low_on_inodes
                else f"{format_size(room.free)} are free, "
                f"of which {format_size(2 * room.reserved_bytes)} "
                "must stay free"
            )
            raise ShoalError(
                f"a backup first copies {', '.join(self._sources)} on the node's own disk, and "
                f"this copy {trouble}: {has}. Make room on the disk of {self._directory.parents[1]}"
            )


def _taken(info: os.stat_result) -> int:
    """Return about how many bytes the copy of a file takes."""
    return min(info.st_size, info.st_blocks * 512) + _BLOCK
