"""Checks whether a bind mount can have the propagation that the user wants."""

import os

from common.disk.mount_table import mount_of, read_mounts
from common.errors import Invalid


def check(source: str, wanted: str) -> None:
    """Raise Invalid if the machine's mount at `source` does not allow the propagation `wanted`.

    This function blocks: call it in a thread.
    """
    kind = wanted.removeprefix("r")
    if kind not in ("shared", "slave"):
        return
    mount = mount_of(os.path.realpath(source), read_mounts())
    fits = {"shared": {"shared"}, "slave": {"shared", "master"}}[kind]
    if mount is None or not mount.propagation & fits:
        raise Invalid(
            f"bind {source}: propagation {wanted} needs a shared mount; make one with "
            f"`mount --bind {source} {source} && mount --make-shared {source}`"
        )
