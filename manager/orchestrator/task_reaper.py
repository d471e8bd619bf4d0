"""Deletes old tasks, and services and networks that the user removed.

A task is deleted only if it has ended, was never sent to a node, or its node was removed.
Otherwise, its container may still run.
"""

import datetime as dt
import functools
import itertools
from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from common.model.base import Version
from common.model.cluster import Cluster
from common.model.network import Network
from common.model.node import Node
from common.model.service import Service, ServiceSize
from common.model.task import Task, TaskState
from common.volumes.service_kind import classify_task
from manager.control.chunked_iteration import by_age, for_each_in_chunks, sorted_by_age
from manager.orchestrator.new_tasks import has_never_started
from manager.orchestrator.reconcile_state import Slot, SlotKey, is_unassigned, should_run, slot_key
from manager.orchestrator.update import is_in_progress
from manager.queries import kept_files
from manager.scheduler.room_need import was_killed_by_full_node
from manager.specs import defaults
from manager.store.store import Event, Tx, View
from manager.volume_rules.move_placeholder import preserve_move_state

DELETIONS_PER_PASS = 500
SERVICES_PER_PASS = 50
SLOTS_PER_PASS = 500
_RELEASES_KEPT = 3  # beyond the limit of the history, for the files of a stateful task
_PROVEN_S = 600  # a release that has run for so long is not a failed one
# Stored in globals, because a lookup in the enum for each event takes longer.
_RUNNING, _REMOVE = TaskState.RUNNING, TaskState.REMOVE


def expired_tasks(slot: Slot, limit: int, max_attempts: int) -> list[Task]:
    """Return the old tasks of `slot` to delete, so that `limit` tasks remain. The oldest is first.

    If `limit` is negative, all tasks are kept. The restart policy counts the last `max_attempts`
    restarts, so their tasks are kept too. If no task of the slot is running, its last stopped task
    is kept. It shows that a new task replaces another one, or that the restart policy gave up.
    """
    if limit < 0:
        return []
    if max_attempts:
        limit = max(limit, max_attempts + 1)
    if any(map(was_killed_by_full_node, slot.tasks[-2:])):
        limit = max(limit, 3)  # its second try depends on it, and on the old task beside it
    keep = max(limit - len(slot.active), 0)
    runs = any(task.status.state is TaskState.RUNNING for task in slot.active)
    if slot.active and not runs:
        keep = max(keep, 1)
    history = [task for task in slot.tasks if not should_run(task)]
    if not slot.active:
        # Keep the last task, which shows that the restart policy gave up on this slot.
        keep = max(keep, 1)
    expired = history[: max(len(history) - keep, 0)]
    holders = _file_holders(slot, history) if expired else set()
    if expired and keep:  # one that has outlived the attempts of a release has the latest logs
        holders.add(max(reversed(history), key=lambda task: task.status.timestamp).id)
    if expired and not runs:  # the next start needs the files of the last one that was stopped
        holders.update([task.id for task in history if task.was_stopped and task.status.ran_s][-1:])
    if expired:
        # The last one that has started shows which spec has had the slot's volumes. Those before
        # it count as restarts, even if an update has given up attempts between them.
        started = [task.id for task in slot.tasks if not has_never_started(task)]
        holders.update(started[-max_attempts - 1 :])
    return [task for task in expired if task.id not in holders]


def _file_holders(slot: Slot, history: list[Task]) -> set[str]:
    """Return the ids of the stateful tasks whose own files a restart or a rollback would get.

    That is the last task of each release, back to the last one that has run for a while.
    """
    if not slot.latest_task.stack or slot.latest_task.job_iteration is not None:
        return set()
    known = [kept_files.program(t) for t in slot.active if t.status.state is TaskState.RUNNING]
    holders = set()
    for task in reversed(history):
        has_run = task.status.ran_s or task.status.state is TaskState.FAILED
        if has_run and kept_files.program(task) not in known and classify_task(task).is_stateful:
            known.append(kept_files.program(task))
            holders.add(task.id)
        if task.status.ran_s >= _PROVEN_S or len(holders) == _RELEASES_KEPT:
            break
    return holders


