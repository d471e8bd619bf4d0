"""Finds the services that depend on a changed service (the reverse of `shoal.depends_on`)."""

from common.model.node import Node
from common.model.service import Service
from common.model.task import Task
from manager.orchestrator.dependencies import dependency_names
from manager.orchestrator.reconcile_state import node_is_down
from manager.store.store import Event


class DependencyIndex:
    """Stores which services depend on which others.

    `by_name` maps the lower-case name of a service to the ids of the services that depend on it.
    """

    def __init__(self) -> None:
        self.by_name: dict[str, dict[str, None]] = {}
        self._names: dict[str, list[str]] = {}

    def put(self, service: Service) -> None:
        """Add a new service to the index, or update a changed one."""
        wanted = list(dict.fromkeys(dependency_names(service.spec)))
        if wanted == self._names.get(service.id, []):
            return
        self.remove(service.id)
        self._names[service.id] = wanted
        for name in wanted:
            self.by_name.setdefault(name, {})[service.id] = None

    def remove(self, id: str) -> None:
        for name in self._names.pop(id, ()):
            del self.by_name[name][id]
            if not self.by_name[name]:
                del self.by_name[name]

    def affected_services(self, event: Event) -> dict[str, None]:
        """Return the ids of the services that may have to start or to wait because of `event`."""
        match event.object, event.old:
            case Service() as service, _:
                return dict(self.by_name.get(service.spec.name.lower(), ()))
            case Task() as task, old:
                if isinstance(old, Task) and event.action == "update" and _alike(task, old):
                    return {}
                return dict(self.by_name.get(task.service_annotations.name.lower(), ()))
            case Node() as node, Node() as old_node if node_is_down(node) != node_is_down(old_node):
                return dict.fromkeys(self._names)
        return {}


def _alike(task: Task, old: Task) -> bool:
    # A task that its node restarts, as after a reboot, goes down and up in the state RUNNING.
    if task.status.is_up != old.status.is_up:
        return False
    return task.status.state is old.status.state and task.desired_state is old.desired_state
