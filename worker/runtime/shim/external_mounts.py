"""Prepares mounts for another OCI runtime, so that they behave as with the built-in one.

The runtime runs in a private mount namespace, to which nothing propagates. And its option `ro` does
not cover the mounts below a bind mount. So such a source is opened as the built-in runtime does it,
and mounted in that namespace. The runtime gets this mount as the source. The same goes for the
/dev/shm of another container.
"""

import os
from typing import Any

from worker.runtime import secure_join
from worker.runtime import syscalls as sc
from worker.runtime.init import mounts, tmpfs_modes
from worker.runtime.plan import ContainerPlan, Mount

_RESTRICTIONS = {
    "ro": os.ST_RDONLY,
    "nosuid": os.ST_NOSUID,
    "nodev": os.ST_NODEV,
    "noexec": os.ST_NOEXEC,
}


def _restrictions(source: str) -> list[str]:
    """Return the source's mount flags as options, because a runtime's remount clears them."""
    try:
        flags = os.statvfs(source).f_flag
    except FileNotFoundError:  # the runtime reports it
        return []
    return [option for option, flag in _RESTRICTIONS.items() if flags & flag]


def _propagation(mount: Mount) -> int:
    return mount.propagation[0] if mount.propagation else sc.MS_PRIVATE


def open_sources(plan: ContainerPlan) -> dict[int, int]:
    """Return detached mounts by their index in the plan. Call it in the machine's namespace."""
    found = {}
    for index, mount in enumerate(plan.mounts):
        if mount.kind == "shm-of":
            found[index] = mounts.clone_dev_shm(mount.source)
        elif mount.kind == "bind" and (
            _propagation(mount) != sc.MS_PRIVATE or (mount.recursive and mount.attributes)
        ):
            found[index] = mounts.clone_bind_mount(mount, -1)
    return found


def prepare(
    config: dict[str, Any], plan: ContainerPlan, sources: dict[int, int], directory: str
) -> None:
    """Mount `sources` below `directory`, and change `config` to fit.

    Call this only in the private namespace, after the container's root is mounted. In the machine's
    namespace, the removal of `directory` would reach the user's files.
    """
    base, root = (os.open(path, secure_join.DIRECTORY) for path in (directory, plan.root))
    for index, source in sources.items():
        mounts.attach_mount(source, base, f"/source-{index}")
        config["mounts"][index]["source"] = f"{directory}/source-{index}"
        if plan.mounts[index].kind == "shm-of":
            config["mounts"][index] |= {"type": "bind", "options": ["bind"]}
    for mount in config["mounts"]:
        if mount.get("type") == "bind":
            mount["options"] += _restrictions(mount["source"])
    if sources:
        # runc uses the first mount of cgroups that it finds, and newer kernels list mounts by age.
        # In a copy of the namespace, /sys/fs/cgroup is older than a read-only source that has it.
        sc.unshare(sc.CLONE_NEWNS)
    for index, mode in tmpfs_modes.inherited_modes(plan, root).items():
        config["mounts"][index]["options"].append(f"mode={mode}")
    kinds = {_propagation(mount) for mount in plan.mounts}
    if kinds - {sc.MS_PRIVATE}:  # otherwise, the runtime would cut the sources off at its start
        config["linux"]["rootfsPropagation"] = "shared" if sc.MS_SHARED in kinds else "rslave"
