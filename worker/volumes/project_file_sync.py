"""Copies the files of a project into a volume. Its functions block: call them in a thread.

Extended attributes record what was copied. Unlike a file, they leave an empty directory empty, and
unlike a record beside the volume, they travel with moves and backups:

- A file's stamp has the digest of what was copied. Only a file that still matches its stamp is
  replaced or deleted.
- A directory's stamp has the digest of the project's entries in it. While that matches, the
  directory is left alone, so a restart does not bring back what the application has deleted.

Containers may change the volume meanwhile. So each name is opened relative to its directory, and no
link is followed.
"""

import contextlib
import errno
import hashlib
import os
import stat
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import TypeAlias

from common.model.project_mounts import DEPTH_MAX, PARTS_MAX, ProjectFile
from common.model.secret import SECRET_BYTES_MAX

STAMP = "user.shoal.project"
_UNFINISHED = b"unfinished"  # the stamp of a directory that has to be compared again
_TEMPORARY = ".shoal-project.new"
# Nobody knows which users will write: entrypoints drop root, and services share directories. Users
# of the node cannot reach into volumes.
_OPEN_MODE = 0o777
_NEW_MODE = 0o1700  # tells a directory from the application's until it has a stamp

Tree: TypeAlias = dict[str, "Tree | ProjectFile"]


def build_file_tree(files: Iterable[ProjectFile]) -> Tree:
    """Return the files of an archive by directory. A single file has the name ""."""
    top: Tree = {}
    for file in files:
        names, here = file.path.split("/"), top
        for name in names if file.data is None else names[:-1]:
            below = here.setdefault(name, {})
            assert isinstance(below, dict)
            here = below
        if file.data is not None:
            here[names[-1]] = file
    return top


def sync(
    volume: Path,
    subpath: str,
    files: Iterable[ProjectFile],
    owner: tuple[int, int],
    mounted: Collection[str] = (),
) -> list[str]:
    """Create `subpath` in `volume`, and bring its project files up to date. Raises OSError.

    Return the paths in the volume at which the application's version was kept. The subpaths in
    `mounted` are not deleted. After a crash, the next call completes the work.
    """
    tree, work = build_file_tree(files), _Sync(owner, mounted)
    names, single = subpath.split("/") if subpath else [], tree.get("")
    with contextlib.ExitStack() as opened:
        here = os.open(volume, os.O_RDONLY | os.O_DIRECTORY)
        opened.callback(os.close, here)
        _open_up(here, 0o755)  # as the engine creates volumes
        for name in names[:-1] if single else names:
            _open_up(here)
            _make_directory(here, name)
            below = opened.enter_context(_open(here, name, stat.S_IFDIR))
            if below is None:
                return [subpath] if tree else []
            here = below
        if not isinstance(single, ProjectFile):
            work.update_directory(here, subpath, tree)
        elif not names:
            raise OSError(errno.EISDIR, "a single file needs a subpath")
        else:
            _open_up(here)
            work.update_single_file(here, subpath, single)
    return work.kept


