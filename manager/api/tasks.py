"""Reads tasks. Only the cluster itself creates and changes them."""

import bisect
import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence

from common.docker.list_filters import has_label, id_matches, parse_bool
from common.errors import Conflict, Invalid
from common.model import proxy_network
from common.model.caller_context import acting_as
from common.model.extension_labels import STACK
from common.model.network import Network
from common.model.node import Availability, Node
from common.model.service import Service
from common.model.task import Task, TaskState
from manager.api import ingress_network
from manager.api.list_filters import (
    Filters,
    Test,
    apply_filters,
    iter_matching,
    parse_filter_choice,
)
from manager.api.nodes import find_node
from manager.api.services import find_service
from manager.control.chunked_iteration import by_age
from manager.queries.lookup import resolve
from manager.specs.outdated_tasks import is_task_outdated
from manager.store.store import Store, View

# A network of a task (None if it was removed), and the task's addresses there.
Attached = tuple[Network | None, Sequence[str]]


class Tasks:
    """Reads tasks."""

    def __init__(self, store: Store) -> None:
        self._store = store
        # Sorted ids of all tasks. The list is made again whenever a client asks for the first page.
        self._ids: Sequence[str] = ()

    def list(self, filters: Filters) -> Sequence[Task]:
        """Return the tasks that pass the filters.

        Raises Invalid for an unknown filter or value, and NotFound if a filter names a missing
        service or node.
        """
        view = self._store.view()
        others = dict(_by_id(view, filters))
        # Clients name each of their services, so comparing all tasks with all of them is too slow.
        if ids := set(others.pop("service")):
            tasks = sorted((t for id in ids for t in view.find(Task, service_id=id)), key=by_age)
        else:
            tasks = view.find(Task)
        return apply_filters(tasks, others, _tests(view, filters))

    def list_page(self, filters: Filters, limit: int, after: str = "") -> Sequence[Task]:
        """Return the next page of the tasks that pass the filters, sorted by their id.

        The page has at most `limit` tasks, and begins after the id `after`. An empty page means the
        end of the list.

        Tasks that are created, changed or deleted while a client reads the pages may be missing. No
        task is on two pages. Raises the errors of `list`, and Invalid for a wrong limit.
        """
        if limit < 1:
            raise Invalid(f"limit={limit} is not valid; use 1 or more")
        view = self._store.view()
        filters = _by_id(view, filters)
        if not after or not self._ids:
            with acting_as(None):  # clients with other rights read their next pages from it
                self._ids = sorted(task.id for task in self._store.view().all(Task))
        known = self._ids  # another thread may replace it
        ids = itertools.islice(known, bisect.bisect_right(known, after), None)
        there = (task for id in ids if (task := view.get(Task, id)) is not None)
        return list(itertools.islice(iter_matching(there, filters, _tests(view, filters)), limit))

    def get(self, ref: str) -> Task:
        """Return the task with this name, id or start of an id.

        Raises NotFound, or Invalid if several match.
        """
        view = self._store.view()
        task = view.get(Task, ref)
        return task or resolve("task", ref, view.find(Task), lambda task: (task.name,))

    def network_attachments(self, tasks: Iterable[Task]) -> Iterator[Sequence[Attached]]:
        """Yield the networks of each task, with the task's addresses, as clients see them.

        If the task has an address on the ingress network, this network comes first.
        """
        view = self._store.view()
        there = ingress_network.get_network(view)
        for task in tasks:
            attachments = task.networks_attachments
            found = [(view.get(Network, one.network_id), one.addresses) for one in attachments]
            if there is not None and (own := ingress_network.task_address(view, task, there)):
                found.insert(0, (there, (own,)))
            yield found

    def find_running(self, ref: str, slot: int | None = None, node: str = "") -> Task:
        """Return a running task of the service `ref`, optionally in `slot` or on `node`.

        If no task is running, return one that is starting, because users may want to see why it
        does not get healthy. Raises NotFound, Invalid, or Conflict if there is no such task.
        """
        view = self._store.view()
        service = find_service(view, ref)
        node_id = find_node(view, node).id if node else ""
        found = [
            task
            for task in view.find(Task, service_id=service.id)
            if TaskState.STARTING <= task.status.state <= TaskState.RUNNING
            and task.desired_state.to_run
            and slot in (None, task.slot)
            and node_id in ("", task.node_id)
        ]
        if not found and service.stopped_at is not None:
            name = service.spec.name
            start = f"shoal stack start {service.spec.labels.get(STACK)} {name}"
            raise Conflict(f"service {name} is stopped; to start it, run: {start}")
        if not found:
            place = f" in slot {slot}" if slot is not None else f" on node {node}" if node else ""
            raise Conflict(
                f"no task of service {service.spec.name} is running{place}; see service ps"
            )
        return min(
            found,
            key=lambda task: (-task.status.state.rank, task.slot, task.created_at, task.id),
        )


def _by_id(view: View, filters: Filters) -> Filters:
    """Return `filters` with ids in place of service and node names. Raises NotFound and Invalid."""
    return {
        **filters,
        "service": [find_service(view, ref).id for ref in filters.get("service", ())],
        "node": [find_node(view, ref).id for ref in filters.get("node", ())],
    }


def _tests(view: View, filters: Filters) -> Mapping[str, Test[Task]]:
    # Scripts, and `node drain --wait` up to 0.4.0, wait until a drained node lists no running task.
    # So the proxy that stays there is listed only for a client that names it.
    is_named = any(map(filters.get, ("service", "name", "id")))
    return {
        "id": lambda task, value: id_matches(value, task.id),
        "name": lambda task, value: task.name.startswith(value),
        "label": _has_label,
        "desired-state": _has_desired_state,
        "runtime": lambda task, value: (task.spec.runtime or "container") == value,
        "service": lambda task, value: task.service_id == value,
        "node": lambda task, value: (
            task.node_id == value and (is_named or not _is_proxy_of_drained_node(view, task))
        ),
        "_up-to-date": lambda task, value: (
            _is_up_to_date(view, task) == parse_bool("_up-to-date", value)
        ),
    }


def _is_proxy_of_drained_node(view: View, task: Task) -> bool:
    node = view.get(Node, task.node_id) if proxy_network.is_proxy_task(task) else None
    return node is not None and node.spec.availability is Availability.DRAIN


def _has_label(task: Task, value: str) -> bool:
    return has_label(task.labels, value) or has_label(task.service_annotations.labels, value)


def _has_desired_state(task: Task, value: str) -> bool:
    states = [state.value for state in TaskState]
    return task.desired_state.value == parse_filter_choice("desired-state", value, states)


def _is_up_to_date(view: View, task: Task) -> bool:
    service = view.get(Service, task.service_id)
    return service is not None and not is_task_outdated(service, task, view.get(Node, task.node_id))
