"""Reads and changes the paths of a volume. Its functions block: call them in a thread.

Containers may change the volume meanwhile. So each name is opened relative to its directory, and no
link is followed.
"""

import contextlib
import errno
import os
import posixpath
import stat
from collections.abc import Callable, Iterator
from pathlib import Path

from common.model.project_mounts import PARTS_MAX, ProjectFile
from common.model.secret import SECRET_BYTES_MAX
from worker.volumes.project_files import project_file_rules as rules

MARK = "user.shoal.project"
TEMPORARY = ".shoal-project.new"
# Nobody knows which users will write: entrypoints drop root, and services share directories. Users
# of the node cannot reach into volumes.
OPEN_MODE = 0o777
# A new directory has this mode until it gets its final one. That distinguishes it from a directory
# that the application has created.
NEW_MODE = 0o1700
_VOLUME_MODE = 0o755  # as the engine creates volumes


class VolumeAccess:
    """The paths below `top`. `user` has the uid and gid of the task for which they are written."""

    def __init__(self, top: Path, user: tuple[int, int]) -> None:
        self._top = top
        self._user = user
        self._unsynced: set[str] = set()  # directories

    @contextlib.contextmanager
    def open(self, path: str, kind: int) -> Iterator[int | None]:
        """Yield a descriptor for reading, or None if `path` is missing or not of type `kind`."""
        fd: int | None = os.open(self._top, os.O_RDONLY | os.O_DIRECTORY)
        names = path.split("/") if path else []
        try:
            for depth, name in enumerate(names, 1):
                if fd is None:
                    break
                parent = fd
                fd = _open_child(parent, name, kind if depth == len(names) else stat.S_IFDIR)
                os.close(parent)
            yield fd if names or kind == stat.S_IFDIR else None
        finally:
            if fd is not None:
                os.close(fd)

    def _open_parent(self, path: str) -> contextlib.AbstractContextManager[int | None]:
        return self.open(posixpath.dirname(path), stat.S_IFDIR)

    def digest(self, path: str) -> str:
        with self._open_parent(path) as parent:
            return rules.MISSING if parent is None else self._digest(parent, path)

    def _digest(self, parent: int, path: str) -> str:
        name = posixpath.basename(path) or "."
        try:
            mode = os.stat(name, dir_fd=parent, follow_symlinks=False).st_mode
            if stat.S_ISLNK(mode):
                return rules.link_digest(path, os.readlink(name, dir_fd=parent))
        except FileNotFoundError:
            return rules.MISSING
        if stat.S_ISDIR(mode):
            return rules.DIRECTORY
        fd = _open_child(parent, name, stat.S_IFREG)
        if fd is None:
            return rules.SPECIAL
        try:
            return self._file_digest(parent, path, fd)
        finally:
            os.close(fd)

    def _file_digest(self, parent: int, path: str, fd: int) -> str:
        return rules.content_digest(path, _read(fd))

    def read(self, path: str) -> bytes | None:
        with self.open(path, stat.S_IFREG) as fd:
            return None if fd is None else _read(fd)

    def names(self, directory: str) -> list[str]:
        with self.open(directory, stat.S_IFDIR) as fd:
            return [] if fd is None else os.listdir(fd)

    def mark(self, path: str, kind: int) -> str:
        with self.open(path, kind) as fd:
            return "" if fd is None else _read_mark(fd)

    def mark_directory(self, path: str, mark: str) -> None:
        with self.open(path, stat.S_IFDIR) as fd:
            if fd is not None and _read_mark(fd) != mark:
                _write_mark(fd, mark)

    def make_directory(self, path: str, directory: ProjectFile) -> bool:
        """Create a directory, or complete a new one. Return False if something is in the way."""
        with self._open_parent(path) as parent, contextlib.suppress(FileExistsError):
            if parent is not None and path:
                os.mkdir(posixpath.basename(path), NEW_MODE, dir_fd=parent)
                self._unsynced.add(posixpath.dirname(path))
        with self.open(path, stat.S_IFDIR) as fd:
            if fd is None:
                return False
            if _has_mode(fd, NEW_MODE if path else _VOLUME_MODE) and _is_empty(fd):
                self._set_directory_attributes(fd, directory)
                self._unsynced.add(path)
            return True

    def update_directory(self, path: str, directory: ProjectFile, settled: str) -> None:
        """Give a directory its owner, and its private mode unless the application has set one."""
        with self.open(path, stat.S_IFDIR) as fd:
            if fd is None or not directory.is_extended:
                return
            mode = stat.S_IMODE(os.fstat(fd).st_mode) & 0o1777
            is_as_deployed = mode == OPEN_MODE or f"{mode:o}" in settled.split()
            if directory.is_private and is_as_deployed:
                os.fchmod(fd, directory.mode)
            if directory.owner is not None:
                os.fchown(fd, *directory.owner)
            self._unsynced.add(path)

    def _set_directory_attributes(self, fd: int, directory: ProjectFile) -> None:
        # The mode comes first: with another owner, a new directory would not be completed.
        os.fchmod(fd, directory.mode if directory.is_private else OPEN_MODE)
        if directory.owner is not None:
            os.fchown(fd, *directory.owner)

    def take_over(self, path: str, directory: ProjectFile, files: list[str]) -> None:
        """Give a directory and `files` to the first user other than root, who may need chmod."""
        mode = directory.mode if directory.is_private else OPEN_MODE
        if not self._user[0] or directory.owner is not None:
            return
        with self.open(path, stat.S_IFDIR) as fd:
            if fd is None or not _has_mode(fd, mode):
                return
            for file_path in files:
                with self.open(file_path, stat.S_IFREG) as file:
                    if file is not None and not os.fstat(file).st_uid:
                        os.fchown(file, *self._user)
            os.fchown(fd, *self._user)

    def update_attributes(self, path: str, file: ProjectFile) -> None:
        """Give a file that has the content of `file` its mode, owner and mark, too."""
        if file.link:
            return
        with self.open(path, stat.S_IFREG) as fd:
            if fd is not None:
                if file.owner is not None:
                    os.fchown(fd, *file.owner)
                os.fchmod(fd, file.mode)
                _write_mark(fd, rules.version(path, file))
                os.fsync(fd)

    def write(self, path: str, file: ProjectFile, expected: str) -> bool:
        """Put a file or link in place of what has the digest `expected`. Return whether it did."""

        def make_temporary(parent: int) -> None:
            owner = self._owner(parent, posixpath.basename(path), file)
            _write_temporary(parent, path, file, owner)

        return self._put(path, expected, make_temporary)

    def _put(self, path: str, expected: str, make_temporary: Callable[[int], None]) -> bool:
        with self._open_parent(path) as parent:
            if parent is None:
                return False
            self._unsynced.add(posixpath.dirname(path))
            name = posixpath.basename(path)
            _remove_temporary(parent)
            try:
                make_temporary(parent)
                if expected == rules.MISSING:
                    return _link_temporary(parent, name)
                if self._digest(parent, path) != expected:  # writing to the disk has taken a while
                    return False
                os.rename(TEMPORARY, name, src_dir_fd=parent, dst_dir_fd=parent)
                return True
            finally:
                _remove_temporary(parent)

    def _owner(self, parent: int, name: str, file: ProjectFile) -> tuple[int, int]:
        if file.owner is not None:
            return file.owner
        try:
            info = os.stat(name, dir_fd=parent, follow_symlinks=False)
        except FileNotFoundError:
            if self._user[0]:
                return self._user
            # An entrypoint may have given the directory to the user that it switches to.
            info = os.fstat(parent)
        return info.st_uid, info.st_gid

    def delete(self, path: str, expected: str) -> bool:
        """Delete a file or empty directory with the digest `expected`. Return whether it did."""
        with self._open_parent(path) as parent:
            if parent is None or self._digest(parent, path) != expected:
                return False
            name = posixpath.basename(path)
            try:
                if expected == rules.DIRECTORY:
                    os.rmdir(name, dir_fd=parent)
                else:
                    os.unlink(name, dir_fd=parent)
            except OSError as error:
                if error.errno not in (errno.ENOTEMPTY, errno.EBUSY, errno.ENOENT):
                    raise
                return False
            self._unsynced.add(posixpath.dirname(path))
            return True

    def clean_up_beside(self, path: str) -> None:
        """Delete what an unfinished `write` of `path` has left."""
        with self._open_parent(path) as parent:
            if parent is not None:
                _remove_temporary(parent)
                self._unsynced.add(posixpath.dirname(path))

    def sync_changes(self) -> None:
        for path in self._unsynced:
            with self.open(path, stat.S_IFDIR) as fd:
                if fd is not None:
                    os.fsync(fd)
        self._unsynced.clear()


