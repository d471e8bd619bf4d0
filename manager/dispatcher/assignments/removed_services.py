"""Knows which removed services still serve their dependents, and so need their names. No I/O."""

from common.model.service import Service
from common.model.task import Task
from manager.dispatcher.assignments.endpoint_entries import has_endpoints, is_stopping
from manager.dispatcher.assignments.task_index import TaskIndex, discard_from_index


class RemovedServices:
    """Follows the tasks that `manager/orchestrator/stop_order.py` has not stopped yet."""

    def __init__(self, index: TaskIndex) -> None:
        self._index = index
        self._unstopped: dict[str, dict[str, None]] = {}  # id of a removed service -> task ids
        self._by_name: dict[str, dict[str, None]] = {}  # lower-case name -> ids of all services

    def still_serves(self, service_id: str) -> bool:
        return service_id in self._unstopped

    def namesakes(self, service: Service) -> list[Service]:
        """Return the other services with the name of `service`."""
        ids = self._by_name.get(service.spec.name.lower(), ())
        found = (self._index.services.get(id) for id in ids if id != service.id)
        return [other for other in found if other is not None]

    def put_service(self, service: Service) -> None:
        self._by_name.setdefault(service.spec.name.lower(), {})[service.id] = None
        self._unstopped.pop(service.id, None)
        for task in self._index.tasks_of_service(service.id) if service.pending_delete else ():
            self.put_task(task)

    def remove_service(self, service: Service) -> None:
        discard_from_index(self._by_name, service.spec.name.lower(), service.id)
        self._unstopped.pop(service.id, None)

    def put_task(self, task: Task, *, is_deleted: bool = False) -> Service | None:
        """Return the service of `task`, if that changes whether it still serves."""
        service = self._index.services.get(task.service_id)
        if service is None or not service.pending_delete:
            return None
        has_served = self.still_serves(service.id)
        if has_endpoints(task) and not (is_deleted or is_stopping(task)):
            self._unstopped.setdefault(service.id, {})[task.id] = None
        elif has_served:
            discard_from_index(self._unstopped, service.id, task.id)
        return service if has_served != self.still_serves(service.id) else None
