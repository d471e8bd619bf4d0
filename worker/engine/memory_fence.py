"""Puts containers inside or outside the memory fence (docs/operations/memory.md).

`worker/pressure/memory_guard.py` decides the limits, and keeps them up to date.
"""

import contextlib
import os
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from common.asyncio_tasks import read_in_thread
from common.config import DaemonConfig
from worker.engine.config import oom_messages
from worker.engine.model.container import BUILD, Container
from worker.runtime.cgroups import Hierarchy
from worker.runtime.cgroups.fence import (
    BUILDS,
    FENCE,
    MemoryController,
    fence_of,
    own_slot,
    task_slot,
)

# Values of `oom_score_adj`. 300 counts like 30 % of the memory that has run out.
TASK_SCORE = 300
GROWER_SCORE = 999
FIRST_TO_DIE = 1000
# A container's weights count only among its siblings, so the slot of builds needs its own.
_BUILD_WEIGHTS = ({"cpu": {"shares": 256}}, {"blockIO": {"weight": 10}})


class MemoryFence:
    """The cgroup around all containers that may be killed when the node's memory runs out."""

    def __init__(self, config: DaemonConfig, hierarchy: Hierarchy) -> None:
        self.enabled = config.resource_guards
        self._hierarchy = hierarchy
        self.memory = MemoryController(hierarchy)
        self.path = f"{config.cgroup_parent}/{FENCE}".strip("/")
        self.builds = f"{self.path}/{BUILDS}"
        self._was_made = False
        # The guard replaces these two. It calls the first in a thread.
        self.first_limits: Callable[[Container, str], dict[str, int]] = lambda *_: {}
        self.on_kill: Callable[[Container, str], None] = lambda *_: None

    def slot_for(self, container: Container) -> str:
        """Return the cgroup in the fence in which `container` starts, or "" if it stays outside.

        A task stays outside if its score protects it: the agent gives 0 to stateful tasks and to
        the proxy, and a user may give less.
        """
        if not self.enabled:
            return ""
        if container.owner == BUILD:
            return self.builds
        if container.task_id and container.host_config.oom_score_adj > 0:
            return f"{self.path}/{task_slot(container.id)}"
        return ""

    def prepare(self, container: Container, cgroup: str) -> None:
        """Create and limit the slot of a container that is about to start in `cgroup`.

        This blocks. Without a memory controller, the container starts without these limits; if
        cgroups cannot be created at all, the shim reports that.
        """
        if fence_of(cgroup) != self.path:
            return
        slot = os.path.dirname(cgroup)
        with contextlib.suppress(OSError):
            self._make_slot(slot)
            for path, limit in self.first_limits(container, slot).items():
                self.memory.set_limit(path, limit)
        if slot == self.builds:
            for weight in _BUILD_WEIGHTS:
                with contextlib.suppress(OSError):  # not every kernel has these weights
                    self._hierarchy.update(slot, weight)

    def _make_slot(self, slot: str) -> None:
        if self._was_made and slot != self.builds:
            with contextlib.suppress(FileNotFoundError):  # a shim that ends removes the fence
                self.memory.make_slot(slot)
                return
        self._hierarchy.make_parent(self.path)
        self.memory.count_children(self.path)
        self._hierarchy.make_parent(slot)
        self._was_made = True

    def discard(self, cgroup: str) -> None:
        """Remove the slot of a container that has failed to start. This blocks."""
        if slot := own_slot(cgroup):
            with contextlib.suppress(OSError):
                self._hierarchy.remove(slot)

    def remove_stray_slots(self, containers: Iterable[Container]) -> None:
        """Remove the empty slots that a crash has left, and that none of `containers` needs."""
        needed = {BUILDS, *(task_slot(container.id) for container in containers)}
        for slot in self.memory.slots(self.path):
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

    async def advice_for_build(self, killed: Container) -> str:
        """Return which limit the step of a build has reached, and the ways out."""
        host = killed.host_config
        node_limit = 0
        if not host.cgroup_parent:
            with contextlib.suppress(OSError):  # there is no fence
                node_limit = await read_in_thread(self.memory.limit, self.builds)
        own_limit = host.memory if killed.killed_at_own_limit else 0
        return oom_messages.build_advice(own_limit=own_limit, node_limit=node_limit)
