"""Manages control groups (cgroups) of version 1 and 2 through the same interface.

There is one module for each version. Its functions convert OCI's `linux.resources` to cgroup files
and their values, and its class writes these values. Each cgroup is identified by its path below the
mount point, such as "shoal/<id>". This package needs no third-party packages, because the shim
(the process that starts containers and outlives the daemon) imports it.
"""

import errno
import os

from worker.runtime.cgroups.base import ROOT, CgroupUsage, Hierarchy, SupportedLimits
from worker.runtime.cgroups.v1 import LISTING, CgroupV1
from worker.runtime.cgroups.v2 import CgroupV2

__all__ = [
    "ROOT",
    "V1_CONTROLLERS",
    "CgroupUsage",
    "CgroupV1",
    "CgroupV2",
    "Hierarchy",
    "SupportedLimits",
    "detect",
]
V1_CONTROLLERS = ("cpu", "cpuacct", "cpuset", "memory", "pids", "freezer", "devices", "blkio")


def detect(root: str = ROOT) -> Hierarchy:
    """Return the object for the cgroups that are mounted at `root`.

    Raises OSError if there are none that Shoal can use.
    """
    if os.path.exists(f"{root}/cgroup.controllers"):
        return CgroupV2(root)
    controllers = tuple(c for c in V1_CONTROLLERS if os.path.isdir(f"{root}/{c}"))
    if not set(controllers).intersection(LISTING):
        raise OSError(
            errno.ENOENT, f"no cgroup controllers at {root}: mount cgroup2 there, or cgroup v1"
        )
    return CgroupV1(root, controllers)
