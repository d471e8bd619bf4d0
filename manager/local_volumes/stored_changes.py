"""Stores the state of a change of volumes in its services, and stops their tasks. Does no I/O."""

import datetime as dt
from collections.abc import Container, Iterable

from msgspec.structs import replace

from common.errors import Conflict
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskState
from manager.local_volumes.changes import COPYING, PLACING, Change, Move
from manager.local_volumes.move_plan import check_constraints, rebind, uses_node
from manager.specs.local_volumes import volume_mounts
from manager.store.view import Tx, View
from manager.volume_rules import changes, records, users
from manager.volume_rules.move_holder import holder_for


def state_holder(change: Change) -> Service:
    """Return a hidden service, to store the state of `change` if no service uses the volume."""
    return holder_for(change.stored())


def hold(tx: Tx, services: Iterable[Service], change: Change, later: Container[str] = ()) -> None:
    """Stop the tasks of `services` during `change`. New tasks have to wait.

    `later` has the ids of the services whose tasks the caller will stop itself.

    Raises Conflict if a service was removed or has other volumes by now, or if the volume or a
    service already takes part in another move.
    """
    for name in change.names:
        others = (service.volume_move for service in tx.find(Service, moved_volume=name))
        if any(other is not None and other.source == change.source for other in others):
            raise Conflict(
                f"volume {name} is being moved already; wait until that is done: shoal volume "
                f"wait {name}"
            )
    for service in services:
        is_new = service.id == change.id  # the result of `state_holder`
        found = service if is_new else tx.get(Service, service.id)
        if (
            found is None
            or found.volume_move is not None
            or (found.pending_delete and not is_new)
            or _sources(found) != _sources(service)
        ):
            raise Conflict(f"service {service.spec.name} has changed meanwhile; try again")
        tx.put(replace(found, volume_move=change.stored()))
        if found.id not in later:
            stop(tx, found, change)


def _sources(service: Service) -> set[str]:
    return {mount.source for mount in volume_mounts(service.spec.task_template)}


def stop(tx: Tx, service: Service, change: Change) -> None:
    """Stop the tasks of `service` that `change` concerns."""
    for task in concerned(tx, service, change):
        if task.desired_state.to_run:
            tx.put(replace(task, desired_state=TaskState.SHUTDOWN))


def concerned(view: View, service: Service, change: Change) -> list[Task]:
    return [
        task
        for task in view.find(Task, service_id=service.id)
        if not change.is_of_one_slot or any(users.uses(service, task, n) for n in change.names)
    ]


def are_stopped(view: View, services: Iterable[Service], change: Change) -> bool:
    """Whether no task that `change` concerns uses a node any more, except nodes that are down."""
    tasks = [task for service in services for task in concerned(view, service, change)]
    if isinstance(change, Move):  # the old node offers no volume that a container runs with
        tasks += _stopping(view, change)
    return not any(uses_node(view, task) for task in tasks)


def _stopping(view: View, move: Move) -> list[Task]:
    """Return the tasks that were told to stop and still have the volumes, as that of a backup."""
    return [
        task
        for task in view.find(Task, node_id=move.source)
        if task.status.state.on_node and not task.desired_state.to_run
        if (service := view.get(Service, task.service_id)) is not None
        if any(users.uses(service, task, name) for name in move.names)
    ]


def check_held(view: View, services: Iterable[Service], change: Change) -> None:
    """Raise Conflict unless all of `services` still wait for `change`, in the same state."""
    for service in services:
        found = view.get(Service, service.id)
        if found is None or found.volume_move != change.stored():
            raise Conflict(f"service {service.spec.name} has changed meanwhile")


def held_by(view: View, id: str) -> list[Service]:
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
        if found is None or found.volume_move != change.stored():
            raise Conflict(f"service {service.spec.name} has changed meanwhile; try again")
        check_constraints(found, source, destination)
    rebind(tx, held_by(tx, change.id), change, now)
    proceed(tx, change.id, replace(change, state=PLACING))


def proceed(tx: Tx, id: str, step: Change | None) -> None:
    """Store the next state of a move or restore; None ends it."""
    for service in held_by(tx, id):
        _store(tx, service, id, step)
    if isinstance(step, Move) and step.state == COPYING:
        _take_back(tx, step)


def _take_back(tx: Tx, move: Move) -> None:
    """Undo `commit_move` for a volume without services, whose copy could not be placed."""
    if (source := tx.get(Node, move.source)) is None:
        return
    for name in move.names:
        changes.relocate(tx, name, source, key=move.id, source=move.destination)
        records.put(tx, records.without(records.get(tx, name), move.destination))


def _store(tx: Tx, service: Service, id: str, step: Change | None) -> None:
    if step is None and service.id == id:
        tx.delete(Service, service.id)
    else:
        tx.put(replace(service, volume_move=step and step.stored()))
