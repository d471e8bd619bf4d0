"""Keeps files of containers, such as secrets, in memory only.

Its functions block: call them in a thread.

The files are in one tmpfs for the whole node. If the kernel supports that, this tmpfs is never
swapped to disk. Each container with such files has a directory there, with the files 0, 1, 2 and so
on. The files survive a restart of the daemon, but not a reboot.
"""

import contextlib
import os
import shutil
import threading
from collections.abc import Collection, Sequence
from pathlib import Path

from worker.engine.model.container import TmpfsFile
from worker.runtime import syscalls as sc

SIZE = 256 << 20  # largest total size of all files, in bytes
_OPTIONS: dict[str, str | None] = {"source": "tmpfs", "size": str(SIZE), "mode": "0700"}
# noexec is missing, because a container's bind mounts would inherit it, and configs may be scripts.
_ATTRIBUTES = sc.MOUNT_ATTR_NOSUID | sc.MOUNT_ATTR_NODEV


class TmpfsFiles:
    """The in-memory files of all containers of one daemon."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._lock = threading.Lock()  # prevents writing while `remove` unmounts the tmpfs

    def remove_all_except(self, container_ids: Collection[str]) -> None:
        """Remove the files of all containers that are not in `container_ids`.

        A crash may have left such files.
        """
        if self._root.is_dir():
            for directory in os.listdir(self._root):
                if directory not in container_ids:
                    self.remove(directory)

    def write(
        self, container_id: str, points: Sequence[TmpfsFile], contents: Sequence[bytes]
    ) -> None:
        """Write the files of a container, and replace its earlier files."""
        with self._lock:
            self._mount()
            self._write(container_id, points, contents)

    def _write(
        self, container_id: str, points: Sequence[TmpfsFile], contents: Sequence[bytes]
    ) -> None:
        new, directory = self._root / f"{container_id}.new", self.directory(container_id)
        shutil.rmtree(new, ignore_errors=True)
        new.mkdir(mode=0o700)
        for number, (point, content) in enumerate(zip(points, contents, strict=True)):
            handle = os.open(new / str(number), os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600)
            with open(handle, "wb") as file:
                file.write(content)
                os.fchown(handle, point.uid, point.gid)
                os.fchmod(handle, point.mode)
        shutil.rmtree(directory, ignore_errors=True)
        new.rename(directory)

    def directory(self, container_id: str) -> Path:
        """Return the directory for a container's files, whether it exists or not."""
        return self._root / container_id

    def has_missing_files(self, container_id: str, points: Sequence[TmpfsFile]) -> bool:
        """Whether some of the container's files are missing, so that it cannot start."""
        directory = self.directory(container_id)
        return any(not (directory / str(number)).exists() for number in range(len(points)))

    def remove(self, container_id: str) -> None:
        """Remove a container's files. The tmpfs is removed with the last container's files."""
        with self._lock:
            if self._root.is_dir():
                self._remove(container_id)

    def _remove(self, container_id: str) -> None:
        shutil.rmtree(self.directory(container_id), ignore_errors=True)
        shutil.rmtree(self._root / f"{container_id}.new", ignore_errors=True)
        if not os.listdir(self._root):
            # If the tmpfs is still in use, the next call tries again to unmount it.
            with contextlib.suppress(OSError):
                sc.unmount(str(self._root))
            with contextlib.suppress(OSError):
                self._root.rmdir()

    def _mount(self) -> None:
        self._root.mkdir(mode=0o700, parents=True, exist_ok=True)
        if os.path.ismount(self._root):
            _allow_programs(self._root)
            return
        try:
            mount = _tmpfs(_OPTIONS | {"noswap": None})
        except OSError:  # `noswap` needs Linux 6.4, and is not allowed in a user namespace
            mount = _tmpfs(_OPTIONS)
        try:
            sc.move_mount(mount, sc.AT_FDCWD, str(self._root))
        finally:
            os.close(mount)


def _allow_programs(root: Path) -> None:
    """Remove the flag noexec, which release 0.1.0 set on the tmpfs."""
    fd = os.open(root, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        sc.mount_setattr(fd, 0, clear=sc.MOUNT_ATTR_NOEXEC)
    finally:
        os.close(fd)


def _tmpfs(options: dict[str, str | None]) -> int:
    """Return a tmpfs that is not mounted at any path yet. Raises OSError."""
    context = sc.fsopen("tmpfs")
    try:
        for key, value in options.items():
            sc.fsconfig(context, key, value)
        sc.fsconfig_create(context)
        return sc.fsmount(context, _ATTRIBUTES)
    finally:
        os.close(context)
