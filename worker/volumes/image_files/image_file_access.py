"""Compares and copies an image's files in a volume. Its functions block: call them in a thread."""

import contextlib
import errno
import os
import posixpath
import shutil
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path

from common.disk import atomic_files
from common.disk.remove_tree import remove_tree
from worker.volumes.image_files import image_tree
from worker.volumes.image_files.file_kinds import HEAD_BYTES, FileKind, kind_of
from worker.volumes.image_files.image_tree import ImageTree
from worker.volumes.populate_from_image import copy_extended_attributes
from worker.volumes.project_files import project_file_rules as rules
from worker.volumes.project_files.project_file_access import NEW_MODE, TEMPORARY, VolumeAccess
from worker.volumes.single_path_restore import JOURNALS

_WRITTEN = "written"  # the digest of a file that cannot be an image's
_SINGLE_SYNCS_MAX = 100  # for more changes, it is faster to sync the whole file system


class ImageFileAccess(VolumeAccess):
    """The paths of a volume, with digests like those of `ImageTree`."""

    def __init__(self, top: Path) -> None:
        super().__init__(top, (0, 0))
        self._sizes: dict[str, set[str]] = {}
        self._staging = top.with_name("staged")
        self._staged: dict[str, Path] = {}  # the copies in `_staging`, by their paths in the volume
        self._syncs_each = True

    @contextlib.contextmanager
    def batch(self, changes: int) -> Iterator[None]:
        """Within this context, `stage` and `copy` can be called."""
        self._syncs_each = changes <= _SINGLE_SYNCS_MAX
        remove_tree(self._staging)  # a crash may have left it
        try:
            yield
            if not self._syncs_each:
                atomic_files.sync_file_system(self._top)
                self._unsynced.clear()
        finally:
            self._syncs_each = True
            remove_tree(self._staging)

    def stage(self, tree: ImageTree, paths: Iterable[str], *, keeps_times: bool) -> None:
        """Copy files next to the volume, so that a full disk is found before anything changes."""
        files = (path for path in paths if stat.S_ISREG(tree.stats[path].st_mode))
        self._staged = {path: self._staging / str(number) for number, path in enumerate(files)}
        if not self._staged:
            return
        self._staging.mkdir(0o700)
        for path, staged in self._staged.items():
            with (
                staged.open("xb") as new,
                tree.open(path) as original,
                open(original, "rb", closefd=False) as old,
            ):
                shutil.copyfileobj(old, new)
            if keeps_times:
                os.utime(staged, ns=(tree.stats[path].st_atime_ns, tree.stats[path].st_mtime_ns))
        if not self._syncs_each:
            atomic_files.sync_file_system(self._staging)

    def _sync(self, fd: int) -> None:
        if self._syncs_each:
            os.fsync(fd)

    def digest_among(self, path: str, versions: Iterable[str]) -> str:
        """Return the digest of `path`. A file is only read if one of `versions` has its size."""
        self._sizes.setdefault(path, set()).update(one.partition(":")[0] for one in versions)
        return self.digest(path)

    def digest_in(self, parent: int, path: str, version: str) -> str:
        """Like `digest_among`, for a walk: it has the directory open, and comes by only once."""
        earlier = self._sizes.pop(path, None)
        self._sizes[path] = {version.partition(":")[0]}
        try:
            return self._digest(parent, path)
        finally:
            del self._sizes[path]
            if earlier is not None:
                self._sizes[path] = earlier

    def _file_digest(self, parent: int, path: str, fd: int) -> str:
        if str(os.fstat(fd).st_size) not in self._sizes.get(path, ()):
            return _WRITTEN
        # SQLite's file stays as it was while its new rows are in the journal.
        name = posixpath.basename(path)
        for ending in JOURNALS:
            with contextlib.suppress(OSError):
                if os.lstat(name + ending, dir_fd=parent).st_size:
                    return _WRITTEN
        return image_tree.file_digest(fd)

    def info(self, path: str) -> os.stat_result | None:
        with self._open_parent(path) as parent, contextlib.suppress(FileNotFoundError):
            if parent is not None:
                return os.lstat(posixpath.basename(path) or ".", dir_fd=parent)
        return None

    def kind(self, path: str) -> FileKind:
        with self.open(path, stat.S_IFREG) as fd:
            return kind_of(b"" if fd is None else os.pread(fd, HEAD_BYTES, 0))

    def delete_if_empty(self, path: str) -> None:
        present = self.digest_among(path, ["0"])
        if present == rules.DIRECTORY or present.startswith("0:"):
            self.delete(path, present)

    def add_directory(self, path: str, version: str) -> bool:
        """Create a directory. Return False if its parent is missing, or the path is taken."""
        with self._open_parent(path) as parent:
            if parent is None:
                return False
            try:
                os.mkdir(posixpath.basename(path), NEW_MODE, dir_fd=parent)
            except FileExistsError:
                if not self.is_unfinished(path):
                    return False
        self._unsynced.add(posixpath.dirname(path))
        self.merge_attributes(path, "", version)
        return True

    def is_unfinished(self, path: str) -> bool:
        """Say whether a crash has left a new directory without its mode."""
        info = self.info(path)
        return info is not None and info.st_mode & ~stat.S_ISGID == stat.S_IFDIR | NEW_MODE

    def merge_attributes(self, path: str, settled: str, wanted: str) -> None:
        """Set the mode and the owner of version `wanted`, unless a task has set its own."""
        is_directory = rules.digest_of(wanted) == rules.DIRECTORY
        with self.open(path, stat.S_IFDIR if is_directory else stat.S_IFREG) as fd:
            if fd is not None:
                _set_attributes(fd, os.fstat(fd), settled, wanted)
                self._sync(fd)

    def link_from(self, other: "ImageFileAccess", path: str, expected: str) -> bool:
        """Put the file of `other` in place of what has the digest `expected`."""

        def make_link(parent: int) -> None:
            name = posixpath.basename(path)
            os.link(name, TEMPORARY, src_dir_fd=source, dst_dir_fd=parent, follow_symlinks=False)

        with other._open_parent(path) as source:
            return source is not None and self._put(path, expected, make_link)

    def copy(self, tree: ImageTree, path: str, expected: str, settled: str, wanted: str) -> bool:
        """Put the image's link or staged file in place of what has the digest `expected`."""
        source = tree.stats[path]

        def make_link(parent: int) -> None:
            os.symlink(tree.link_target(path), TEMPORARY, dir_fd=parent)
            os.chown(TEMPORARY, source.st_uid, source.st_gid, dir_fd=parent, follow_symlinks=False)

        def make_file(parent: int) -> None:
            with _move_to_temporary(self._staged[path], parent) as fd, tree.open(path) as original:
                _set_attributes(fd, self.info(path), settled, wanted)
                copy_extended_attributes(original, fd)
                self._sync(fd)

        return self._put(path, expected, make_link if stat.S_ISLNK(source.st_mode) else make_file)


@contextlib.contextmanager
def _move_to_temporary(staged: Path, parent: int) -> Iterator[int]:
    """Yield a descriptor of the moved file, whose new name a task could give to a link."""
    with contextlib.ExitStack() as opened:
        file = opened.enter_context(staged.open("rb"))
        fd = file.fileno()
        try:
            os.rename(staged, TEMPORARY, dst_dir_fd=parent)
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
            # The user has put the volume on another disk.
            info = os.fstat(fd)
            fd = os.open(TEMPORARY, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=parent)
            new = opened.enter_context(open(fd, "wb"))
            shutil.copyfileobj(file, new)
            new.flush()
            os.utime(fd, ns=(info.st_atime_ns, info.st_mtime_ns))
            os.fsync(fd)
        yield fd


def _set_attributes(fd: int, present: os.stat_result | None, settled: str, wanted: str) -> None:
    _, mode, owner = wanted.split()
    if present is not None and settled:
        present_mode, present_owner = image_tree.attributes(present)
        if present_mode not in settled.split():
            mode = present_mode
        if present_owner not in settled.split():  # entry points give the files to their user
            owner = present_owner
    uid, gid = owner.split(":")
    os.fchown(fd, int(uid), int(gid))
    os.fchmod(fd, int(mode, 8))