class _Sync:
    def __init__(self, owner: tuple[int, int], mounted: Collection[str]) -> None:
        self._owner = owner
        self._mounted = mounted
        self.kept: list[str] = []

    def update_directory(self, fd: int, path: str, tree: Tree) -> None:
        wanted, known = _directory_stamp(path, tree), len(self.kept)
        if is_outdated := _read_stamp(fd) != wanted:
            _invalidate(fd)
        _open_up(fd)
        self._take_over(fd, tree)
        if is_outdated:
            self._remove_others(fd, path, tree)
            for name, entry in tree.items():
                inner = os.path.join(path, name)
                if isinstance(entry, ProjectFile):
                    self._update_file(fd, inner, entry)
                elif not _make_directory(fd, name):
                    self.kept.append(inner)
            os.fsync(fd)
            if not tree:
                os.removexattr(fd, STAMP)
            elif len(self.kept) == known:
                os.setxattr(fd, STAMP, wanted)
        for name, entry in tree.items():
            if isinstance(entry, dict):
                with _open(fd, name, stat.S_IFDIR) as below:
                    if below is not None:
                        self.update_directory(below, os.path.join(path, name), entry)

    def update_single_file(self, directory: int, path: str, file: ProjectFile) -> None:
        with _open(directory, os.path.basename(path), stat.S_IFREG) as old:
            if old is not None and _read_stamp(old) == _file_stamp(path, file):
                return
        if _read_stamp(directory):  # another mount has the whole directory
            _invalidate(directory)
        _remove_temporary(directory)
        self._update_file(directory, path, file)
        os.fsync(directory)

    def _take_over(self, fd: int, tree: Tree) -> None:
        """Give a directory to the first user other than root, who may have to change its mode."""
        if not self._owner[0] or not _has_mode(fd, _OPEN_MODE):
            return
        for name in tree:
            with _open(fd, name, stat.S_IFREG) as file:
                if file is not None and _read_stamp(file) and not os.fstat(file).st_uid:
                    os.fchown(file, *self._owner)
        os.fchown(fd, *self._owner)

    def _remove_others(self, fd: int, path: str, tree: Tree, depth: int = 0) -> None:
        """Delete the unchanged files of earlier deployments that are not in `tree`."""
        _remove_temporary(fd)
        for name in os.listdir(fd):
            inner, entry = os.path.join(path, name), tree.get(name)
            if not isinstance(entry, ProjectFile) and inner not in self._mounted:
                with _open(fd, name, stat.S_IFREG) as file:
                    if file is not None and _is_unchanged(file, inner):
                        os.unlink(name, dir_fd=fd)
            if not isinstance(entry, dict) and depth < DEPTH_MAX:
                self._remove_directory(fd, inner, depth + 1)
            if isinstance(entry, ProjectFile) and inner not in self._mounted:
                with contextlib.suppress(OSError):  # only an empty directory gives way to a file
                    os.rmdir(name, dir_fd=fd)

    def _remove_directory(self, parent: int, path: str, depth: int) -> None:
        name = os.path.basename(path)
        with _open(parent, name, stat.S_IFDIR) as fd:
            if fd is None or not (_read_stamp(fd) or _has_mode(fd, _NEW_MODE)):
                return
            _invalidate(fd)
            self._remove_others(fd, path, {}, depth)
            os.fsync(fd)
            if path not in self._mounted:
                with contextlib.suppress(OSError):  # it has files of the application
                    os.rmdir(name, dir_fd=parent)

    def _update_file(self, directory: int, path: str, file: ProjectFile) -> None:
        name, stamp = os.path.basename(path), _file_stamp(path, file)
        with _open(directory, name, stat.S_IFREG) as old:
            if old is None:
                # An entrypoint may have given the directory to the user that it switches to.
                info = os.fstat(directory)
                owner = self._owner if self._owner[0] else (info.st_uid, info.st_gid)
                with _temporary(directory, file, stamp, owner):
                    try:
                        os.link(
                            _TEMPORARY,
                            name,
                            src_dir_fd=directory,
                            dst_dir_fd=directory,
                            follow_symlinks=False,
                        )
                    except FileExistsError:
                        self.kept.append(path)
            elif (before := _read_stamp(old)) == stamp:
                return
            elif _read(old) == file.data:  # also after a restore that has lost the stamps
                if before:
                    os.fchmod(old, file.mode)
                os.setxattr(old, STAMP, stamp)
            elif not _replace(directory, path, old, file):
                self.kept.append(path)


def _replace(directory: int, path: str, old: int, file: ProjectFile) -> bool:
    """Replace the open file `old`. Return False if the application has changed it."""
    name, info = os.path.basename(path), os.fstat(old)
    if not _is_unchanged(old, path):
        return False
    with (
        _temporary(directory, file, _file_stamp(path, file), (info.st_uid, info.st_gid)),
        _open(directory, name, stat.S_IFREG) as present,
    ):
        # Writing to the disk has taken a while.
        if present is None or not _is_unchanged(present, path):
            return False
        os.rename(_TEMPORARY, name, src_dir_fd=directory, dst_dir_fd=directory)
    return True


