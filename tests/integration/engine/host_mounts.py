"""Creates mounts outside of containers."""

import os
from pathlib import Path

from worker.runtime import syscalls as sc
from worker.runtime.init import mounts


def mount_here(path: Path, propagation: int = 0) -> None:
    """Create a mount.

    `propagation`: MS_PRIVATE, or that of the directory above, which systemd makes shared.
    """
    tree = mounts.create_filesystem("tmpfs", (), 0)
    sc.move_mount(tree, sc.AT_FDCWD, str(path))
    if propagation:
        sc.set_propagation(tree, propagation)
    os.close(tree)
