"""Finds the OCI runtimes that this node has besides the built-in one."""

import shutil
from collections.abc import Mapping
from pathlib import Path

from common.errors import Invalid, NotSupported

BUILT_IN = "shoal"
# These runtimes are available if they are installed, even without a setting.
_FOUND = ("crun", "runc")
_CGROUPS = Path("/sys/fs/cgroup")


class OciRuntimes:
    """The OCI runtimes of this node. `configured`: the paths in the daemon's settings, by name."""

    def __init__(self, *, configured: Mapping[str, str], default: str, cgroup_root: Path) -> None:
        """Find the installed runtimes. Raises Invalid if the default runtime is unknown."""
        self.paths = {name: path for name in _FOUND if (path := shutil.which(name))}
        self.paths |= configured
        self.default = default
        self.binary_path("")
        self._cgroup_root = cgroup_root

    def path_for_new_container(self, name: str) -> str:
        """Like `binary_path`, for a new container. Also raises NotSupported."""
        path = self.binary_path(name)
        if path and not (_CGROUPS.exists() and _CGROUPS.samefile(self._cgroup_root)):
            raise NotSupported(
                f"this node's cgroup_root needs the built-in runtime: {path} only uses {_CGROUPS}"
            )
        return path

    def binary_path(self, name: str) -> str:
        """Return the path of the runtime `name`, or "" for the built-in one.

        An empty `name` means the default runtime. Raises Invalid if the runtime is unknown.
        """
        wanted = name or self.default
        if wanted == BUILT_IN:
            return ""
        if wanted not in self.paths:
            known = ", ".join([BUILT_IN, *sorted(self.paths)])
            raise Invalid(f"unknown or invalid runtime name: {wanted}; this node has {known}")
        return self.paths[wanted]


def init_binary_path() -> str:
    """Return the path of a small init program, for containers whose runtime is not built in.

    Raises Invalid if none is installed. The built-in runtime needs none.
    """
    for name in ("docker-init", "tini"):
        if path := shutil.which(name):
            return path
    raise Invalid(
        "HostConfig.Init with another runtime needs tini: install it, or leave --init out"
    )
