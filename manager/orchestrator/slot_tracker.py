"""Remembers which slots of a large service the next pass has to check.

It would take too long to check all tasks of a large service after each failed task. So a full pass
or a new leader creates a `SlotTracker`. While it is valid, the passes check only these slots:

- slots whose tasks or nodes have changed
- slots that wait for another task, or until a certain time
- the next few slots that an update will replace
"""

import datetime as dt
import itertools
from collections.abc import Generator, Iterable, Iterator

from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskState
from common.reason_codes import NODE_WAITS
from manager.control.chunked_iteration import STEP, by_age, for_each_in_chunks
from manager.orchestrator import graceful_drain, node_waits, restart, update, update_slots
from manager.orchestrator.new_tasks import fill_slot
from manager.orchestrator.reconcile_state import (
    ServiceContext,
    Slot,
    SlotKey,
    TaskPlan,
    node_is_drained,
    slot_key,
)
from manager.specs import defaults
from manager.store.view import ENTRY_CHANGES_MAX, View

LARGE = 50  # number of slots; services with fewer slots are always checked as a whole
WRITES_PER_KEY = 3  # maximum number of tasks that one pass writes for a slot


class SlotTracker:
    """The slots of one service that have to be checked again after the last full pass."""

    def __init__(self, context: ServiceContext, task_plan: TaskPlan) -> None:
        """Create a tracker from `task_plan`, the result of a full pass.

        `context` has the service as the pass has written it.
        """
        self._basis = _basis(context)
        self._changed: dict[SlotKey, None] = {}
        # Slot that a later pass has to check again -> latest time for this check, or None.
        self._moving: dict[SlotKey, dt.datetime | None] = {}
        # In-progress slots that are skipped until a task changes or their timer expires.
        self._busy: set[SlotKey] = set()
        # Slots that the update still has to replace, in the order of their replacement.
        self._waiting: dict[SlotKey, None] = {}
        # Task id -> planned desired state that is not written yet.
        self._ends: dict[str, TaskState] = {}
        self._updates = update.is_in_progress(context.service)
        self._next = 0  # lowest slot number without any task
        self._missing = 0  # number of new slots to fill, beginning with `_next`
        slots = task_plan.slots()
        self.size = len(slots)  # number of slots of the service
        self._last = _highest(slots)  # scaling down may leave gaps below it
        self._follow(context, task_plan)
        # Empty slots that the service no longer needs. Later passes do not check them.
        self._vacant = {key for key, slot in slots.items() if not restart.is_taken(context, slot)}
        if self._updates:
            self._waiting = dict.fromkeys(update_slots.pending_slots(context, slots.values()))

    @classmethod
    def from_tasks(
        cls, context: ServiceContext, tasks: Iterable[Task]
    ) -> Generator[None, None, "SlotTracker | None"]:
        """Create a tracker for a new leader, in short steps and without a full pass.

        `tasks` are all tasks of the service. Return None if the service needs a full pass.
        """
        service, filled = context.service, 0
        if service.pending_delete or service.stopped_at or update.is_in_progress(service):
            return None
        found, groups = cls(context, TaskPlan(())), dict[SlotKey, list[Task]]()
        yield from for_each_in_chunks(
            tasks, lambda task: groups.setdefault(slot_key(task), []).append(task)
        )
        for count, (key, own) in enumerate(groups.items(), 1):
            slot = Slot(key, tuple(sorted(own, key=by_age) if len(own) > 1 else own))
            if restart.is_taken(context, slot):
                filled += 1
                if not _rests(context, slot):
                    found._changed[key] = None
            else:
                found._vacant.add(key)
            if not count % STEP:
                yield
        found.size, found._last = len(groups), _highest(groups)
        return found if filled == defaults.replicas(service.spec) else None

    def set_missing_slots(self, missing: int, filled: int) -> bool:
        """Store that `missing` slots have to be filled, besides the `filled` ones.

        Return whether `fill_empty_slots` can do this. `fill_empty_slots` only adds new slots after
        the existing ones, so no existing slot may be empty.
        """
        self._next, self._missing = filled + 1, missing
        return not missing or self.size == self._last == filled

    def add_planned_stop(self, task: Task) -> None:
        """Record a planned stop of `task`; a later pass writes it to the store."""
        self._ends[task.id] = task.desired_state

    def record_task_change(self, task: Task) -> None:
        """Record that `task` was created, changed or removed, so that its slot is checked.

        Empty slots that the service no longer needs are not checked.
        """
        if (key := slot_key(task)) not in self._vacant:
            self._changed[key] = None

    def is_waiting_for(self, task: Task) -> bool:
        """Whether a change of `task` may allow another step, such as the next one of an update."""
        return self._updates or slot_key(task) in self._moving

    def allows_partial_pass(self, context: ServiceContext) -> bool:
        """Whether it is enough to check some slots. If not, the service needs a full pass."""
        service = context.service
        if self._basis != _basis(context):
            return False
        if not update.is_in_progress(service):
            return True
        status = service.update_status
        if status is not None and status.reason in NODE_WAITS:
            return False  # any slot may be the one that waits, so reconcile all
        rebalancing = status is not None and status.rebalancing
        return bool(self._waiting and update.parallelism(service) and not rebalancing)

    @property
    def is_dirty(self) -> bool:
        """Whether another pass is needed at once."""
        return bool(self._changed or self._ends or self._missing)

    @property
    def batch_size(self) -> int:
        """Return how many changes a pass over the changed slots writes at most.

        If the current Raft entry has less room, the service waits for the next entry, because it is
        cheaper to choose the nodes of many new tasks together.
        """
        return min(len(self._changed) * WRITES_PER_KEY, ENTRY_CHANGES_MAX)

    @property
    def wake_at(self) -> dt.datetime | None:
        return min((at for at in self._moving.values() if at is not None), default=None)

    def pending_stops(self, view: View) -> Iterator[tuple[Task, TaskState]]:
        """Yield the tasks that still have to be stopped, with their new desired states.

        Each planned stop is removed from the tracker when it is read.
        """
        for id in list(self._ends):
            state = self._ends.pop(id)
            task = view.get(Task, id)
            if task is not None and task.desired_state < state:
                yield task, state

    def next_plan(self, context: ServiceContext, view: View, room: int) -> TaskPlan:
        """Return a plan with the slots to check now. After that, they do not count as changed.

        `room` is the number of tasks that can be written.
        """
        most = room // WRITES_PER_KEY
        keys = dict.fromkeys(itertools.islice(self._changed, most))
        for key in keys:
            del self._changed[key]
        due = (key for key, at in self._moving.items() if at is not None and at <= context.now)
        busy: set[SlotKey] = set()
        if update.is_in_progress(context.service):
            # How many more slots the update may replace depends on all slots in progress.
            busy = self._busy.difference(keys, due)
            keys |= dict.fromkeys(key for key in self._moving if key not in busy)
            # Include one pending slot, so that the update status can say why it is blocked.
            free = max(update.parallelism(context.service) - len(busy), 1)
            keys |= dict.fromkeys(self._next_to_update(context, view, free))
        else:
            keys |= dict.fromkeys(itertools.islice(due, most))
        tasks = (task for key in keys for task in _tasks(view, context, key))
        self._busy = busy.difference(keys)  # `update_after_pass` adds the others again

        def slots_elsewhere() -> Iterator[Slot]:
            others = (key for key in range(1, self._last + 1) if key not in keys)
            slots = (Slot(key, tuple(_tasks(view, context, key))) for key in others)
            return (slot for slot in slots if slot.tasks)

        return TaskPlan(tasks, self.size, len(self._busy), slots_elsewhere)

    def _next_to_update(self, context: ServiceContext, view: View, most: int) -> Iterable[SlotKey]:
        found: list[SlotKey] = []
        done: list[SlotKey] = []
        for key in self._waiting:
            if len(found) == most:
                break
            tasks = _tasks(view, context, key)
            if tasks and update_slots.needs_replacement(context, tasks):
                found.append(key)
                # This slot may have to wait for its node, which must not hold up the others.
                if node_waits.find_lost_task(context, Slot(key, tuple(tasks))):
                    most += 1
            else:
                done.append(key)
        for key in done:
            del self._waiting[key]
        return found

    def fill_empty_slots(self, context: ServiceContext, task_plan: TaskPlan, most: int) -> None:
        """Plan at most `most` tasks, in slots without any task."""
        count = min(self._missing, most)
        for number in range(self._next, self._next + count):
            fill_slot(context, task_plan, number, None)
        self._next, self._missing = self._next + count, self._missing - count
        self.size += count
        self._last += count

    def update_after_pass(self, context: ServiceContext, task_plan: TaskPlan) -> None:
        """Update the tracker after a pass with `task_plan`.

        `context` has the service as it is now.
        """
        self._follow(context, task_plan)

    def _follow(self, context: ServiceContext, task_plan: TaskPlan) -> None:
        for key, slot in task_plan.slots().items():
            if needs_recheck(context, slot):
                self._moving[key] = task_plan.wake_at
                if self._updates and update_slots.waits_for_nodes(context, slot):
                    self._busy.add(key)
            else:
                self._moving.pop(key, None)