class Reaper:
    """Loop of the leader that deletes old tasks, and removed services and networks."""

    def __init__(self) -> None:
        # Ids of services whose tasks have to be checked. The service itself may already be deleted.
        self._services: dict[str, None] = {}
        # (Service id, slot) -> whether the slot has a task that must be deleted, whatever the
        # history limit is.
        self._slots: dict[tuple[str, SlotKey], bool] = {}
        # Ids of removed networks, which are deleted once they are unused.
        self._networks: dict[str, None] = {}
        self._look_at_networks = False
        self._nodes: dict[str, None] = {}  # ids of removed nodes
        self._known: set[str] = set()  # ids of existing nodes
        self._everything = False

    def load_state(self, view: View) -> Iterator[None]:
        self._everything, self._look_at_networks = False, True
        self._networks = {net.id: None for net in view.find(Network) if net.pending_delete}
        self._nodes, self._slots, self._services, self._known = {}, {}, {}, set()
        yield from for_each_in_chunks(view.all(Node), lambda node: self._known.add(node.id))
        leaving = yield from sorted_by_age(view.all(Service), lambda one: one.pending_delete)
        yield from for_each_in_chunks(
            leaving, lambda service: self._services.setdefault(service.id)
        )
        old = yield from sorted_by_age(
            view.all(Task),
            lambda task: self._may_go(task) or view.get(Service, task.service_id) is None,
        )
        yield from for_each_in_chunks(old, self._note)

    def on_event(self, event: Event) -> None:
        match event.object:
            case Task() as task:
                self._observe_task(task, event)
            case Service() as service:
                self._look_at_networks = True
                old = event.old if event.action == "update" else None
                if not isinstance(old, Service) or _kept(old) != _kept(service):
                    self._services[service.id] = None
            case Network() as network if network.pending_delete and event.action != "remove":
                self._networks[network.id] = None
                self._look_at_networks = True
            case Node() as node if event.action == "remove":
                self._nodes[node.id] = None
                self._known.discard(node.id)
            case Node() as node:
                self._known.add(node.id)
            case Cluster() as cluster if event.old is None or (
                isinstance(event.old, Cluster)
                and event.old.spec.orchestration != cluster.spec.orchestration
            ):
                self._everything = True

    def _observe_task(self, task: Task, event: Event) -> None:
        gone, state, old = event.action == "remove", task.status.state, event.old
        ended = state.has_ended
        if not (gone or ended or state is _RUNNING) and task.desired_state.to_run:
            return  # the task is only starting, so nothing can be deleted
        if gone or ended:
            self._look_at_networks = True
        # Check the slot if `task` was deleted, because this was perhaps the last task of its
        # service. Also check it if `task` has just started to run, because the earlier tasks of the
        # slot are history now.
        runs = state is _RUNNING and not (isinstance(old, Task) and old.status.state is state)
        if gone or runs or self._may_go(task):
            self._note(task)

    def _note(self, task: Task) -> None:
        if task.service_id:
            at = task.service_id, slot_key(task)
            self._slots[at] = task.desired_state is _REMOVE or self._slots.get(at, False)

    def _may_go(self, task: Task) -> bool:
        """Whether `_is_gone` is true for `task`. This function does not read the store."""
        if task.status.state.has_ended:
            return True
        return not should_run(task) and (is_unassigned(task) or task.node_id not in self._known)

    @property
    def is_dirty(self) -> bool:
        networks = self._look_at_networks and bool(self._networks)
        work = self._services or self._slots or self._nodes or self._everything
        return bool(work or networks)

    @property
    def wake_at(self) -> dt.datetime | None:
        return None

    def reconcile(self, tx: Tx, now: dt.datetime) -> None:
        self._expand(tx)
        budget = DELETIONS_PER_PASS
        for id in list(self._services)[:SERVICES_PER_PASS]:
            if budget <= 0:
                break
            del self._services[id]
            deletable = self._old_tasks_of_service(tx, id)
            for task in deletable[:budget]:
                tx.delete(Task, task.id)
            if len(deletable) > budget or tx.is_full:
                self._services[id] = None
            budget -= len(deletable)
            self._delete_if_unused(tx, id)
        self._reap_slots(tx, budget)
        self._reap_networks(tx)

    def _reap_slots(self, tx: Tx, budget: int) -> None:
        """Delete the old tasks of changed slots, and removed services that have no tasks left."""
        limit, service_of = _limit(tx), functools.cache(functools.partial(tx.get, Service))
        for at in list(itertools.islice(self._slots, SLOTS_PER_PASS)):
            if budget <= 0:
                break
            removes = self._slots.pop(at)
            service = service_of(at[0])
            if service is None:
                self._services[at[0]] = None
                continue
            if not (removes or service.pending_delete) and tx.count(Task, slot=at) <= limit:
                continue  # the usual case: the slot has only few old tasks
            deletable = self._old_tasks(tx, service, tx.find(Task, slot=at))
            for task in deletable:
                tx.delete(Task, task.id)
            budget -= len(deletable)
            self._delete_if_unused(tx, service.id)

    def _expand(self, tx: Tx) -> None:
        if self._everything:
            self._everything = False
            self._services |= {service.id: None for service in tx.find(Service)}
        for node_id in self._nodes:
            tasks = tx.find(Task, node_id=node_id)
            self._services |= {task.service_id: None for task in tasks if task.service_id}
        self._nodes = {}

    def _old_tasks_of_service(self, tx: Tx, service_id: str) -> list[Task]:
        """Return those tasks of a service that should be deleted.

        If the service no longer exists, also set the desired state of its tasks to REMOVE.
        """
        service = tx.get(Service, service_id)
        tasks = tx.find(Task, service_id=service_id)
        if service is None:
            _mark_removed(tx, tasks)
            return [task for task in tasks if _is_gone(tx, task)]
        return self._old_tasks(tx, service, tasks)

    def _old_tasks(self, tx: Tx, service: Service, tasks: list[Task]) -> list[Task]:
        """Return those of `tasks` that should be deleted.

        `tasks` must contain all tasks of one or more slots.
        """
        gone = {task.id: task for task in tasks if _is_gone(tx, task)}
        if not gone:
            return []
        removed = [task for task in gone.values() if task.desired_state is TaskState.REMOVE]
        limit = _limit(tx)
        attempts = defaults.service_restart_rules(service.spec).max_attempts
        deletable = {task.id: task for task in removed}
        for slot in _slots(task for task in tasks if task.id not in deletable):
            old = expired_tasks(slot, limit, attempts)
            deletable |= {task.id: task for task in old if task.id in gone}
        return list(deletable.values())

    def _delete_if_unused(self, tx: Tx, service_id: str) -> None:
        """Delete a removed service if it has no tasks left."""
        service = tx.get(Service, service_id)
        if service is None or not service.pending_delete:
            return
        if service.volume_move is not None and service.volume_move.id == service_id:
            return  # a hidden service: it has the state of a volume's move, until that ends
        if not tx.has(Task, service_id=service_id):
            tx.delete(Service, service_id)
            if tx.get(ServiceSize, service_id) is not None:
                tx.delete(ServiceSize, service_id)
            if service.volume_move is not None:
                preserve_move_state(tx, service.volume_move)
            self._look_at_networks = True

    def _reap_networks(self, tx: Tx) -> None:
        if not self._look_at_networks:
            return
        self._look_at_networks = False
        for id in list(self._networks):
            network = tx.get(Network, id)
            if network is None or not network.pending_delete:
                del self._networks[id]
            elif not is_network_in_use(tx, id):
                del self._networks[id]
                tx.delete(Network, id)


