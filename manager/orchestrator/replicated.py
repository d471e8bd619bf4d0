"""Keeps a replicated service at its number of replicas.

This module only decides which slots to fill and to empty. The scheduler chooses the nodes, and
`restart.py` decides when a failed task is replaced.
"""

import datetime as dt
import itertools
import math
from collections import Counter
from collections.abc import Callable

import msgspec

from common.model.service import Service
from common.model.task import TaskState
from manager.orchestrator import restart
from manager.orchestrator.new_tasks import fill_slot
from manager.orchestrator.presence import Presence, presence, serves
from manager.orchestrator.reconcile_state import ServiceContext, Slot, SlotKey, TaskPlan
from manager.orchestrator.slot_tracker import refill_slots
from manager.orchestrator.stop_gate import Motive, StopGate
from manager.scheduler.spread import spread_descriptors
from manager.scheduler.unreached_nodes import uses_overlay
from manager.specs import defaults, extensions, local_volumes
from manager.specs.constraint import node_label
from manager.specs.local_volumes import ANYWHERE, PER_NODE, VolumeScope, task_volumes
from manager.store.store import View

# Maximum number of empty slots of a service that one pass fills. The next pass follows at once.
NEW_PER_PASS = 500

Path = tuple[str, ...]  # a node's values of the labels over which a service is spread


class ReplicatedMode:
    """Plans the tasks of replicated services for the orchestrator."""

    def plan_tasks(self, context: ServiceContext, task_plan: TaskPlan, view: View) -> None:
        restart.reconcile_restarts(context, task_plan, lambda key: self.can_fill_slot(context, key))
        if task_plan.is_partial:
            refill_slots(context, task_plan)
        else:
            plan_replicas(context, task_plan)

    def can_fill_slot(self, context: ServiceContext, key: SlotKey) -> bool:
        return True


def plan_replicas(context: ServiceContext, task_plan: TaskPlan) -> None:
    """Plan to create or remove tasks, so that the service has its number of replicas."""
    replicas = defaults.replicas(context.service.spec)
    _keep_lowest_slots(context, task_plan, replicas)
    slots = task_plan.slots()
    filled = {key: slot for key, slot in slots.items() if slot.active}
    dead = {
        key: slot for key, slot in slots.items() if restart.has_exhausted_restarts(context, slot)
    }
    if len(filled) + len(dead) > replicas:
        _scale_down(context, task_plan, [*filled.values(), *dead.values()], replicas)
    missing = replicas - len(filled) - len(dead)
    if missing > NEW_PER_PASS:
        missing = NEW_PER_PASS
        task_plan.schedule_wakeup(context.now)
    if missing <= 0:
        return
    # A slot that has lost its task comes before a lower number, because the names of its volumes
    # may contain the number.
    lost = [slot for slot in slots.values() if restart.has_lost_its_task(context, slot)]
    lost.sort(key=lambda slot: _stopped_at(context, task_plan, slot), reverse=True)
    # If the service was scaled down while it was stopped, the lowest slots start again.
    lost.sort(key=lambda slot: _number(slot) if slot.latest_task.was_stopped else math.inf)
    lost.sort(key=lambda slot: not _is_just_emptied(context, task_plan, slot))
    taken = {*filled, *dead, *(slot.key for slot in lost)}
    unused = (number for number in itertools.count(1) if number not in taken)
    for key in itertools.islice(itertools.chain((slot.key for slot in lost), unused), missing):
        fill_slot(context, task_plan, key, slots.get(key))


def _is_just_emptied(context: ServiceContext, task_plan: TaskPlan, slot: Slot) -> bool:
    if not restart.has_lost_its_task(context, slot):
        return False
    return any(task.id in task_plan.changed for task in slot.tasks)


def _keep_lowest_slots(context: ServiceContext, task_plan: TaskPlan, replicas: int) -> None:
    """Refill the slots whose places surplus ones would take, if the numbers matter.

    Surplus slots run on while a scaling down waits at the gate. An older gap stays, because a
    higher slot has long since taken its place, and may have newer data.
    """
    slots = task_plan.slots().values()
    emptied = [slot for slot in slots if _is_just_emptied(context, task_plan, slot)]
    if not emptied or not _uses_slot_numbers(context.service):
        return
    taken = [slot for slot in slots if restart.is_taken(context, slot)]
    if len(taken) + len(emptied) <= replicas:
        return
    lowest = {slot.key for slot in sorted(taken + emptied, key=_number)[:replicas]}
    for slot in emptied:
        if slot.key in lowest:
            fill_slot(context, task_plan, slot.key, slot)


