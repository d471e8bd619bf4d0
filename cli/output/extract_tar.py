"""Writes the files of a tar archive from a container to this machine.

The container controls the archive. So each directory is opened from its parent without following
links, and a file is replaced, not written into: it may have other names.
"""

import contextlib
import errno
import os
import secrets
import shutil
import stat
import tarfile
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

from cli.client.errors import CliError

_CHUNK = 128 * 1024  # tarfile copies each chunk several times, so it should fit the CPU's cache
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
_PASS = getattr(os, "O_PATH", os.O_RDONLY) | os.O_DIRECTORY  # needs no permission to list


def unpack_archive(
    archive: tarfile.TarFile, directory: Path, name: str, *, owners: bool = False
) -> None:
    """Unpack an archive of one file or directory into `directory`, under the name `name`.

    If `name` is "", only the contents of the archived directory are written. The new files belong
    to the current user. If `owners` is set and the user is root, they keep the archive's owners.
    Raises CliError.
    """
    writer = _Writer(archive, directory, name, owners and os.geteuid() == 0)
    for member in archive:
        inner = writer.path(member.name)
        if member.offset and member.issym() and inner == PurePosixPath(name):
            raise CliError(f"the archive names {member.name} twice, once as a link")
        if ".." in inner.parts or inner.is_absolute():
            raise CliError(
                f"the archive names {member.name}, which is outside the copied directory"
            )
        if not (member.isfile() or member.isdir() or member.issym() or member.islnk()):
            raise CliError(
                f"cannot write {inner}: it is a device or a pipe; write - as the target to get a "
                "tar archive"
            )
        try:
            if inner.parts:
                writer.write(member, inner)
        except (tarfile.TarError, OSError, ValueError, OverflowError) as error:
            reason = getattr(error, "strerror", None) or error
            raise CliError(f"cannot write {directory / inner}: {reason}") from error


class _Writer:
    def __init__(self, archive: tarfile.TarFile, directory: Path, name: str, owners: bool) -> None:
        self._archive = archive
        self._directory = directory
        self._name = name
        self._owners = owners
        self._written: set[PurePosixPath] = set()  # all that hard links may name

    def path(self, name: str) -> PurePosixPath:
        """Return where a member goes. The archive's top directory is `.` for `PATH/.`."""
        return PurePosixPath(self._name, name.partition("/")[2].lstrip("/"))

    def write(self, member: tarfile.TarInfo, inner: PurePosixPath) -> None:
        with self._parent(inner) as parent:
            there = _kind(parent, inner.name)
            if member.isdir():
                if there == stat.S_IFLNK:
                    os.unlink(inner.name, dir_fd=parent)
                if there != stat.S_IFDIR:
                    os.mkdir(inner.name, 0o700, dir_fd=parent)
                with _opened(parent, inner.name, _DIRECTORY) as directory:
                    self._describe(directory, member)
            elif there in (stat.S_IFCHR, stat.S_IFIFO) and "/" not in member.name:
                with _opened(parent, inner.name, os.O_WRONLY | os.O_NOFOLLOW) as device:
                    self._fill(device, member)  # the user has named it, such as /dev/null
            else:
                new = f".shoal-{secrets.token_hex(8)}"
                try:
                    self._create(member, parent, new)
                    os.rename(new, inner.name, src_dir_fd=parent, dst_dir_fd=parent)
                finally:
                    with contextlib.suppress(FileNotFoundError):
                        os.unlink(new, dir_fd=parent)
                self._written.add(inner)

    def _create(self, member: tarfile.TarInfo, parent: int, name: str) -> None:
        if member.issym():
            os.symlink(member.linkname, name, dir_fd=parent)
            if self._owners:
                os.chown(name, member.uid, member.gid, dir_fd=parent, follow_symlinks=False)
        elif member.islnk():
            first = self.path(member.linkname)
            if first not in self._written:
                raise OSError(errno.EPERM, f"it is a link to {first}, which is outside the copy")
            with self._parent(first) as source:
                os.link(
                    first.name, name, src_dir_fd=source, dst_dir_fd=parent, follow_symlinks=False
                )
        else:
            with _opened(parent, name, os.O_WRONLY | os.O_CREAT | os.O_EXCL) as file:
                self._fill(file, member)
                self._describe(file, member)

    def _fill(self, fd: int, member: tarfile.TarInfo) -> None:
        data = self._archive.extractfile(member) if member.isfile() else None
        if data is None:
            raise OSError(errno.EINVAL, "only a file can be copied to a device")
        with open(fd, "wb", closefd=False) as file:
            shutil.copyfileobj(data, file, _CHUNK)

    def _describe(self, fd: int, member: tarfile.TarInfo) -> None:
        """Set owner, mode and time. Nothing is setuid or setgid, and only the owner can write."""
        # Some file systems have no owners or modes, and a directory may be another user's.
        with contextlib.suppress(PermissionError):
            if self._owners:
                os.fchown(fd, member.uid, member.gid)
        with contextlib.suppress(PermissionError):
            os.fchmod(fd, member.mode & 0o755 | (0o700 if member.isdir() else 0o600))
            os.utime(fd, (member.mtime, member.mtime))

    @contextlib.contextmanager
    def _parent(self, inner: PurePosixPath) -> Iterator[int]:
        fd = os.open(self._directory, _PASS)
        try:
            for part in inner.parts[:-1]:
                if (kind := _kind(fd, part)) == stat.S_IFLNK:
                    raise OSError(errno.ELOOP, "a link leads elsewhere; copy to an empty directory")
                if not kind:
                    os.mkdir(part, 0o755, dir_fd=fd)
                fd, above = os.open(part, _PASS | os.O_NOFOLLOW, dir_fd=fd), fd
                os.close(above)
            yield fd
        finally:
            os.close(fd)


def _kind(parent: int, name: str) -> int:
    """Return the type of a file, such as S_IFDIR; 0 if there is none."""
    try:
        return stat.S_IFMT(os.stat(name, dir_fd=parent, follow_symlinks=False).st_mode)
    except FileNotFoundError:
        return 0


@contextlib.contextmanager
def _opened(parent: int, name: str, flags: int) -> Iterator[int]:
    fd = os.open(name, flags, 0o600, dir_fd=parent)
    try:
        yield fd
    finally:
        os.close(fd)