@contextlib.contextmanager
def _temporary(
    directory: int, file: ProjectFile, stamp: bytes, owner: tuple[int, int]
) -> Iterator[None]:
    fd = os.open(_TEMPORARY, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=directory)
    try:
        os.setxattr(fd, STAMP, stamp)
        write_file(fd, file, owner)
        yield
    finally:
        os.close(fd)
        _remove_temporary(directory)


def write_file(fd: int, file: ProjectFile, owner: tuple[int, int]) -> None:
    """Give a new file its data, owner and mode, and sync it to the disk."""
    with open(fd, "wb", closefd=False) as stream:
        stream.write(file.data or b"")
    os.fchown(fd, *owner)
    os.fchmod(fd, file.mode)
    os.fsync(fd)


def _remove_temporary(directory: int) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(_TEMPORARY, dir_fd=directory)


@contextlib.contextmanager
def _open(directory: int, name: str, kind: int) -> Iterator[int | None]:
    """Yield a descriptor for reading, or None if `name` is missing or not of the type `kind`."""
    fd = None
    with contextlib.suppress(FileNotFoundError):
        # Look first: opening a device can have effects, and opening a pipe can block.
        found = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=directory)
        try:
            if stat.S_IFMT(os.fstat(found).st_mode) == kind:
                fd = os.open(f"/proc/self/fd/{found}", os.O_RDONLY)
        finally:
            os.close(found)
    try:
        yield fd
    finally:
        if fd is not None:
            os.close(fd)


def _make_directory(parent: int, name: str) -> bool:
    """Create a directory for `_open_up`. Return False if something else has its name."""
    with contextlib.suppress(FileExistsError):
        os.mkdir(name, _NEW_MODE, dir_fd=parent)
    return stat.S_ISDIR(os.stat(name, dir_fd=parent, follow_symlinks=False).st_mode)


def _invalidate(directory: int) -> None:
    os.setxattr(directory, STAMP, _UNFINISHED)
    os.fsync(directory)


def _has_mode(fd: int, mode: int) -> bool:
    """Whether a directory belongs to this daemon and has `mode`. It may have inherited setgid."""
    info = os.fstat(fd)
    return info.st_uid == os.geteuid() and info.st_mode & 0o1777 == mode


def _open_up(fd: int, first_mode: int = _NEW_MODE) -> None:
    """Let all users write to a directory that is still as this daemon has created it."""
    if _has_mode(fd, first_mode):
        with os.scandir(fd) as entries:
            if next(entries, None) is None:
                os.fchmod(fd, _OPEN_MODE)


def _read(fd: int) -> bytes:
    """Return the data of a file, or enough of it to differ from every project file."""
    return os.pread(fd, min(os.fstat(fd).st_size, PARTS_MAX * SECRET_BYTES_MAX) + 1, 0)


def _read_stamp(fd: int) -> bytes:
    try:
        return os.getxattr(fd, STAMP)
    except OSError as error:
        if error.errno not in (errno.ENODATA, errno.ENOTSUP):
            raise
        return b""


def _is_unchanged(fd: int, path: str) -> bool:
    stamp = _read_stamp(fd)
    return bool(stamp) and stamp.startswith(_digest(path, _read(fd)))


def _digest(path: str, data: bytes) -> bytes:
    """With the path, a copy that the application has made by `cp -a` does not match its stamp."""
    return hashlib.sha256(os.fsencode(path) + b"\0" + data).hexdigest()[:32].encode()


def _file_stamp(path: str, file: ProjectFile) -> bytes:
    return b"%s %o" % (_digest(path, file.data or b""), file.mode)


def _directory_stamp(path: str, tree: Tree) -> bytes:
    entries = (
        _file_stamp(name, entry) if isinstance(entry, ProjectFile) else _digest(name, b"")
        for name, entry in tree.items()
    )
    return _digest(path, b"\0".join(sorted(entries))) if tree else b""
