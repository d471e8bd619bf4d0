"""Stops tasks on nodes that no longer meet their constraints or have too few resources for them.

A node is checked after it has changed, for example lost a label or memory. It is also checked after
an update of a service that has tasks there, and by each new leader. The service's current
constraints count, not the copy in the task. During an update of the service, its constraints are
not checked here, because the update replaces its tasks. While an update is paused, the remaining
tasks with the old spec have to meet the old constraints. The orchestrator replaces the tasks that
are stopped here.

A running task whose constraints another node meets moves as in a drain (`graceful_drain.py`).
"""

import datetime as dt
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping

from msgspec.structs import replace

from common import generic_resources
from common.generic_resources import GenericResource
from common.model.node import Availability, Node
from common.model.service import Service
from common.model.task import Resources, Task, TaskState
from common.reason_codes import Cause, Reason
from manager.control.chunked_iteration import by_age, for_each_in_chunks, sorted_by_age
from manager.orchestrator.reconcile_state import node_is_down, should_run
from manager.orchestrator.update import is_in_progress, is_paused
from manager.queries import group_majority
from manager.specs import constraint
from manager.specs.outdated_tasks import constraints, is_task_outdated
from manager.store.store import Event, Tx, View
from manager.store.watch import Kinds

NODES_PER_PASS = 50
TASKS_PER_PASS = 2000  # after checking this many tasks, the remaining nodes wait for the next pass
REASON = "assigned node no longer meets constraints"


def tasks_to_evict(
    node: Node, tasks: Iterable[Task], service: Callable[[str], Service | None]
) -> list[Task]:
    """Return the tasks that have to leave `node`.

    If the node has too few resources for all tasks, older tasks have priority.
    """
    left = node.description.resources
    cpus, memory = left.nano_cpus, left.memory_bytes
    counts, names = (
        generic_resources.counts_by_kind(left.generic_resources),
        generic_resources.names_by_kind(left.generic_resources),
    )
    out = []
    for task in sorted(tasks, key=by_age):
        if not task.status.state.on_node:
            continue
        if not should_run(task):
            continue
        needs = _reservations(task)
        fits = not _any(needs) or (needs.nano_cpus <= cpus and needs.memory_bytes <= memory)
        claimed = task.assigned_generic_resources
        fits = fits and (not claimed or _has(counts, names, claimed))
        if not (may_stay(node, task, service(task.service_id)) and fits):
            out.append(task)
            continue
        cpus -= needs.nano_cpus
        memory -= needs.memory_bytes
        for kind, count in generic_resources.counts_by_kind(claimed).items() if claimed else ():
            counts[kind] -= count
    return out


def _has(
    counts: Mapping[str, int],
    names: Mapping[str, tuple[str, ...]],
    claimed: Iterable[GenericResource],
) -> bool:
    """Whether a node has the generic resources that a task uses.

    `counts` has the number of free resources of each kind on the node. `names` has the names of the
    node's named resources.
    """
    claimed = tuple(claimed)
    enough = all(
        counts.get(kind, 0) >= n for kind, n in generic_resources.counts_by_kind(claimed).items()
    )
    return enough and all(
        set(own) <= set(names.get(kind, ()))
        for kind, own in generic_resources.names_by_kind(claimed).items()
    )


class ConstraintEnforcer:
    """Loop of the leader that stops tasks whose nodes are no longer suitable."""

    kinds: Kinds = frozenset({Node, Service})

    def __init__(self) -> None:
        self._nodes: dict[str, None] = {}
        # Ids of services whose update has ended, so that the nodes of their tasks have to be
        # checked again.
        self._services: dict[str, None] = {}

    def load_state(self, view: View) -> Iterator[None]:
        self._nodes, self._services = {}, {}
        nodes = yield from sorted_by_age(view.all(Node))
        yield from for_each_in_chunks(nodes, lambda node: self._nodes.setdefault(node.id))

    def on_event(self, event: Event) -> None:
        match event.object, event.old:
            case Node() as node, Node() as old:
                if event.action == "update" and _facts(node) != _facts(old):
                    self._nodes[node.id] = None
            case Service() as service, Service() as before:
                if is_in_progress(before) and not is_in_progress(service):
                    self._services[service.id] = None

    @property
    def is_dirty(self) -> bool:
        return bool(self._nodes or self._services)

    @property
    def wake_at(self) -> dt.datetime | None:
        return None

    def reconcile(self, tx: Tx, now: dt.datetime) -> None:
        for service_id in self._services:
            tasks = tx.find(Task, service_id=service_id)
            self._nodes |= {task.node_id: None for task in tasks if task.node_id}
        self._services = {}
        looked_at = 0
        for node_id in list(itertools.islice(self._nodes, NODES_PER_PASS)):
            if tx.is_full or looked_at >= TASKS_PER_PASS:
                break
            del self._nodes[node_id]
            node = tx.get(Node, node_id)
            if node is None or not is_checked(node):
                continue
            tasks = tx.find(Task, node_id=node_id)
            looked_at += len(tasks)
            for task in tasks_to_evict(node, tasks, lambda id: tx.get(Service, id)):
                if tx.is_full:
                    self._nodes[node_id] = None
                    break
                if group_majority.stop_obstacle(tx, task, now):
                    tx.put(replace(task, leaving=True))  # an update moves it when its turn comes
                    continue
                if not _moves_as_in_drain(tx, node, task):
                    tx.put(evicted(task))


def evicted(task: Task) -> Task:
    status = task.status.with_cause(Cause(Reason.OTHER, REASON))
    return replace(task, desired_state=TaskState.SHUTDOWN, status=status)


def may_linger(task: Task) -> bool:
    """Whether `task` runs, and is neither a job's nor a sidecar, which cannot be handed over."""
    is_plain = task.job_iteration is None and not task.network_task_id
    return is_plain and task.status.state is TaskState.RUNNING


def _moves_as_in_drain(view: View, node: Node, task: Task) -> bool:
    """Whether `task` is left to the orchestrator, because another node meets its constraints."""
    service = view.get(Service, task.service_id)
    if service is None or not may_linger(task) or may_stay(node, task, service):
        return False
    wanted = constraints(service.spec.task_template)
    if not task.slot and constraint.are_satisfied(wanted, node):
        return False  # the orchestrator knows only the current constraints of a global service
    if group_majority.find_group(view, service):
        return False
    return any(constraint.are_satisfied(wanted, other) for other in view.all(Node))


def may_stay(node: Node, task: Task, service: Service | None) -> bool:
    if service is not None and is_in_progress(service):
        return True
    if service is None or (is_paused(service) and is_task_outdated(service, task, None)):
        spec = task.spec
    else:
        spec = service.spec.task_template
        # The orchestrator may not have begun the update yet, which replaces a few tasks at a time.
        may_update = service.update_status is None and not service.spec.mode.is_job
        if may_update and constraint.are_satisfied(constraints(task.spec), node):
            return True
    return constraint.are_satisfied(constraints(spec), node)


def _reservations(task: Task) -> Resources:
    wanted = task.spec.resources
    return wanted.reservations or Resources() if wanted is not None else Resources()


def _any(needs: Resources) -> bool:
    return bool(needs.nano_cpus or needs.memory_bytes)


def is_checked(node: Node) -> bool:
    """A paused node keeps its tasks, as in Swarm. The orchestrator sees to one that is down."""
    return not node_is_down(node) and node.spec.availability is not Availability.PAUSE


def _facts(node: Node) -> tuple[object, ...]:
    """Return the fields of `node` that decide which tasks may run there."""
    return node.spec.labels, node.role, node.description, node.status.addr, is_checked(node)
