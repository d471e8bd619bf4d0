"""Stores the state of a change of volumes in its services, and stops their tasks. Does no I/O."""

import datetime as dt
from collections.abc import Container, Iterable, Mapping

from msgspec.structs import replace

from common.errors import Conflict
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskState
from manager.queries import group_majority, nodes
from manager.specs.local_volumes import effective_template, volume_mounts
from manager.specs.replication_groups import GroupKey
from manager.store.view import Tx, View
from manager.volume_operations.change_types import COPYING, PLACING, Change, Move
from manager.volume_operations.move_plan import check_constraints, may_still_write, repin_services
from manager.volume_rules import consumers, record_updates, records
from manager.volume_rules.move_placeholder import new_placeholder_service


def placeholder_service(change: Change) -> Service:
    """Return a hidden service, to store the state of `change` if no service uses the volume."""
    return new_placeholder_service(change.to_stored())


def suspend_services(
    tx: Tx, services: Iterable[Service], change: Change, later: Container[str] = ()
) -> None:
    """Stop the tasks of `services` during `change`. New tasks have to wait.

    `later` has the ids of the services whose tasks the caller will stop itself.

    Raises Conflict if a service was removed or has other volumes by now, or if the volume or a
    service already takes part in another move.
    """
    for name in change.volume_names:
        others = (service.volume_move for service in tx.find(Service, moved_volume=name))
        if any(other is not None and other.source == change.source for other in others):
            raise Conflict(
                f"volume {name} is being moved already; wait until that is done: shoal volume "
                f"wait {name}"
            )
    for service in services:
        is_new = service.id == change.id  # the result of `placeholder_service`
        found = service if is_new else tx.get(Service, service.id)
        if (
            found is None
            or found.volume_move is not None
            or (found.pending_delete and not is_new)
            or _sources(found) != _sources(service)
        ):
            raise Conflict(f"service {service.spec.name} has changed meanwhile; try again")
        tx.put(replace(found, volume_move=change.to_stored()))
        if found.id not in later and not change.is_online:
            stop_tasks(tx, found, change)


def _sources(service: Service) -> set[str]:
    return {mount.source for mount in volume_mounts(effective_template(service))}


def stop_tasks(tx: Tx, service: Service, change: Change) -> None:
    """Stop the tasks of `service` that `change` concerns."""
    for task in affected_tasks(tx, service, change):
        if task.desired_state.to_run:
            tx.put(replace(task, desired_state=TaskState.SHUTDOWN))


def check_groups(view: View, services: Iterable[Service], change: Change) -> None:
    """Raise Conflict if a move would stop members that their group cannot spare now."""
    if not isinstance(change, Move):
        return  # a restore is meant to stop all of them
    stopping: dict[GroupKey, set[str]] = {}
    for service in services:
        state = group_majority.read_state(view, service)
        if state is None:
            continue
        names = stopping.setdefault(state.group.key, set())
        for task in affected_tasks(view, service, change):
            name = f"{service.spec.name}.{task.slot}"
            if group_majority.is_serving(task, view.get(Node, task.node_id)):
                names.add(name)
            if len(names) > 1:
                reason = f"would stop {' and '.join(sorted(names))} of one group together"
            elif obstacle := state.stop_obstacle(task):
                reason = f"would stop {name}, which {obstacle.text}. Try again later"
            else:
                continue
            raise Conflict(f"the move {reason}; or {group_majority.ways_out(view, service)!s}")


def find_awaited_node(
    view: View, services: Iterable[Service], change: Change, silent: Mapping[str, Container[str]]
) -> Node | None:
    """Return a silent node that would prolong the gap of a service. `silent` has their networks.

    A task gets no more requests from the order to stop on, but ends only when each node that may
    send it some has confirmed that (`manager/dispatcher/delayed_stops.py`).
    """
    for service in services if silent else ():
        affected = {task.id for task in affected_tasks(view, service, change)}
        serving = [
            task
            for task in view.find(Task, service_id=service.id)
            if group_majority.is_serving(task, view.get(Node, task.node_id))
        ]
        if any(task.id not in affected and task.node_id not in silent for task in serving):
            continue
        for id, networks in silent.items():
            if any(nodes.may_send_requests(networks, task) for task in serving):
                return view.get(Node, id)
    return None


def affected_tasks(view: View, service: Service, change: Change) -> list[Task]:
    return [
        task
        for task in view.find(Task, service_id=service.id)
        if not change.is_of_one_slot
        or any(consumers.task_mounts_volume(service, task, n) for n in change.volume_names)
    ]


def are_tasks_stopped(view: View, services: Iterable[Service], change: Change) -> bool:
    """Whether no task that `change` concerns uses a node any more, except nodes that are down."""
    tasks = [task for service in services for task in affected_tasks(view, service, change)]
    if isinstance(change, Move):  # the old node offers no volume that a container runs with
        tasks += _stopping(view, change)
    return not any(may_still_write(view, task) for task in tasks)


def _stopping(view: View, move: Move) -> list[Task]:
    """Return the tasks that were told to stop and still have the volumes, as that of a backup."""
    return [
        task
        for task in view.find(Task, node_id=move.source)
        if task.status.state.on_node and not task.desired_state.to_run
        if (service := view.get(Service, task.service_id)) is not None
        if any(consumers.task_mounts_volume(service, task, name) for name in move.volume_names)
    ]


def check_suspended(view: View, services: Iterable[Service], change: Change) -> None:
    """Raise Conflict unless all of `services` still wait for `change`, in the same state."""
    for service in services:
        found = view.get(Service, service.id)
        if found is None or found.volume_move != change.to_stored():
            raise Conflict(f"service {service.spec.name} has changed meanwhile")


def suspended_services(view: View, id: str) -> list[Service]:
    """Return the services that take part in the change with this id."""
    return [
        service
        for service in view.find(Service)
        if service.volume_move is not None and service.volume_move.id == id
    ]


def commit_move(tx: Tx, services: Iterable[Service], change: Move, now: dt.datetime) -> None:
    """Bind `services` to the new node, which now has a checked copy of the volume.

    Raises Conflict if a node was removed, or if a service cannot move any more.
    """
    source, destination = tx.get(Node, change.source), tx.get(Node, change.destination)
    if source is None or destination is None:
        raise Conflict("a node of this move was removed; nothing was moved")
    for service in services:
        found = tx.get(Service, service.id)
        if found is None or found.volume_move != change.to_stored():
            raise Conflict(f"service {service.spec.name} has changed meanwhile; try again")
        check_constraints(found, source, destination)
    repin_services(tx, suspended_services(tx, change.id), change, now)
    advance_state(tx, change.id, replace(change, state=PLACING))


def advance_state(tx: Tx, id: str, step: Change | None) -> None:
    """Store the next state of a move or restore; None ends it."""
    for service in suspended_services(tx, id):
        _store(tx, service, id, step)
    if isinstance(step, Move) and step.state == COPYING:
        _take_back(tx, step)


def _take_back(tx: Tx, move: Move) -> None:
    """Undo `commit_move` for a volume without services, whose copy could not be placed."""
    if (source := tx.get(Node, move.source)) is None:
        return
    for name in move.volume_names:
        record_updates.relocate(tx, name, source, key=move.id, source=move.destination)
        records.put(tx, records.without_copy(records.get(tx, name), move.destination))


def _store(tx: Tx, service: Service, id: str, step: Change | None) -> None:
    if step is None and service.id == id:
        tx.delete(Service, service.id)
    else:
        tx.put(replace(service, volume_move=step and step.to_stored()))
