"""Finds the services that depend on a changed service (the reverse of `shoal.depends_on`)."""

from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, stack_from_labels
from manager.orchestrator.dependencies import dependency_names
from manager.orchestrator.reconcile_state import node_is_down
from manager.orchestrator.sidecar_tasks import owner_keys
from manager.store.store import Event


class DependencyIndex:
    """Stores which services depend on which others.

    `by_name` maps the lower-case name of a service to the ids of the services that depend on it.
    """

    def __init__(self) -> None:
        self.by_name: dict[str, dict[str, None]] = {}
        self._names: dict[str, list[str]] = {}
        self._jobs: dict[str, str] = {}  # the lower-case names of dependent jobs, by id

    def put(self, service: Service) -> None:
        """Add a new service to the index, or update a changed one."""
        stack = stack_from_labels(service.spec.labels, service.spec.task_template)
        owners = (f"{stack}_{key}".lower() for key in owner_keys(service))
        wanted = list(dict.fromkeys([*dependency_names(service.spec), *owners]))
        if wanted == self._names.get(service.id, []):
            return
        self.remove(service.id)
        self._names[service.id] = wanted
        if service.spec.mode.is_job:
            self._jobs[service.id] = service.spec.name.lower()
        for name in wanted:
            self.by_name.setdefault(name, {})[service.id] = None

    def remove(self, id: str) -> None:
        self._jobs.pop(id, None)
        for name in self._names.pop(id, ()):
            del self.by_name[name][id]
            if not self.by_name[name]:
                del self.by_name[name]

    def affected_services(self, event: Event) -> dict[str, None]:
        """Return the ids of the services that may have to start or to wait because of `event`."""
        match event.object, event.old:
            case Service() as service, _:
                return self._dependents(service.spec.name)
            case Task() as task, old:
                if isinstance(old, Task) and event.action == "update" and _alike(task, old):
                    return {}
                return self._dependents(task.service_annotations.name)
            case Node() as node, Node() as old_node if _absence(node) != _absence(old_node):
                return dict.fromkeys(self._names)
        return {}

    def _dependents(self, name: str) -> dict[str, None]:
        """Return the ids of the services that depend on `name`, directly or through jobs."""
        ids: dict[str, None] = {}
        queue = [name.lower()]
        while queue:
            new = [id for id in self.by_name.get(queue.pop(), ()) if id not in ids]
            ids |= dict.fromkeys(new)
            queue += [self._jobs[id] for id in new if id in self._jobs]
        return ids


def _absence(node: Node) -> tuple[object, ...]:
    return node_is_down(node), node.spec.availability


def _alike(task: Task, old: Task) -> bool:
    # A task that its node restarts, as after a reboot, goes down and up in the state RUNNING.
    if task.status.is_up != old.status.is_up or task.is_standby != old.is_standby:
        return False
    return task.status.state is old.status.state and task.desired_state is old.desired_state
