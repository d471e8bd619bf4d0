"""Chooses the propagation of a bind mount, or checks the one that the user wants."""

import os
from pathlib import Path

from common.disk.mount_table import find_containing_mount, read_mounts
from common.errors import Invalid


def default_propagation(source: str, state_dir: Path) -> str:
    """Return the propagation for a bind mount that names none. "" means rprivate. It blocks.

    As in Docker, a source such as / follows the machine's mounts. Otherwise, the container would
    keep volumes and disks in use after they are unmounted.
    """
    return "rslave" if state_dir.resolve().is_relative_to(os.path.realpath(source)) else ""


def check_supported(source: str, wanted: str) -> None:
    """Raise Invalid if the machine's mount at `source` does not allow the propagation `wanted`.

    This function blocks: call it in a thread.
    """
    kind = wanted.removeprefix("r")
    if kind not in ("shared", "slave"):
        return
    mount = find_containing_mount(os.path.realpath(source), read_mounts())
    fits = {"shared": {"shared"}, "slave": {"shared", "master"}}[kind]
    if mount is None or not mount.propagation & fits:
        raise Invalid(
            f"bind {source}: propagation {wanted} needs a shared mount; make one with "
            f"`mount --bind {source} {source} && mount --make-shared {source}`"
        )
