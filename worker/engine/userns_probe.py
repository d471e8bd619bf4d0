"""Checks at the daemon's start whether images can be mounted with `userns_remap`."""

import os
import tempfile

from common.errors import Invalid
from worker.runtime.init import mounts
from worker.runtime.plan import IdMapping, Ids
from worker.runtime.userns import UserNamespaces

_SINCE = (5, 19)  # first Linux version in which overlayfs accepts layers with mapped ids


def check_idmapped_overlay(directory: str, uids: Ids, gids: Ids) -> None:
    """Mount an overlay under `directory` with mapped ids, as a test. Needs its own process.

    If the mount fails, raises Invalid with the reason.
    """
    with tempfile.TemporaryDirectory(dir=directory, prefix=".userns-") as place:
        lower, upper, work = (f"{place}/{name}" for name in ("lower", "upper", "work"))
        for path in (lower, upper, work):
            os.mkdir(path)
        try:
            users = UserNamespaces().get(IdMapping(uids, gids))
            os.close(mounts.idmapped_overlay((lower,), upper, work, 0, users))
        except OSError as error:
            text = explain_failure(os.uname().release, directory, error.strerror or str(error))
            raise Invalid(text) from error


def explain_failure(release: str, directory: str, error: str) -> str:
    """Return the text that tells the user why the test failed with `error`, and what to do."""
    if tuple(int(part) for part in release.split("-")[0].split(".")[:2]) < _SINCE:
        return (
            f"userns_remap does not work on Linux {release}, which cannot map the user ids of "
            "images; install Linux 5.19 or newer (on Ubuntu 22.04: apt install "
            "linux-generic-hwe-22.04), or remove the setting"
        )
    return (
        f"userns_remap does not work with state_dir on the file system of {directory}: {error}; "
        "use ext4, xfs or btrfs, or remove the setting"
    )
