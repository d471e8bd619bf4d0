"""Finds the largest task of each service in the latest reports of the nodes."""

from collections.abc import Iterable
from typing import NamedTuple

from common.protocol.node_resources import TaskMemory


class TaskSize(NamedTuple):
    """In bytes. A size from a connected node sorts after any from a lost one, which is older."""

    is_current: bool = False
    memory: int = 0
    image: int = 0


UNKNOWN = TaskSize()


class TaskSizes:
    """The sizes of the services that have tasks in a report."""

    def __init__(self) -> None:
        self._by_service: dict[str, dict[str, TaskSize]] = {}  # and then by node id
        self._services_on: dict[str, list[str]] = {}  # by node id
        self._largest: dict[str, TaskSize] = {}  # a cache, by service id

    def of(self, service_id: str) -> TaskSize:
        if service_id not in self._by_service:
            return UNKNOWN
        if service_id not in self._largest:
            self._largest[service_id] = max(self._by_service[service_id].values())
        return self._largest[service_id]

    def put(self, node_id: str, tasks: Iterable[TaskMemory], *, is_current: bool) -> None:
        """Replace what is known from one node."""
        self.forget(node_id)
        largest: dict[str, TaskSize] = {}
        for task in tasks:
            size = TaskSize(is_current, task.used, task.image_size)
            largest[task.service_id] = max(size, largest.get(task.service_id, UNKNOWN))
        self._services_on[node_id] = list(largest)
        for service_id, size in largest.items():
            self._by_service.setdefault(service_id, {})[node_id] = size
            self._largest.pop(service_id, None)

    def forget(self, node_id: str) -> None:
        for service_id in self._services_on.pop(node_id, ()):
            self._largest.pop(service_id, None)
            del self._by_service[service_id][node_id]
            if not self._by_service[service_id]:
                del self._by_service[service_id]
