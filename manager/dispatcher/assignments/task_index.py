"""Keeps the nodes, services and assigned tasks, as far as the dispatcher has followed the store."""

from collections.abc import Iterable, Iterator
from itertools import islice

from common.model.node import Node, NodeState
from common.model.service import Service
from common.model.task import Task, TaskState
from common.protocol.layer_peers import HOLDERS_MAX
from manager.dispatcher.assignments import endpoint_entries, unreachable_tasks
from manager.dispatcher.assignments.unreachable_tasks import AllowedTraffic

_LOOKED_AT = 256  # maximum number of tasks to check, to find nodes that have or pull an image


class TaskIndex:
    """Finds tasks by id, node and service. Only `Assignments` adds and removes them."""

    def __init__(self) -> None:
        self.nodes: dict[str, Node] = {}
        self.services: dict[str, Service] = {}
        self.tasks: dict[str, Task] = {}  # those that have a node
        self.unsettled: set[str] = set()  # tasks that start or stop on nodes that are not down
        self._of_node: dict[str, dict[str, None]] = {}
        self._of_service: dict[str, dict[str, None]] = {}
        self._of_digest: dict[str, dict[str, None]] = {}  # running tasks, by their image's digest
        # Service id -> its tasks on nodes that are silent, or that the overlay has never reached
        self._silent: dict[str, dict[str, None]] = {}
        self.traffic: dict[
            str, AllowedTraffic
        ] = {}  # for these tasks, as of the last `update_allowed_traffic`
        self._awaiting: dict[str, dict[str, None]] = {}  # service id -> tasks that await ports
        # Those of them that get the visitors of published ports, because no other task serves
        self.ingress_fallbacks: set[str] = set()
        self.to_review: dict[str, None] = {}  # service ids

    def put(self, task: Task) -> None:
        """Add or replace a task. Call this again when its node goes down or returns."""
        self.tasks[task.id] = task
        self._of_node.setdefault(task.node_id, {})[task.id] = None
        self._of_service.setdefault(task.service_id, {})[task.id] = None
        if digest := _image_digest(task):
            if task.status.state is TaskState.RUNNING:
                self._of_digest.setdefault(digest, {})[task.id] = None
            else:
                discard_from_index(self._of_digest, digest, task.id)
        if endpoint_entries.is_starting_or_stopping(task) and not self.is_node_down(task.node_id):
            self.unsettled.add(task.id)
        else:
            self.unsettled.discard(task.id)
        is_awaiting = endpoint_entries.awaits_port(task) and task.id in self.unsettled
        self._note_awaiting(task, is_awaiting=is_awaiting)
        is_silent = self.is_node_silent(task.node_id) or self.is_node_unreached(task.node_id)
        self._note(task, is_silent=is_silent and task.status.state.on_node)

    def remove(self, task: Task) -> None:
        del self.tasks[task.id]
        discard_from_index(self._of_node, task.node_id, task.id)
        discard_from_index(self._of_service, task.service_id, task.id)
        discard_from_index(self._of_digest, _image_digest(task), task.id)
        self.unsettled.discard(task.id)
        self._note_awaiting(task, is_awaiting=False)
        self._note(task, is_silent=False)

    def _note_awaiting(self, task: Task, *, is_awaiting: bool) -> None:
        if is_awaiting:
            self._awaiting.setdefault(task.service_id, {})[task.id] = None
        elif task.service_id in self._awaiting:
            discard_from_index(self._awaiting, task.service_id, task.id)
            self.ingress_fallbacks.discard(task.id)

    def _note(self, task: Task, *, is_silent: bool) -> None:
        if is_silent:
            self._silent.setdefault(task.service_id, {})[task.id] = None
        elif task.service_id in self._silent:
            discard_from_index(self._silent, task.service_id, task.id)
            self.traffic.pop(task.id, None)
        if task.service_id in self._silent or task.service_id in self._awaiting:
            self.to_review[task.service_id] = None

    def update_allowed_traffic(self) -> Iterator[Task]:
        """Update `traffic` and `ingress_fallbacks` after many changes. Yield the changed tasks."""
        services, self.to_review = self.to_review, {}
        for service_id in services:
            every = (self.tasks[id] for id in self._of_service.get(service_id, ()))
            is_served = any(map(self._is_working, every))
            slots: dict[int | str, list[Task]] = {}
            for task in () if is_served else self.tasks_of_service(service_id):
                slots.setdefault(task.slot or task.node_id, []).append(task)
            for task in (self.tasks[id] for id in self._silent.get(service_id, ())):
                node, slot = self.nodes[task.node_id], slots.get(task.slot, ())
                found = unreachable_tasks.allowed_traffic(task, node, slot, is_served=is_served)
                if found is not self.traffic.get(task.id):
                    self.traffic[task.id] = found
                    yield task
            if service_id in self._awaiting:
                is_needed = not is_served and not any(self.serving_tasks(service_id))
                yield from self._set_ingress_fallbacks(service_id, is_needed=is_needed)

    def _set_ingress_fallbacks(self, service_id: str, *, is_needed: bool) -> Iterator[Task]:
        for id in self._awaiting[service_id]:
            if is_needed != (id in self.ingress_fallbacks):
                self.ingress_fallbacks ^= {id}
                yield self.tasks[id]

    def is_node_silent(self, node_id: str) -> bool:
        """Whether the node is down, but has not said that it stops its containers."""
        return node_id in self.nodes and self.nodes[node_id].status.awaited_until is not None

    def is_node_unreached(self, node_id: str) -> bool:
        return not self.is_node_down(node_id) and self.nodes[node_id].is_unreached

    def is_node_down(self, node_id: str) -> bool:
        return node_id not in self.nodes or self.nodes[node_id].status.state is NodeState.DOWN

    def node_boot_id(self, node_id: str) -> str:
        return self.nodes[node_id].boot_id if node_id in self.nodes else ""

    def is_serving(self, task: Task) -> bool:
        """Whether the task gets new requests."""
        if self.is_node_unreached(task.node_id):
            is_needed = self.traffic.get(task.id) is AllowedTraffic.ALL
            return is_needed and endpoint_entries.is_serving(task, self.node_boot_id(task.node_id))
        return self._is_working(task) or self.traffic.get(task.id) is AllowedTraffic.ALL

    def _is_working(self, task: Task) -> bool:
        if self.is_node_down(task.node_id):
            return False
        node = self.nodes[task.node_id]
        return endpoint_entries.is_serving(task, node.boot_id) and not node.is_unreached

    def serving_tasks(self, service_id: str) -> Iterator[Task]:
        return filter(self.is_serving, self.tasks_of_service(service_id))

    def starting_tasks(self, service_id: str) -> Iterator[Task]:
        tasks = (task for task in self.tasks_of_service(service_id) if task.id in self.unsettled)
        return (task for task in tasks if not endpoint_entries.is_stopping(task))

    def tasks_on_node(self, node_id: str) -> list[Task]:
        return [self.tasks[id] for id in self._of_node.get(node_id, ())]

    def unsettled_siblings(self, task_ids: Iterable[str]) -> list[str]:
        """Return the unsettled tasks of the services to which `task_ids` belong."""
        services = {self.tasks[id].service_id for id in task_ids if id in self.tasks}
        return [id for id in self.unsettled if self.tasks[id].service_id in services]

    def task_node_id(self, task_id: str) -> str:
        """Return the node id of a task, or "" if it has no node."""
        task = self.tasks.get(task_id)
        return "" if task is None else task.node_id

    def tasks_of_service(self, service_id: str) -> list[Task]:
        """Return the tasks of the service that have a node."""
        return [self.tasks[id] for id in self._of_service.get(service_id, ())]

    def nodes_with_image(self, node_id: str, task_id: str) -> dict[str, bool]:
        """Return at most HOLDERS_MAX nodes where tasks of the same service use the task's image.

        The result maps a node's id to True if the node has the complete image, and to False if it
        may still be pulling it. `node_id` is the node that needs the image. If the task is not on
        this node, the result is empty.
        """
        asking = self.tasks.get(task_id)
        if asking is None or asking.node_id != node_id:
            return {}
        found: dict[str, bool] = {}
        for id in islice(self._of_service.get(asking.service_id, ()), _LOOKED_AT):
            task = self.tasks[id]
            known = task.node_id in found or len(found) < HOLDERS_MAX
            if (
                known
                and endpoint_entries.uses_same_image(task, asking)
                and not self.is_node_down(task.node_id)
            ):
                has = task.status.state >= TaskState.READY
                found[task.node_id] = found.get(task.node_id, False) or has
        return found

    def nodes_running_image(self, image: str) -> list[str]:
        """Return some nodes where tasks of any service run an image with the digest of `image`."""
        task_ids = islice(self._of_digest.get(image.partition("@")[2], ()), _LOOKED_AT)
        node_ids = dict.fromkeys(self.tasks[id].node_id for id in task_ids)
        return [id for id in node_ids if not self.is_node_down(id)]


def _image_digest(task: Task) -> str:
    container = task.spec.container_spec
    return "" if container is None else container.image.partition("@")[2]


def discard_from_index(index: dict[str, dict[str, None]], at: str, id: str) -> None:
    members = index.get(at, {})
    members.pop(id, None)
    if not members:
        index.pop(at, None)