def _scale_down(
    context: ServiceContext, task_plan: TaskPlan, slots: list[Slot], replicas: int
) -> None:
    """Empty the surplus among `slots`, as far as the gate allows."""
    if _uses_slot_numbers(context.service):
        surplus = sorted(slots, key=_number)[replicas:]
    else:
        keys = spread_descriptors(context.service.spec.task_template.placement)
        # Slot 1 runs at the home of the volumes.
        first = [s for s in slots if s.key == 1 and replicas and _has_home(context.service)]
        surplus = surplus_slots(
            [slot for slot in slots if not first or slot.key != 1],
            replicas - len(first),
            lambda node: tuple(node_label(key, context.node(node)) for key in keys),
            pack=extensions.parse_stored(context.service.spec).pack,
            presence_of=lambda key: _worth(context, task_plan.slots()[key]),
        )
    if _uses_slot_numbers(context.service) or _has_home(context.service):
        # A slot that `stack start` has left out would be refilled before the lower ones.
        gone = {slot.key for slot in surplus}
        highest = max((_number(slot) for slot in slots if slot.key not in gone), default=0)
        higher = (slot for slot in task_plan.slots().values() if _number(slot) > highest)
        surplus += [slot for slot in higher if _is_still_stopped(context, slot)]
    gate = StopGate(context, task_plan, Motive.REMOVE)
    for slot in sorted(surplus, key=lambda slot: serves(context, slot)):
        if replicas and gate.obstacle(slot):
            continue
        gate.record_stop(slot)
        for task in slot.tasks:
            task_plan.set_desired_state(task, TaskState.REMOVE)


def _is_still_stopped(context: ServiceContext, slot: Slot) -> bool:
    return restart.has_lost_its_task(context, slot) and slot.latest_task.was_stopped


def _uses_slot_numbers(service: Service) -> bool:
    """Whether the lowest slots have to stay, because volumes or peers go by their numbers."""
    if any(volume.scope is VolumeScope.SLOT for volume in task_volumes(service, 1)):
        return True
    return b".Task.Slot" in msgspec.json.encode(service.spec.task_template)


def _worth(context: ServiceContext, slot: Slot) -> Presence:
    """Return the presence of `slot`, but less if requests do not get to it, or it has to move."""
    found = presence(context, slot)
    nodes = (context.node(task.node_id) for task in slot.active if uses_overlay(task))
    is_unreached = any(node is not None and node.is_unreached for node in nodes)
    if is_unreached or slot.key in context.lingering:
        return min(found, Presence.COMING)
    return found


def _has_home(service: Service) -> bool:
    label = extensions.parse_stored(service.spec).volumes
    return label not in (PER_NODE, ANYWHERE) and bool(local_volumes.volume_record_names(service))


def _stopped_at(context: ServiceContext, task_plan: TaskPlan, slot: Slot) -> dt.datetime:
    """Return when the last task of `slot` was told to stop, or has ended."""
    return context.now if slot.latest_task.id in task_plan.changed else slot.latest_task.updated_at


def _alone(node: str) -> Path:
    return ()


def surplus_slots(
    slots: list[Slot],
    replicas: int,
    place: Callable[[str], Path] = _alone,
    *,
    pack: bool = False,
    presence_of: Callable[[SlotKey], Presence] = lambda _: Presence.SERVING,
) -> list[Slot]:
    """Return the slots to empty, so that `replicas` slots remain.

    The slots are chosen in this order:

    1. absent slots
    2. coming slots, and first those that have not come far
    3. slots in the places with the most running tasks. Places are compared by the labels over which
       the service is spread, and then by node. With `pack`, slots on the nodes with the fewest
       running tasks are chosen instead.

    If there is still a choice, usually the highest number is chosen. `place` returns a node's
    values of the labels over which the service is spread.
    """
    count = len(slots) - replicas
    if count <= 0:
        return []
    ranks = {slot.key: (presence_of(slot.key), _progress(slot)) for slot in slots}
    best = Presence.SERVING, TaskState.RUNNING
    idle = [slot for slot in slots if ranks[slot.key] != best]
    idle.sort(key=lambda slot: (ranks[slot.key], -_number(slot)))
    left = count - len(idle)
    if left <= 0:
        return idle[:count]
    running = sorted((slot for slot in slots if ranks[slot.key] == best), key=_number)
    if pack:
        tasks = Counter(_node(slot) for slot in running)
        running.sort(key=lambda slot: (-tasks[_node(slot)], _node(slot)))
        return idle + running[-left:]
    paths = {node: (*place(node), node) for node in {_node(slot) for slot in running}}
    for depth in range(len(next(iter(paths.values()))), 0, -1):
        running = _in_turns(running, [paths[_node(slot)][:depth] for slot in running])
    return idle + running[-left:]


def _in_turns(slots: list[Slot], branches: list[Path]) -> list[Slot]:
    """Return the slots in this order: the first of each branch, then the second of each branch, …

    So if the last slots of the list are removed, the others are spread as evenly as possible.
    `branches` has the branch of each slot: the slot's node, or label values of this node.
    """
    taken, turns = Counter[Path](), dict[SlotKey, int]()
    for slot, branch in zip(slots, branches, strict=True):
        turns[slot.key] = taken[branch]
        taken[branch] += 1
    return sorted(slots, key=lambda slot: turns[slot.key])


def _progress(slot: Slot) -> TaskState:
    """Return the state of the task of `slot` that has come furthest, in rough steps."""
    if not slot.active:
        return TaskState.NEW
    if any(task.status.state is TaskState.RUNNING for task in slot.active):
        return TaskState.RUNNING
    return TaskState.ASSIGNED if any(task.node_id for task in slot.active) else TaskState.PENDING


def _number(slot: Slot) -> int:
    return slot.key if isinstance(slot.key, int) else 0


def _node(slot: Slot) -> str:
    running = (task for task in slot.active if task.status.state is TaskState.RUNNING)
    return next(running).node_id
