"""Defines the scheduler's record of one node: its capacity, and what its tasks use."""

import datetime as dt
import itertools
from collections import deque
from collections.abc import Iterator, Mapping
from typing import TypeVar

from common import generic_resources
from common.model.node import Node
from common.model.task import Task
from manager.scheduler.node_room import NodeRoom
from manager.scheduler.task_resources import (
    HostPort,
    ResourceAmount,
    TaskResources,
    named_generic_resources,
)

# The scheduler avoids a node where a service failed FAILURES_MAX times within FAILURES_WINDOW.
FAILURES_MAX = 5
FAILURES_WINDOW = dt.timedelta(minutes=5)

K = TypeVar("K")
SpecKey = tuple[str, int]  # service id and spec version, for which failures are counted


def service_version_key(task: Task) -> SpecKey:
    return task.service_id, task.spec_version.index if task.spec_version is not None else 0


class NodeInfo:
    """The scheduler's record of one node. `node` is None if only tasks of the node are known."""

    def __init__(self, id: str) -> None:
        self.id = id
        self.node: Node | None = None
        self.capacity = ResourceAmount()
        self.nano_cpus = 0  # CPUs that tasks have reserved, in billionths of a CPU
        self.memory_bytes = 0
        self.load = 0  # reserved share of CPU or memory, whichever is higher, in sixteenths
        self.generic: dict[str, int] = {}
        # (Kind, name) of a generic resource -> number of tasks that use it.
        self.names: dict[tuple[str, str], int] = {}
        self.ports: dict[HostPort, int] = {}
        self.active = 0  # number of tasks that should run
        # Service id -> how many tasks of the service should run on this node
        self.active_of: dict[str, int] = {}
        # Tasks that `NodeSet.ignore_replaced_tasks` has taken out of these two counts.
        self.replaced = 0
        # The tasks on the node by id, including those that should stop
        self.tasks: dict[str, TaskResources] = {}
        self.room: NodeRoom | None = None  # None: the node does not report what it has left
        self._failures: dict[SpecKey, deque[dt.datetime]] = {}

    def has_capacity(self, need: ResourceAmount) -> bool:
        capacity = self.capacity
        return (
            self.nano_cpus + need.nano_cpus <= capacity.nano_cpus
            and self.memory_bytes + need.memory_bytes <= capacity.memory_bytes
            and (
                not need.generic
                or all(
                    self.generic.get(kind, 0) + count <= capacity.generic.get(kind, 0)
                    for kind, count in need.generic.items()
                )
            )
        )

    def set_capacity(self, capacity: ResourceAmount) -> None:
        self.capacity = capacity
        self._weigh()

    def _weigh(self) -> None:
        capacity = self.capacity
        cpus = self.nano_cpus * 16 // (capacity.nano_cpus or 1)
        memory = self.memory_bytes * 16 // (capacity.memory_bytes or 1)
        self.load = cpus if cpus > memory else memory

    def recent_failure_count(self, key: SpecKey, now: dt.datetime) -> int:
        """Return how often this service version failed on the node recently.

        If there were fewer than FAILURES_MAX failures, return 0.
        """
        if not self._failures:
            return 0
        times = self._failures.get(key, ())
        if len(times) < FAILURES_MAX:
            return 0
        # After a change of the leader, the times are not sorted. If the clock was set back, they
        # can be in the future.
        count = sum(abs(now - time) < FAILURES_WINDOW for time in times)
        return count if count >= FAILURES_MAX else 0

    def record_failure(self, key: SpecKey, when: dt.datetime) -> None:
        older = [other for other in self._failures if other[0] == key[0] and other[1] < key[1]]
        for other in older:
            # Failures of an older version of the service do not count any more.
            del self._failures[other]
        self._failures.setdefault(key, deque(maxlen=10 * FAILURES_MAX)).append(when)

    def forget_failures(self, service_id: str) -> bool:
        """Forget all failures of a service. Return whether there were any."""
        if not self._failures:
            return False
        gone = [key for key in self._failures if key[0] == service_id]
        for key in gone:
            del self._failures[key]
        return bool(gone)

    def adjust_reserved(self, need: TaskResources, sign: int) -> None:
        """Add the resources of a task to the used ones (`sign` is 1), or remove them (-1)."""
        wanted = need.amount
        if wanted.nano_cpus or wanted.memory_bytes:
            self.nano_cpus += sign * wanted.nano_cpus
            self.memory_bytes += sign * wanted.memory_bytes
            self._weigh()
        if wanted.generic:
            for kind, count in wanted.generic.items():
                _count(self.generic, kind, sign * count)
        for port in need.ports:
            _count(self.ports, port, sign)
        for name in need.names:
            _count(self.names, name, sign)

    def claim_generic_resources(
        self, kinds: Mapping[str, int]
    ) -> tuple[generic_resources.GenericResource, ...]:
        """Return the generic resources for a task. `kinds` has the requested number of each kind.

        If the resources of a kind have names, such as GPUs, free ones are chosen and marked as
        used. The node must have enough free resources.
        """
        found = tuple(self._free(kinds))
        for name in named_generic_resources(found):
            _count(self.names, name, 1)
        return found

    def _free(self, kinds: Mapping[str, int]) -> Iterator[generic_resources.GenericResource]:
        known = self.node.description.resources.generic_resources if self.node is not None else ()
        names = generic_resources.names_by_kind(known)
        for kind, count in kinds.items():
            if kind in names:
                unclaimed = (name for name in names[kind] if (kind, name) not in self.names)
                yield from (
                    generic_resources.named_resource(kind, n)
                    for n in itertools.islice(unclaimed, count)
                )
            else:
                yield generic_resources.discrete_resource(kind, count)

    def adjust_active_count(self, service_id: str, sign: int) -> None:
        """Add 1 to the number of the service's tasks that should run here, or subtract 1.

        `sign` is 1 or -1.
        """
        self.active += sign
        if count := self.active_of.get(service_id, 0) + sign:
            self.active_of[service_id] = count
        else:
            del self.active_of[service_id]


def _count(counts: dict[K, int], key: K, change: int) -> None:
    if count := counts.get(key, 0) + change:
        counts[key] = count
    else:
        counts.pop(key, None)
