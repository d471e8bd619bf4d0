"""Lets containers share cgroups of version 1, because each cgroup needs about 10 KB of memory.

Some controllers (cpuset, devices, freezer) do not count what a container uses. For these
controllers, containers with the usual settings share a cgroup called `usual`. These containers can
use the usual devices and all processors, and are not paused. If such a container is paused or bound
to some of the processors, it gets its own cgroup. So a container without its own cgroup is in the
shared one.
"""

import contextlib
import os
from collections.abc import Callable, Iterator
from typing import Any

from worker.runtime.cgroups import devices
from worker.runtime.cgroups.base import Write, cpuset_writes, mkdir, processes, rmdir, until, write

NAME = "usual"
USUAL_DEVICES = [devices.DENY_ALL, *devices.USUAL]


class SharedCgroups:
    """The shared cgroups in the directories of the `controllers` below `root`.

    `pids` returns a container's processes, and raises FileNotFoundError if the container has ended.
    """

    def __init__(
        self, root: str, controllers: tuple[str, ...], pids: Callable[[str], list[int]]
    ) -> None:
        self._root = root
        self._pids = pids
        trees = {controller: os.stat(f"{root}/{controller}").st_dev for controller in controllers}
        # If several controllers are mounted together, a process has the same cgroup in all of them.
        # So these controllers are left out.
        self._controllers = {
            controller
            for controller in ("cpuset", "devices", "freezer")
            if list(trees.values()).count(trees.get(controller, -1)) == 1
        }

    def usable(self, resources: dict[str, Any]) -> set[str]:
        """Return the controllers whose shared cgroup can be used with these limits."""
        own = set()
        if resources.get("devices") != USUAL_DEVICES:
            own.add("devices")
        if cpuset_writes(resources.get("cpu") or {}):
            own.add("cpuset")
        return self._controllers - own

    def place(self, controller: str, path: str) -> str:
        """Return the directory of the cgroup that the container's processes are in."""
        own = f"{self._root}/{controller}/{path}"
        if controller not in self._controllers or os.path.isdir(own):
            return own
        return self._shared(controller, path)

    def _shared(self, controller: str, path: str) -> str:
        return f"{self._root}/{controller}/{os.path.dirname(path)}/{NAME}"

    def make(self, controller: str, path: str, prepare: Callable[[str], None]) -> None:
        """Create the shared cgroup for the container's cgroup `path`, unless it exists.

        `prepare` gets the path of the new cgroup, and configures it. The cgroup gets its final name
        only afterwards. Otherwise, if this process was killed meanwhile, containers would use
        an unfinished cgroup.
        """
        shared = self._shared(controller, path)
        if not os.path.isdir(shared):
            mkdir(f"{shared}-begun")
            prepare(f"{os.path.dirname(path)}/{NAME}-begun")
            os.rename(f"{shared}-begun", shared)

    @contextlib.contextmanager
    def own_cgroup(self, controller: str, path: str) -> Iterator[None]:
        """Move the container from the shared cgroup to its own one, then run the `with` block.

        The container then keeps its own cgroup. Raises FileNotFoundError if the container has
        ended, and TimeoutError if it starts processes faster than they can be moved.
        """
        if controller not in self._controllers:
            yield
            return
        self._pids(path)
        mkdir(f"{self._root}/{controller}/{path}")
        try:
            until(lambda: self.gather(controller, path), f"{path} forks too fast to be moved")
            yield
        except FileNotFoundError:
            rmdir(f"{self._root}/{controller}/{path}")  # the container has ended meanwhile
            raise

    def gather(self, controller: str, path: str) -> bool:
        """Move the container's processes to its own cgroup.

        Return True if all processes were there already.
        """
        own = f"{self._root}/{controller}/{path}"
        missing = set(self._pids(path)) - set(processes(own))
        for pid in missing:
            with contextlib.suppress(ProcessLookupError):
                write(f"{own}/cgroup.procs", Write(controller, "cgroup.procs", str(pid)))
        return not missing

    def discard(self, controller: str, parent: str) -> None:
        """Remove the shared cgroup of the containers below `parent`, if it is empty."""
        if controller in self._controllers:
            rmdir(f"{self._root}/{controller}/{parent}/{NAME}")
