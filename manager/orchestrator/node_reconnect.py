"""Lets a node that returns keep the tasks that nothing has replaced.

When a node has been down for the grace period, its tasks get the desired state SHUTDOWN.
The node has not heard of this. So the stop can be taken back, but only in the transaction that
makes the node ready: after it, the node gets its assignments, and the scheduler can choose the node
for the successors.
"""

import datetime as dt

from msgspec.structs import replace

from common.model.node import Availability, Node
from common.model.service import Service
from common.model.task import Task, TaskState
from common.model.volume import ClusterVolume
from manager.control.chunked_iteration import by_age
from manager.orchestrator import update
from manager.orchestrator.jobs import current_iteration
from manager.orchestrator.reconcile_state import (
    has_exited,
    is_unassigned,
    should_run,
    slot_key,
    target_task_state,
)
from manager.orchestrator.way_back import before_update
from manager.specs import constraint
from manager.specs.local_volumes import has_local_data
from manager.specs.outdated_tasks import constraints, is_task_outdated
from manager.store.store import Tx, View
from manager.volume_rules.homes import is_at_home, locate_all


def keep_unreplaced_tasks(tx: Tx, node: Node) -> None:
    """Take back the stop of each task on `node` whose successor does not run, and remove that.

    `node` is the node as it was while it was down. Tasks that do not fit into the transaction are
    replaced; running ones with mounts come first, because a restart costs them most.
    """
    since = node.status.down_since
    if since is None or node.spec.availability is Availability.DRAIN:
        return
    lost = [
        task
        for task in tx.find(Task, node_id=node.id)
        if task.desired_state is TaskState.SHUTDOWN
        and task.status.state in (TaskState.STARTING, TaskState.RUNNING)
        and task.updated_at >= since  # otherwise, the node may have been told to stop it
    ]
    # A slot keeps one task: rather the one that has served than an update's attempt beside it.
    lost.sort(key=lambda task: (task.status.state, _has_mounts(task), by_age(task)), reverse=True)
    for task in lost:
        if tx.is_full:
            return
        service = tx.get(Service, task.service_id)
        successors = _successors(tx, task, since)
        if service is None or not _is_wanted(tx, service, task, node, successors):
            continue
        # A task of a global service has no successor. In other services, the slot is then unused.
        if (successors or not task.slot) and all(_gives_way(s, task, node) for s in successors):
            for successor in successors:
                if is_unassigned(successor):
                    tx.delete(Task, successor.id)
                else:
                    tx.put(replace(successor, desired_state=TaskState.REMOVE))
            tx.put(replace(task, desired_state=target_task_state(service)))


def _successors(view: View, task: Task, since: dt.datetime) -> list[Task]:
    """Return the tasks that replace `task`, or those on which the restart policy has given up."""
    slot = view.find(Task, slot=(task.service_id, slot_key(task)))
    active = [one for one in slot if should_run(one) and one.job_iteration == task.job_iteration]
    if active or task.job_iteration is not None:
        return active
    return [one for one in slot if one.created_at >= since and has_exited(one)]


def _gives_way(successor: Task, task: Task, node: Node) -> bool:
    """Whether it is better to keep `task`, whose `node` returns, than to wait for `successor`."""
    if is_unassigned(successor):
        return True
    if has_local_data(task.spec) or task.volumes:
        return False  # the successor may have written already, so its files count
    has_failed = successor.status.state in (TaskState.FAILED, TaskState.REJECTED)
    is_behind = has_failed or successor.status.state < task.status.state
    return is_behind and _has_kept_running(task, node)


def _has_kept_running(task: Task, node: Node) -> bool:
    """A node that said that it shuts down has stopped its containers, as has a reboot."""
    return node.status.awaited_until is not None and task.status.boot_id == node.boot_id


def _has_given_up_files(view: View, service: Service, task: Task) -> bool:
    """Whether the successor of `task` has to start empty, as after the restore of its group."""
    locations = locate_all(view, service, task.slot, task.spec)
    return any(
        copy.node_id == task.node_id for at in locations if not at.node_id for copy in at.copies
    )


def _is_wanted(
    view: View, service: Service, task: Task, node: Node, successors: list[Task]
) -> bool:
    """Whether `task` would still run if its node had never been down."""
    if service.pending_delete or service.volume_move is not None:
        return False
    if task.job_iteration != current_iteration(service) or not is_at_home(view, service, task):
        return False
    if _has_given_up_files(view, service, task):
        return False
    if not all(_is_usable(view.get(ClusterVolume, each.id)) for each in task.volumes):
        return False
    is_reached = _has_new_spec(service, successors) and not _may_begin_again(view, task, node)
    return any(
        version is not None
        and not is_task_outdated(version, task, node)
        and constraint.are_satisfied(constraints(version.spec.task_template), node)
        for version in (service, None if is_reached else before_update(service, view))
    )


def _has_new_spec(service: Service, successors: list[Task]) -> bool:
    outdated = [is_task_outdated(service, successor, None) for successor in successors]
    return update.is_in_progress(service) and bool(outdated) and not any(outdated)


def _may_begin_again(view: View, task: Task, node: Node) -> bool:
    """Whether the old task can stay, because no successor has a node or has failed.

    After a reboot it cannot, because it could start on files that the new spec has upgraded.
    """
    slot = view.find(Task, slot=(task.service_id, slot_key(task)))
    later = (other for other in slot if other.created_at > task.created_at)
    has_tried = any(has_exited(t) or (should_run(t) and not is_unassigned(t)) for t in later)
    return not has_tried and _has_kept_running(task, node)


def _is_usable(volume: ClusterVolume | None) -> bool:
    return volume is not None and volume.spec.availability is not Availability.DRAIN


def _has_mounts(task: Task) -> bool:
    return task.spec.container_spec is not None and bool(task.spec.container_spec.mounts)
