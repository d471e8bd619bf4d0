"""Decides what a daemon does with a shim of another release.

The shim is the process that starts containers and outlives the daemon.
"""

import hashlib
import sys
from enum import Enum
from pathlib import Path

from common import linux_calls
from common.release_versions import is_older
from common.version import VERSION

_PACKAGES = ("runtime", "ebpf")  # directories of `worker` with the code of the shim process
_DIGITS = 12


class UpgradeAction(Enum):
    """The ways in which a daemon can treat a running shim."""

    KEEP = "the shim runs the installed code, or that of a later release"
    RENEW = "the shim has to change to the installed code"
    REPLACE = "the shim cannot change its code, and is replaced when no container runs"


def installed_version() -> str:
    """Return the version of the installed code for shims.

    It consists of the release, and a digest of the code's files and the Python version.
    """
    worker, digest = Path(__file__).parents[1], hashlib.sha256(sys.version.encode())
    for package in _PACKAGES:
        for path in sorted((worker / package).rglob("*.py")):
            digest.update(f"{path.relative_to(worker)}\0".encode())
            digest.update(path.read_bytes())
    digest.update(Path(linux_calls.__file__).read_bytes())
    return f"{VERSION}+{digest.hexdigest()[:_DIGITS]}"


def choose_upgrade_action(shim: str | None, installed: str) -> UpgradeAction:
    """Decide what to do with a running shim process. Does no I/O.

    `shim` is the version of the code that the process runs. It is None for shims of release
    0.1.0, which do not report a version. `installed` is the result of `installed_version`.
    """
    if shim is None:
        return UpgradeAction.REPLACE
    if shim == installed or is_older(installed, shim):
        return UpgradeAction.KEEP
    return UpgradeAction.RENEW
