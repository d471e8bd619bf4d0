"""The last space of a disk, which logs and builds leave to volumes and to the Raft log.

The shim imports this module, so it must stay small.
"""

import errno

DISK_FULL = "a disk is full"  # begins the warning of a node that has only its reserve left, or less
MANAGER_PAUSED = "this manager works only as a worker"  # begins the warning of a full manager
_SHARE = 20
_MOST = 1 << 30


def reserve_of(total: int) -> int:
    """Return the size of the reserve on a disk of `total` bytes."""
    return min(total // _SHARE, _MOST)


def is_disk_full_error(error: OSError) -> bool:
    """Whether `error` says that a disk or a quota is full."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT)
