"""Puts containers into the cgroups that the memory guard can limit (docs/operations/memory.md).

`worker/pressure/memory_guard.py` decides the limits, and keeps them up to date.
"""

import contextlib
import os
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from common.config import DaemonConfig
from worker.engine.config import oom_messages
from worker.engine.model.container import BUILD, Container
from worker.runtime.cgroups import Hierarchy
from worker.runtime.cgroups.slots import BUILDS, MemoryController, own_slot, slot_of, task_slot

# A container's weights count only among its siblings, so the slot of builds needs its own.
_BUILD_WEIGHTS = ({"cpu": {"shares": 256}}, {"blockIO": {"weight": 10}})


class MemorySlots:
    """The cgroups around the containers that may be killed when the node's memory runs out."""

    def __init__(self, config: DaemonConfig, hierarchy: Hierarchy) -> None:
        self.enabled = config.resource_guards
        self._hierarchy = hierarchy
        self.memory = MemoryController(hierarchy)
        self._parent = config.cgroup_parent.strip("/")
        self.builds = os.path.join(self._parent, BUILDS)
        # The guard replaces these three.
        self.on_start: Callable[[], None] = lambda: None
        self.on_kill: Callable[[Container, str], None] = lambda *_: None
        self.room_for_builds: Callable[[], int] = lambda: 0

    def slot_for(self, container: Container) -> str:
        """Return the slot in which `container` starts, or "" if it gets none.

        A task gets none if its score protects it: the agent gives 0 to stateful tasks and to the
        proxy, and a user may give less.
        """
        if not self.enabled:
            return ""
        if container.owner == BUILD:
            return self.builds
        if container.task_id and container.host_config.oom_score_adj > 0:
            return os.path.join(self._parent, task_slot(container.id))
        return ""

    def prepare(self, cgroup: str) -> None:
        """Create the slot of a container that is about to start in `cgroup`.

        This blocks. Without a memory controller, the container cannot be limited; if cgroups cannot
        be created at all, the shim reports that.
        """
        if not (slot := slot_of(cgroup)):
            return
        with contextlib.suppress(OSError):
            self.memory.make_slot(slot)
        if slot == self.builds:
            for weight in _BUILD_WEIGHTS:
                with contextlib.suppress(OSError):  # not every kernel has these weights
                    self._hierarchy.make_parent(slot)
                    self._hierarchy.update(slot, weight)

    def discard(self, cgroup: str) -> None:
        """Remove the slot of a container that has failed to start. This blocks."""
        if slot := own_slot(cgroup):
            with contextlib.suppress(OSError):
                self._hierarchy.remove(slot)

    def clean_up(self, containers: Iterable[Container]) -> None:
        """Lift the limits of an earlier daemon, and remove slots that a crash has left empty."""
        needed = {BUILDS, *(task_slot(container.id) for container in containers)}
        for slot in self.memory.slots(self._parent):
            self.memory.lift(slot)
            if os.path.basename(slot) not in needed:
                with contextlib.suppress(OSError):
                    self._hierarchy.remove(slot)

    def replace_score(self, cgroup: str, old: int, new: int) -> None:
        """Give the score `new` to the processes of `cgroup` that have `old`. This blocks."""
        with contextlib.suppress(OSError):  # the container has ended
            for pid in self._hierarchy.pids(cgroup):
                file = Path(f"/proc/{pid}/oom_score_adj")
                with contextlib.suppress(OSError):  # the process has ended
                    if int(file.read_text()) == old:
                        file.write_text(str(new))

    def report_kill(self, container: Container, event: dict[str, Any]) -> None:
        """Take note of the shim's event `oom`. A shim of 0.5.0 does not name the limit."""
        has_limit = bool(container.host_config.memory)
        container.killed_at_own_limit = has_limit and event.get("own_limit", True)
        self.on_kill(container, event.get("process", ""))

    def advice_for_build(self, killed: Container) -> str:
        """Return which limit the step of a build has reached, and the ways out."""
        host = killed.host_config
        is_guarded = self.enabled and not host.cgroup_parent
        node_limit = self.room_for_builds() if is_guarded else 0
        own_limit = host.memory if killed.killed_at_own_limit else 0
        return oom_messages.build_advice(own_limit=own_limit, node_limit=node_limit)
