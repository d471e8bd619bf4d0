"""Says why a drain or a scaling down leaves a task running. Does no I/O.

Unlike an update, these have no status that could store the reason. So the gate is asked again.
"""

import datetime as dt
import functools
from collections.abc import Iterator
from typing import NamedTuple

from common.model.node import Availability, Node
from common.model.proxy_network import is_proxy
from common.model.service import Service
from common.model.task import Task, TaskState
from manager.orchestrator import graceful_drain, node_waits, unavailable_nodes
from manager.orchestrator.reconcile_state import (
    ServiceContext,
    SilentNodes,
    TaskPlan,
    node_is_down,
    should_run,
    slot_key,
)
from manager.orchestrator.stop_gate import Motive, StopGate
from manager.queries import group_majority
from manager.specs import defaults
from manager.store.view import View
from manager.volume_rules import sharing


class HeldScaling(NamedTuple):
    text: str
    is_long: bool  # it may last as long as a loss grace


def has_surplus(view: View, service: Service) -> bool:
    """Whether `service` has replicas that a scaling down has yet to remove, and some that stay."""
    replicas = defaults.replicas(service.spec)
    if service.spec.mode.replicated is None or not replicas or service.stopped_at is not None:
        return False
    tasks = view.find(Task, service_id=service.id)
    return len({task.slot for task in tasks if should_run(task)}) > replicas


def of_scaling(
    view: View, service: Service, now: dt.datetime, silent: SilentNodes
) -> HeldScaling | None:
    """Return what the surplus replicas of `service` wait for, or None."""
    if not has_surplus(view, service):
        return None
    tasks = view.find(Task, service_id=service.id)
    context, task_plan = _context(view, service, now, silent), TaskPlan(tasks)
    gate = StopGate(context, task_plan, Motive.REMOVE)
    slots = [slot for slot in task_plan.slots().values() if slot.active]
    cause = next(filter(None, map(gate.obstacle, slots)), None)
    if cause is None:
        return None
    is_long = any(node_waits.long_awaited_task(context, slot) for slot in slots)
    return HeldScaling(f"scaling down {cause.text}", is_long)


def of_drain(
    view: View, node: Node, now: dt.datetime, silent: SilentNodes
) -> Iterator[tuple[Service, Task, str]]:
    """Yield the tasks that stay on `node` for the gate, with what they wait for.

    Left out are those that have a successor, and members of groups (`group_majority.py`).
    """
    if node.spec.availability is not Availability.DRAIN or node_is_down(node):
        return
    staying: dict[str, list[Task]] = {}
    for task in view.find(Task, node_id=node.id):
        if should_run(task) and task.status.state is TaskState.RUNNING:
            staying.setdefault(task.service_id, []).append(task)
    for id, tasks in staying.items():
        service = view.get(Service, id)
        if service is None or service.spec.mode.is_job or is_proxy(service.spec):
            continue
        if group_majority.find_group(view, service) is not None:
            continue
        task_plan = TaskPlan(view.find(Task, service_id=id))
        is_pinned = service.spec.mode.replicated is None or sharing.is_pinned_to_home(view, service)
        motive = Motive.REMOVE if is_pinned else Motive.MOVE
        gate = StopGate(_context(view, service, now, silent), task_plan, motive)
        for task in tasks:
            slot = task_plan.slots()[slot_key(task)]
            if len(slot.active) == 1 and (cause := gate.obstacle(slot)):
                yield service, task, cause.text


def _context(view: View, service: Service, now: dt.datetime, silent: SilentNodes) -> ServiceContext:
    return ServiceContext(
        service=service,
        node=functools.partial(view.get, Node),
        now=now,
        new_id=str,
        silent_nodes=functools.cache(silent),
        capacity=unavailable_nodes.remaining_capacity(view, service),
        can_start=functools.partial(graceful_drain.can_start, view, service),
    )
