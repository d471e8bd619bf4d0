"""Keeps the mounts of the cluster's volumes out of the state directory.

Plugins mount volumes at `csi` in the state directory. If a user deleted the state directory with
`rm -rf`, this would delete the files of the mounted volumes, too. So `csi` is a link to a directory
next to `run_dir`:

/var/lib/shoal/csi -> /run/shoal-cluster-volumes

Plugins in containers have a bind mount of `csi`, and see a normal directory there.
"""

import contextlib
import errno
import logging
from pathlib import Path

from common.disk import lookup
from worker.volumes.csi_node import PUBLISHED, STAGED
from worker.volumes.mount import contains_mounts

_log = logging.getLogger(__name__)
_RECORDS = ("volume.json", "volume.json.copy")


def symlink_mount_directory(directory: Path, run_dir: Path, *, after_boot: bool) -> None:
    """Create the link `directory`, and the directory to which it leads. Raises OSError.

    `after_boot`: whether this is the first start of a daemon since the machine has booted. If so,
    and if `directory` is a real directory that contains only old records, it is replaced by the
    link. Later, this is not possible, because running plugins still mount volumes in the real
    directory.
    """
    target = run_dir.with_name(f"{run_dir.name}-cluster-volumes")
    target.mkdir(exist_ok=True)
    target.chmod(0o700)  # other users must not reach the files of volumes
    if lookup.is_symlink(directory):
        if lookup.exists(directory) or not directory.readlink().name.endswith("-cluster-volumes"):
            return
        directory.unlink()  # it was made for another `run_dir`, before a reboot
    if lookup.exists(directory):
        if not after_boot or contains_mounts(directory):
            return
        try:
            _remove_records(directory)
        except OSError as error:
            if error.errno not in (errno.ENOTEMPTY, errno.ENOTDIR):
                raise
            _log.warning(
                "cannot replace %s by a link, because there are files in %s",
                directory,
                error.filename,
            )
            return
    directory.symlink_to(target)


def _remove_records(directory: Path) -> None:
    """Remove the records of volumes in `directory`, and the directory if it is then empty.

    After a boot, no volume is mounted, so the records are not needed.

    Raises OSError, with ENOTEMPTY or ENOTDIR if the directory contains other files.
    """
    for volume in directory.iterdir():
        for name in (STAGED, PUBLISHED):
            with contextlib.suppress(FileNotFoundError):
                (volume / name).rmdir()
        for name in _RECORDS:
            (volume / name).unlink(missing_ok=True)
        volume.rmdir()
    directory.rmdir()