def write_file(fd: int, file: ProjectFile, owner: tuple[int, int]) -> None:
    """Give a new file its data, owner and mode, and sync it to the disk."""
    with open(fd, "wb", closefd=False) as stream:
        stream.write(file.data or b"")
    os.fchown(fd, *owner)
    os.fchmod(fd, file.mode)
    os.fsync(fd)


def _write_temporary(parent: int, path: str, file: ProjectFile, owner: tuple[int, int]) -> None:
    if file.link:
        os.symlink(file.link, TEMPORARY, dir_fd=parent)
        os.chown(TEMPORARY, *owner, dir_fd=parent, follow_symlinks=False)
        return
    fd = os.open(TEMPORARY, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=parent)
    try:
        _write_mark(fd, rules.version(path, file))
        write_file(fd, file, owner)
    finally:
        os.close(fd)


def _link_temporary(parent: int, name: str) -> bool:
    try:
        os.link(TEMPORARY, name, src_dir_fd=parent, dst_dir_fd=parent, follow_symlinks=False)
    except FileExistsError:
        return False
    return True


def _remove_temporary(directory: int) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(TEMPORARY, dir_fd=directory)


def _open_directory(directory: int, name: str) -> int | None:
    try:
        return os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=directory)
    except (FileNotFoundError, NotADirectoryError):  # the latter also for a link
        return None


