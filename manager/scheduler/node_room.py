"""Calculates how much memory and disk space a node has left, from its report and its tasks.

A report is always a little late. So the tasks that the scheduler knows count, and not those in the
report: one that has ended gives its memory back at once, and one that is still warming up counts
with the size to which it is expected to grow.
"""

from typing import NamedTuple

import msgspec

from common.model.service import ServiceSize
from common.protocol.node_resources import ResourceReport
from manager.scheduler.task_resources import TaskResources

MIB = 1 << 20
# A node with this much free memory is never tight, however many tasks of unknown size it gets.
AMPLE = 2048 * MIB
TIGHT = 512 * MIB  # with less, the nodes with the most free memory come first
UNKNOWN_SIZE = 128 * MIB  # what a new task counts for this order. No task waits because of it


class RoomNeed(msgspec.Struct, frozen=True, kw_only=True):
    """What one task needs of a node's measured room, in bytes (`room_need.py`).

    The task waits for `memory`. It prefers nodes that also have `peak` and `disk`.
    """

    memory: int = 0
    peak: int = 0
    disk: int = 0
    is_peak: bool = False  # `memory` is a peak, so the peaks of the other tasks count, too
    # The node of the slot's previous task. If that makes room for this one, `at_home` is what this
    # one needs there instead of `memory`.
    home: str = ""
    at_home: int | None = None
    runs_beside: bool = False  # the previous task is to run until this one does
    has_waited: bool = False  # the task has found no room before, perhaps under another leader


NO_NEED = RoomNeed()


class Charge(NamedTuple):
    """What one task takes of its node's memory: usually, and at its peak."""

    usual: int
    peak: int
    is_unknown: bool = False
    is_growing: bool = False  # its peak may turn out to be its usual size


class NodeRoom:
    """The room of one node. `charge` and `release` follow its tasks."""

    def __init__(self, report: ResourceReport) -> None:
        self.report = report
        self.measured = {task.task_id: task for task in report.tasks}
        self.services = {task.service_id for task in report.tasks}
        self.total = report.memory_available + sum(task.used for task in report.tasks)
        self.free = self.total
        self.free_at_peak = self.total
        self.charges: dict[str, Charge] = {}  # by task id
        self._unknown = 0

    @property
    def is_disk_full(self) -> bool:
        return bool(self.report.disk_total) and not self.report.disk_available

    @property
    def tightness(self) -> int:
        """Return 0 for a node with room, and otherwise a number that grows as the room shrinks."""
        if self.free_at_peak >= AMPLE:
            return 0
        lack = TIGHT - self.free_at_peak + self._unknown * UNKNOWN_SIZE
        return max(-(-lack // UNKNOWN_SIZE), 0)

    def free_for(self, need: RoomNeed) -> int:
        """Return the memory that is free for `need`. Peaks pass, so only the highest one counts.

        A task that may still grow counts with its peak, except while a task is being replaced:
        the doubt would stop the old one first.
        """
        if not need.is_peak:
            return self.free
        bursts = [
            charge.peak - charge.usual
            for charge in self.charges.values()
            if need.runs_beside or not charge.is_growing
        ]
        return self.free_at_peak + sum(bursts) - max(bursts, default=0)

    def has_memory(self, need: RoomNeed, node_id: str) -> bool:
        if node_id == need.home and need.at_home is not None:
            # The task has run here, perhaps with the help of swap, and kills nobody by using it.
            return need.at_home <= max(self.free + self.report.swap_free, 0)
        wanted = max(need.memory, 1)
        return self.free_at_peak >= wanted or self.free_for(need) >= wanted

    def is_preferred(self, need: RoomNeed, service_id: str) -> bool:
        """Whether there is room for the task's peak, and for its image."""
        if self.free_at_peak < need.peak:
            return False
        report = self.report
        has_image = service_id in self.services
        return has_image or not report.disk_total or report.disk_available >= need.disk

    def charge(self, task_id: str, need: TaskResources, size: ServiceSize | None) -> None:
        charge = self._expected(task_id, need, size)
        self.charges[task_id] = charge
        self._add(charge, 1)

    def release(self, task_id: str) -> None:
        self._add(self.charges.pop(task_id), -1)

    def _add(self, charge: Charge, sign: int) -> None:
        self.free -= sign * charge.usual
        self.free_at_peak -= sign * charge.peak
        self._unknown += sign * charge.is_unknown

    def _expected(self, task_id: str, need: TaskResources, size: ServiceSize | None) -> Charge:
        seen = self.measured.get(task_id)
        used = seen.used if seen else 0
        peak = max(used, seen.peak) if seen else 0
        if seen and not seen.is_warming_up:
            return Charge(used, peak)
        if reserved := need.amount.memory_bytes:
            return Charge(max(used, reserved), max(peak, reserved))
        if size is None:
            return Charge(used, peak, is_unknown=peak < UNKNOWN_SIZE)
        usual = max(used, need.within_limit(size.start_peak))
        return Charge(usual, max(usual, peak, need.within_limit(size.peak)), is_growing=True)
