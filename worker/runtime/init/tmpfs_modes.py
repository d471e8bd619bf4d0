"""Gives a tmpfs the mode of the image's directory that it hides, as runc does."""

import contextlib
import os
import stat

from worker.runtime import secure_join
from worker.runtime import syscalls as sc
from worker.runtime.plan import ContainerPlan


def inherited_modes(plan: ContainerPlan, root: int) -> dict[int, str]:
    """Return octal modes for the mounts without one, by their index in the plan.

    `root` is the container's root. Call this where the machine's files are visible.
    """
    found = {}
    for index, mount in enumerate(plan.mounts):
        if mount.kind != "tmpfs" or mount.copies_up or "mode" in dict(mount.data):
            continue
        above = [one for one in plan.mounts[:index] if mount.target.startswith(f"{one.target}/")]
        if above and above[-1].kind == "tmpfs" and not above[-1].copies_up:
            found[index] = "1777"  # the image's directory is hidden already, as /dev/shm is
        else:
            with contextlib.suppress(OSError):  # there is no such directory
                found[index] = f"{_mode(root, mount.target, plan.lower):o}"
    return found


def _mode(root: int, target: str, layers: tuple[str, ...]) -> int:
    fd = sc.openat2(root, target, secure_join.DIRECTORY, secure_join.INSIDE)
    try:
        top, path = (os.readlink(f"/proc/self/fd/{one}") for one in (root, fd))
        path = os.path.relpath(path, top)
        # A directory that no layer has is the mount point from an earlier start.
        if layers and not any(os.path.lexists(f"{layer}/{path}") for layer in layers):
            return 0o1777
        return stat.S_IMODE(os.fstat(fd).st_mode)
    finally:
        os.close(fd)