def _open_child(directory: int, name: str, kind: int) -> int | None:
    if kind == stat.S_IFDIR:
        return _open_directory(directory, name)
    try:
        # Look first: opening a device can have effects, and opening a pipe can block.
        handle = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=directory)
    except FileNotFoundError:
        return None
    try:
        if stat.S_IFMT(os.fstat(handle).st_mode) != kind:
            return None
        return os.open(f"/proc/self/fd/{handle}", os.O_RDONLY)
    finally:
        os.close(handle)


def _read(fd: int) -> bytes:
    """Return the data of a file, or enough of it to differ from every project file."""
    return os.pread(fd, min(os.fstat(fd).st_size, PARTS_MAX * SECRET_BYTES_MAX) + 1, 0)


def _has_mode(fd: int, mode: int) -> bool:
    """Whether a directory belongs to this daemon and has `mode`. It may have inherited setgid."""
    info = os.fstat(fd)
    return info.st_uid == os.geteuid() and info.st_mode & 0o1777 == mode


def _is_empty(fd: int) -> bool:
    with os.scandir(fd) as entries:
        return next(entries, None) is None


def _read_mark(fd: int) -> str:
    try:
        return os.getxattr(fd, MARK)[:100].decode(errors="replace")
    except OSError as error:
        if error.errno not in (errno.ENODATA, errno.ENOTSUP):
            raise
        return ""


def _write_mark(fd: int, mark: str) -> None:
    try:
        if mark:
            os.setxattr(fd, MARK, mark.encode())
        else:
            os.removexattr(fd, MARK)
    except OSError as error:
        if error.errno not in (errno.ENODATA, errno.ENOTSUP):  # the record is enough
            raise
