"""Calculates how much memory and disk space a node has left, from its report and its tasks.

A report is always a little late. So the tasks that the scheduler knows count, and not those in the
report: one that has ended gives its memory back at once, and one that is still starting counts
with the size of the other tasks of its service.
"""

import msgspec

from common.protocol.node_resources import ResourceReport

MIB = 1 << 20
# A node with this much free memory is never tight, however many tasks of unknown size it gets.
AMPLE = 2048 * MIB
TIGHT = 512 * MIB  # with less, the nodes with the most free memory come first
UNKNOWN_SIZE = 128 * MIB  # what a new task counts for this order

# What a node lacks, by weight. Too little memory ends in a kill, while a short disk may do no harm.
_NO_ROOM_FOR_IMAGE, _FULL_DISK, _NEEDS_SWAP, _NO_MEMORY = 1, 2, 3, 6
SHORTAGE_MAX = _FULL_DISK + _NO_MEMORY


class RoomNeed(msgspec.Struct, frozen=True, kw_only=True):
    """What one task is expected to take, in bytes (`room_need.py`). It ranks the nodes."""

    memory: int = 0
    disk: int = 0
    prefers_most_memory: bool = False  # its predecessor has lost its node, or has outgrown it
    home: str = ""  # the node on which the slot's previous task still takes memory
    runs_beside: bool = False  # that task is to run until this one does; otherwise it makes room
    # True: rather than go to a node without `memory`, it lets the previous task stop first.
    must_fit: bool = False


NO_NEED = RoomNeed()


class NodeRoom:
    """The room of one node. `charge` and `release` follow its tasks."""

    def __init__(self, report: ResourceReport) -> None:
        self.report = report
        self.used = {task.task_id: task.used for task in report.tasks}
        self.services = {task.service_id for task in report.tasks}
        self.free = report.memory_available + sum(self.used.values())
        self.charges: dict[str, int] = {}  # by task id
        self._unknown: set[str] = set()  # ids of starting tasks whose size nothing tells

    @property
    def free_with_swap(self) -> int:
        return self.free + self.report.swap_free

    @property
    def expected_growth(self) -> int:
        """What is set aside for starting tasks, beyond what they use."""
        return sum(charge - self.used.get(id, 0) for id, charge in self.charges.items())

    def tightness(self, need: RoomNeed) -> int:
        """Return 0 for a node with room, and otherwise a number that grows as the room shrinks."""
        if self.free >= AMPLE:
            return 0
        wanted = AMPLE if need.prefers_most_memory else TIGHT
        lack = wanted - self.free + len(self._unknown) * UNKNOWN_SIZE
        return max(-(-lack // UNKNOWN_SIZE), 0)

    def shortage(self, need: RoomNeed, service_id: str, node_id: str) -> int:
        """Return 0 if the node has what `need` asks for, and at most SHORTAGE_MAX."""
        takes_its_place = node_id == need.home and not need.runs_beside
        of_memory = 0 if takes_its_place else self._memory_shortage(max(need.memory, 1))
        return of_memory + self._disk_shortage(0 if service_id in self.services else need.disk)

    def charge(self, task_id: str, expected: int, *, is_starting: bool) -> None:
        """Count a task. `expected` is the size of its service's tasks, or 0 if none is known."""
        used = self.used.get(task_id, 0)
        may_grow = is_starting or task_id not in self.used
        self.charges[task_id] = max(used, expected) if may_grow else used
        self.free -= self.charges[task_id]
        if may_grow and not expected:
            self._unknown.add(task_id)

    def release(self, task_id: str) -> None:
        self.free += self.charges.pop(task_id)
        self._unknown.discard(task_id)

    def _memory_shortage(self, wanted: int) -> int:
        if self.free >= wanted:
            return 0
        return _NEEDS_SWAP if self.free_with_swap >= wanted else _NO_MEMORY

    def _disk_shortage(self, wanted: int) -> int:
        if not self.report.disk_total:
            return 0
        if not self.report.disk_available:
            return _FULL_DISK
        return _NO_ROOM_FOR_IMAGE if self.report.disk_available < wanted else 0
