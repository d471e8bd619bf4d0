"""Keeps the records of volumes in agreement with services, tasks and nodes.

The scheduler notes a task when it places it. This loop does the rest: it migrates what earlier
releases have stored, notes the running tasks of a changed service, and tidies the records of
removed services and nodes.
"""

import datetime as dt
import itertools
from collections.abc import Iterator
from typing import TypeVar

from msgspec.structs import replace

from common.model.node import Node, VolumeInventory
from common.model.service import Service
from common.model.task import Task, TaskState
from common.model.volume import VolumeCopy, VolumeRecord
from manager.control.chunked_iteration import for_each_in_chunks
from manager.queries import nodes
from manager.specs import local_volumes
from manager.store.store import Event, Tx, View
from manager.store.watch import Kinds
from manager.volume_rules import consumers, legacy_format, record_updates, unwritten_volumes

T = TypeVar("T")

PER_PASS = 50


class VolumeHomeReconciler:
    """Loop of the leader that adds, corrects and deletes the records of volumes."""

    kinds: Kinds = frozenset({Node, Service, Task, VolumeRecord})

    def __init__(self) -> None:
        self._services: dict[str, None] = {}  # ids of services whose tasks have to be noted
        self._tasks: dict[str, None] = {}
        # Slots that have lost a task. If that was a successor, the earlier one may stay for good.
        self._slots: dict[tuple[str, int], None] = {}
        self._nodes: dict[str, None] = {}  # ids of removed or renamed nodes
        self._names: dict[str, None] = {}  # volumes whose records have to be tidied
        # Volumes of changed services. The rules for each user of a volume depend on the others.
        self._shared: dict[str, None] = {}
        self._written: list[tuple[str, str]] = []  # volumes with a first write, and their nodes
        self._is_new = False  # True: this leader has not looked at all records and services yet
        self._migrates = False

    def load_state(self, view: View) -> Iterator[None]:
        self._services, self._tasks, self._nodes, self._names = {}, {}, {}, {}
        self._shared, self._slots, self._is_new = {}, {}, True
        yield from for_each_in_chunks(view.all(VolumeRecord), self._note_record)

    def _note_record(self, record: VolumeRecord) -> None:
        if any(copy.is_missing for copy in record.copies):
            self._names[record.id] = None
        self._nodes |= {copy.node_id: None for copy in record.copies}

    def on_event(self, event: Event) -> None:
        if isinstance(event.object, Task) and isinstance(event.old, Task):
            for name in unwritten_volumes.first_writes(event.old, event.object):
                self._written.append((name, event.object.node_id))
            if _is_given_up(event.old, event.object):
                self._slots[event.object.service_id, event.object.slot] = None
        match event.object, event.old:
            case Task() as task, _ if event.action == "remove":
                # Its node may never have made the copy that was noted for it.
                has_not_run = task.node_id and not task.status.ran_s
                if has_not_run and local_volumes.has_local_data(task.spec):
                    self._services[task.service_id] = None
            case Task() as task, Task() as old if task.status.state is TaskState.RUNNING:
                # Only a task that has started shows that its node has a directory.
                if old.status.state is not TaskState.RUNNING and local_volumes.has_data_binds(
                    task.spec
                ):
                    self._tasks[task.id] = None
            case Service() as service, old if event.action == "remove":
                names = dict.fromkeys(local_volumes.volume_record_names(service))
                self._names |= names
                self._shared |= names
            case Service() as service, Service() as old if _has_same_mounts(old, service):
                pass
            case Service() as service, old:
                for one in (service, old) if isinstance(old, Service) else (service,):
                    if local_volumes.has_local_data(local_volumes.effective_template(one)):
                        self._shared |= dict.fromkeys(local_volumes.volume_record_names(one))
            case VolumeRecord() as record, VolumeRecord() as old:
                if all(copy.is_missing for copy in record.copies):
                    self._names[record.id] = None
                # A removed node's copy is kept only in some states.
                self._nodes |= {c.node_id: None for c in record.copies if _has_new_state(c, old)}
            case Node() as node, Node() as old:
                if event.action == "remove" or nodes.hostname_or_id(node) != nodes.hostname_or_id(
                    old
                ):
                    self._nodes[node.id] = None

    @property
    def is_dirty(self) -> bool:
        due = (self._services, self._tasks, self._nodes, self._names, self._shared, self._written)
        return any(due) or bool(self._slots) or self._is_new or self._migrates

    @property
    def wake_at(self) -> dt.datetime | None:
        return None

    def reconcile(self, tx: Tx, now: dt.datetime) -> None:
        if self._is_new:
            self._is_new = False
            self._migrates = True
            found = (
                s
                for s in tx.find(Service)
                if local_volumes.has_local_data(local_volumes.effective_template(s))
            )
            self._services |= {service.id: None for service in found}
            self._names |= dict.fromkeys(sorted(legacy_format.volume_names(tx)))
        while self._written and not tx.is_full:
            unwritten_volumes.record_late_write(tx, *self._written.pop())
        for id in _some(tx, self._nodes):
            node = tx.get(Node, id)
            for record in tx.find(VolumeRecord, node_id=id):
                copy = record.find_copy(id)
                if node is None or (
                    copy is not None and copy.hostname != nodes.hostname_or_id(node)
                ):
                    self._names[record.id] = None
        for name in _some(tx, self._names):
            record_updates.prune_record(tx, name)
        for name in _some(tx, self._shared):
            self._services |= {
                service.id: None for service in consumers.services_mounting(tx, name)
            }
        # The remaining volumes may name the same services, whose tasks would be noted in each pass.
        for id in () if self._shared else _some(tx, self._services):
            self._tasks |= {t.id: None for t in tx.find(Task, service_id=id) if nodes.is_placed(t)}
        for slot in _some(tx, self._slots):
            self._tasks |= {t.id: None for t in tx.find(Task, slot=slot) if nodes.is_placed(t)}
        for id in _some(tx, self._tasks):
            task = tx.get(Task, id)
            service = tx.get(Service, task.service_id) if task is not None else None
            if task and service and not service.pending_delete and nodes.is_placed(task):
                record_updates.record_running_task(tx, service, task)
        if self._migrates and not self._names:
            self._migrates = _empty_inventories(tx)


def _is_given_up(old: Task, new: Task) -> bool:
    is_ended = old.desired_state.to_run and not new.desired_state.to_run
    return is_ended and bool(new.slot) and local_volumes.has_local_data(new.spec)


def _has_new_state(copy: VolumeCopy, old: VolumeRecord) -> bool:
    before = old.find_copy(copy.node_id)
    return before is not None and before.state is not copy.state


def _has_same_mounts(old: Service, new: Service) -> bool:
    return old.spec == new.spec and old.anonymous_volumes == new.anonymous_volumes


def _some(tx: Tx, due: dict[T, None]) -> Iterator[T]:
    """Take as many entries out of `due` as one pass has room for."""
    for id in list(itertools.islice(due, PER_PASS)):
        if tx.is_full:
            return
        del due[id]
        yield id


def _empty_inventories(tx: Tx) -> bool:
    """Drop the nodes' lists of volumes, which the records have now. Return True if not done."""
    for node in tx.find(Node):
        if tx.is_full:
            return True
        if node.volumes is not None:
            tx.put(replace(node, volumes=VolumeInventory()))
    return False