def needs_recheck(context: ServiceContext, slot: Slot) -> bool:
    """Whether `slot` may have to be changed later, even without an event about its tasks."""
    active = slot.active
    if len(active) != 1:
        return bool(active)
    task = active[0]
    if task.desired_state is TaskState.READY or task.status.state.has_ended:
        return True
    if (
        task.leaving
        or task.waits_for
        or (task.node_id and node_is_drained(context.node(task.node_id)))
    ):
        return True
    return update.is_in_progress(context.service) and update_slots.is_updating_slot(context, slot)


def _rests(context: ServiceContext, slot: Slot) -> bool:
    """Whether `slot` needs no check until its task, or the node of this task, changes."""
    if needs_recheck(context, slot) or not slot.active:
        return False
    (task,) = slot.active
    if graceful_drain.is_misplaced(context, task):
        return False
    return task.spec_version is not None and task.spec_version == context.service.spec_version


def refill_slots(context: ServiceContext, task_plan: TaskPlan) -> None:
    """Plan a task for each slot of `task_plan` that lost its task and may get another one.

    Call this only if the number of replicas is unchanged.
    """
    for key, slot in task_plan.slots().items():
        if not restart.is_taken(context, slot):
            fill_slot(context, task_plan, key, slot)


def count_missing_slots(context: ServiceContext, task_plan: TaskPlan) -> tuple[int, int]:
    """Return how many slots still have to be filled, and how many are filled or were given up."""
    slots = task_plan.slots().values()
    filled = sum(
        bool(slot.active) or restart.has_exhausted_restarts(context, slot) for slot in slots
    )
    return max(defaults.replicas(context.service.spec) - filled, 0), filled


def is_node_unchanged(old: Node, new: Node) -> bool:
    """Whether the labels, role and description of a node are the same as before.

    For replicated services, other changes, such as of the node's state or availability, can only
    affect the tasks on that node.
    """
    return (old.spec.labels, old.role, old.description) == (
        new.spec.labels,
        new.role,
        new.description,
    )


def _basis(context: ServiceContext) -> tuple[object, ...]:
    """Return the data on which the planning depends, except tasks and nodes.

    If this data changes, the service needs a full pass.
    """
    service: Service = context.service
    return (
        service.spec_version,
        service.update_status,
        service.pending_delete,
        service.stopped_at,
        context.log_driver,
        context.waits_for,
        context.update_waits_for,
    )


def _highest(keys: Iterable[SlotKey]) -> int:
    return max((key for key in keys if isinstance(key, int)), default=0)


def _tasks(view: View, context: ServiceContext, key: SlotKey) -> list[Task]:
    return view.find(Task, slot=(context.service.id, key))
