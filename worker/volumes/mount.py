"""Mounts volumes according to their options, and finds existing mounts.

Its functions block: call them in a thread.

Mounts under the state directory are dangerous. If a user deletes that directory with `rm -rf`, this
also deletes the files of a bind volume at their source, and those of an NFS volume on the server.
So volumes are mounted elsewhere:

volumes/NAME/_data -> /run/shoal-volume-mounts/NAME     while the volume is used

Programs that use `_data` follow the link. Programs that delete or copy the state directory do not.
"""

import contextlib
import errno
import logging
import os
import stat
from pathlib import Path

import msgspec

from common.disk import lookup
from common.disk.mount_table import read_mounts
from common.host.user_namespace import without_root
from worker.runtime import syscalls as sc
from worker.runtime.init import mounts
from worker.volumes.local_driver_options import MountSpec

_MOST_STACKED = 16
_ASIDE = "-volume-mounts"

_log = logging.getLogger(__name__)


class MountFailure(msgspec.Struct, frozen=True):
    """The reason why a mount failed."""

    errno: int
    text: str


def mounts_directory(run_dir: Path) -> Path:
    """Return the directory in which a daemon mounts volumes.

    It is not inside `run_dir`. So users can delete `run_dir` without deleting files of volumes.
    """
    return run_dir.with_name(f"{run_dir.name}{_ASIDE}")


def replace_with_symlink(place: Path, mounts: Path) -> None:
    """Replace the empty directory `place` by a link into `mounts`. `detach` undoes this.

    If `place` is not empty, it stays a directory, and `attach` mounts over it.
    """
    point = mounts / place.parent.name
    for directory in (mounts, point):
        directory.mkdir(exist_ok=True)
        directory.chmod(0o700)  # other users must not reach the files of volumes
    try:
        if is_managed_symlink(place):
            place.unlink()
        else:
            place.rmdir()
    except FileNotFoundError:
        pass  # a crash has interrupted an earlier replacement
    except OSError as error:
        _log.warning("cannot replace %s by a link, so the mount covers it: %s", place, error)
        return
    place.symlink_to(point)


def _replace_by_directory(place: Path) -> None:
    """Replace the link `place` by an empty directory."""
    point = Path(os.readlink(place))
    place.unlink()
    place.mkdir()
    # The directory may be missing, because /run is empty after a reboot.
    with contextlib.suppress(OSError):
        point.rmdir()


def is_managed_symlink(place: Path) -> bool:
    """Whether `place` is a link that `replace_with_symlink` has created.

    Users may also replace `place` by a link, for example to a larger disk.
    """
    if _place(place) in mount_points():  # do not access a mount, because its server may not answer
        return False
    return lookup.is_symlink(place) and Path(os.readlink(place)).parent.name.endswith(_ASIDE)


def mount_point(place: Path) -> Path:
    """Return the path at which the volume with the directory `place` is or would be mounted."""
    return Path(os.readlink(place)) if is_managed_symlink(place) else place


def attach(wanted: MountSpec, target: str) -> MountFailure | None:
    """Mount `wanted` at `target`, visible on the whole machine.

    If this fails, return the reason.
    """
    try:
        mount = _bind(wanted) if wanted.type == "bind" else _filesystem(wanted)
    except OSError as error:
        return MountFailure(error.errno or errno.EIO, error.strerror or str(error))
    try:
        sc.set_propagation(mount, sc.MS_PRIVATE)
        sc.move_mount(mount, sc.AT_FDCWD, str(mount_point(Path(target))))
    except OSError as error:
        return MountFailure(error.errno or errno.EIO, f"at {target}: {error.strerror}")
    finally:
        os.close(mount)
    return None


def attach_directory(directory: str, target: str, ours: list[str]) -> MountFailure | None:
    """Make a bind mount of `directory` at `target`. If this fails, return the reason.

    `directory` is where a driver has mounted a volume. It is refused if it is one of the daemon's
    own directories (`ours`), is inside one, or contains one.
    """
    real = Path(os.path.realpath(directory))
    for own in map(Path, ours):
        if real == own or own in real.parents or real in own.parents:
            text = f"it overlaps with {own}, which belongs to this daemon"
            return MountFailure(errno.EPERM, text)
    return attach(MountSpec(type="bind", device=str(real), recursive=True), target)


def _bind(wanted: MountSpec) -> int:
    if not stat.S_ISDIR(os.stat(wanted.device).st_mode):
        raise NotADirectoryError(errno.ENOTDIR, "not a directory")
    return mounts.clone_mount(wanted.device, wanted.attributes, wanted.recursive)


def _filesystem(wanted: MountSpec) -> int:
    try:
        context = sc.fsopen(wanted.type)
    except OSError as error:
        if error.errno != errno.ENODEV:
            raise
        text = f"this machine's kernel has no file system {wanted.type!r}"
        raise OSError(error.errno, text) from error
    try:
        sc.fsconfig(context, "source", wanted.device)
        for name, value in wanted.data:
            sc.fsconfig(context, name, value)
        sc.fsconfig_create(context)
        return sc.fsmount(context, wanted.attributes)
    except OSError as error:
        text = f"{error.strerror}{sc.fs_context_error(context)}"
        if error.errno == errno.EPERM:
            text += without_root(f"it cannot mount {wanted.type}; mount it outside, and bind that")
        raise OSError(error.errno, text) from error
    finally:
        os.close(context)


def detach(target: Path) -> None:
    """Unmount everything at `target`.

    If `replace_with_symlink` has replaced this directory, create the directory again. Programs can
    still use the files that they have opened there.
    """
    point = mount_point(target)
    for _ in range(_MOST_STACKED):
        if not is_mounted(point):
            break
        try:
            sc.unmount(str(point), sc.MNT_DETACH)
        except OSError as error:
            if error.errno != errno.EINVAL:  # EINVAL: it is unmounted already
                raise
    if point != target and not is_mounted(point):
        _replace_by_directory(target)


def is_mounted(target: Path) -> bool:
    """Whether anything is mounted at `target`, which may be a link of `replace_with_symlink`."""
    return _place(mount_point(target)) in mount_points()


def contains_mounts(directory: Path) -> bool:
    """Whether anything is mounted at `directory` or under it."""
    place = _place(directory)
    return any(f == place or f.startswith(place + b"/") for f in mount_points())


def _place(path: Path) -> bytes:
    """Return `path` in the form of the kernel's list of mounts.

    This does not access `path` itself, because the server of a mount there may not answer.
    """
    return os.fsencode(Path(os.path.realpath(path.parent), path.name))


def mount_points() -> set[bytes]:
    """Return all mount points of this process's mount namespace."""
    return set(fs_types_by_mount_point())


def fs_types_by_mount_point() -> dict[bytes, str]:
    """Return the file system type of the topmost mount at each mount point."""
    return {os.fsencode(mount.point): mount.kind for mount in read_mounts()}
