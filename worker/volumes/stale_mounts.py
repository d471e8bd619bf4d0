"""Finds mounts of volumes whose server is gone, and unmounts them.

Some plugins serve a file system with their own process (FUSE), for example for S3 buckets. If this
process ends, the mount remains, and all access to it fails with "Transport endpoint is not
connected".
"""

import errno
import os
from pathlib import Path

from common.errors import Unavailable
from common.to_process import run_in_process
from worker.runtime import syscalls as sc
from worker.volumes import mount

_ENDED = {errno.ENOTCONN, errno.ESTALE, errno.ECONNABORTED}


async def remove_stale_mounts(directory: Path) -> bool:
    """Unmount FUSE mounts at or in `directory` whose server is gone. Return whether there were any.

    Containers that already have such a mount keep it. A mount that does not answer at all is not
    removed, because its server may only be slow.
    """
    if not (found := fuse_mounts(directory)):
        return False
    try:
        return bool(await run_in_process(detach_stale_mounts, found))
    except Unavailable:
        return False


def fuse_mounts(directory: Path) -> list[str]:
    """Return the FUSE mounts at `directory` and below. This does not access the mounts."""
    own = os.fsencode(Path(os.path.realpath(directory.parent), directory.name))
    return [
        os.fsdecode(point)
        for point, kind in mount.fs_types_by_mount_point().items()
        if (point == own or point.startswith(own + b"/"))
        and kind.partition(".")[0] in ("fuse", "fuseblk")
    ]


def detach_stale_mounts(points: list[str]) -> list[str]:
    """Unmount the mounts in `points` whose server is gone, and return them.

    If a server does not answer, this waits forever.
    """
    lost = []
    for point in points:
        try:
            os.stat(point)
        except OSError as error:
            if error.errno in _ENDED:
                sc.unmount(point, sc.MNT_DETACH)
                lost.append(point)
    return lost
