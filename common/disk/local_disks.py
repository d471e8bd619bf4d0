"""Finds the local disks that hold some paths. Call it in a thread: it blocks.

Other file systems are never accessed, because their server may not answer.
"""

import contextlib
import os
from collections.abc import Iterable, Mapping
from pathlib import Path

from common.disk.mount_table import read_mounts

_DISKS = {
    "bcachefs", "btrfs", "exfat", "ext2", "ext3", "ext4", "f2fs", "jfs", "ntfs3", "vfat", "xfs",
    "zfs",
}  # fmt: skip
_ON_THE_WAY = {"devtmpfs", "erofs", "overlay", "ramfs", "rootfs", "squashfs", "tmpfs"}
_LINKS_MAX = 40  # as in the kernel


def disks_for_paths(paths: Iterable[str]) -> dict[int, Path]:
    """Return a mount point of each writable local disk with one of `paths`, by device number."""
    kinds = {Path(mount.point): mount.kind for mount in read_mounts()}
    found: dict[int, Path] = {}
    for path in sorted(paths):
        with contextlib.suppress(OSError):  # one missing path must not hide the other disks
            point = _mount_point(Path(path), kinds)
            if point and kinds[point] in _DISKS and not os.statvfs(point).f_flag & os.ST_RDONLY:
                found.setdefault(point.stat().st_dev, point)
    return found


def paths_on_device(paths: Iterable[str], device: int) -> set[str]:
    """Return those of `paths` that are on the local file system with this device number."""
    kinds = {Path(mount.point): mount.kind for mount in read_mounts()}
    there = set()
    for path in paths:
        with contextlib.suppress(OSError):  # it was deleted
            if _mount_point(Path(path), kinds) and os.stat(path).st_dev == device:
                there.add(path)
    return there


def _mount_point(path: Path, kinds: Mapping[Path, str]) -> Path | None:
    """Follow the links in `path`, and return its mount point; None if it leaves this machine."""
    here, left, links = Path("/"), list(path.parts), 0
    while left:
        here = Path(os.path.normpath(here / left.pop(0)))
        if links > _LINKS_MAX or (here in kinds and kinds[here] not in _DISKS | _ON_THE_WAY):
            return None
        if here.is_symlink():
            left[:0] = here.readlink().parts
            here, links = here.parent, links + 1
    return next((place for place in (here, *here.parents) if place in kinds), None)