def is_network_in_use(view: View, network_id: str) -> bool:
    """Whether a task or service needs the network.

    A service with tasks on the network also needs it if a rollback of its current update would
    connect the service to it again.
    """
    tasks = view.find(Task, network_id=network_id)
    return (
        any(not _is_gone(view, task) for task in tasks)
        or any(not service.pending_delete for service in view.find(Service, network=network_id))
        or any(_may_return(view, id, network_id) for id in {task.service_id for task in tasks})
    )


def _may_return(view: View, service_id: str, network_id: str) -> bool:
    service = view.get(Service, service_id)
    if service is None or service.pending_delete or service.previous_spec is None:
        return False
    before = service.previous_spec.task_template.networks
    return is_in_progress(service) and any(attachment.target == network_id for attachment in before)


def _kept(service: Service) -> tuple[object, ...]:
    """Return the fields of `service` that decide how many of its old tasks are kept."""
    return service.pending_delete, defaults.service_restart_rules(service.spec).max_attempts


def _limit(tx: Tx) -> int:
    cluster = next(iter(tx.find(Cluster)), None)
    if cluster is None:
        return 5
    return cluster.spec.orchestration.task_history_retention_limit


def _is_gone(view: View, task: Task) -> bool:
    """Whether `task` has ended, or should stop and its node was removed or never chosen."""
    if task.status.state.has_ended:
        return True
    if should_run(task):
        return False
    return is_unassigned(task) or view.get(Node, task.node_id) is None


def _mark_removed(tx: Tx, tasks: Iterable[Task]) -> None:
    """Set the desired state of `tasks` to REMOVE, because their service was removed."""
    for task in tasks:
        if tx.is_full:
            return
        if task.desired_state is not TaskState.REMOVE:
            tx.put(replace(task, desired_state=TaskState.REMOVE))


def _slots(tasks: Iterable[Task]) -> list[Slot]:
    """Return the slots of `tasks`. Each run of a job has its own slots.

    So the history limit applies to each run, and a scheduled job keeps all runs that it needs.
    """
    groups: dict[tuple[SlotKey, Version | None], list[Task]] = {}
    for task in tasks:
        groups.setdefault((slot_key(task), task.job_iteration), []).append(task)
    return [Slot(key, tuple(sorted(group, key=by_age))) for (key, _), group in groups.items()]
