"""Creates and stops tasks, so that each service runs as its spec says.

One pass makes all of these decisions about a service, because each depends on the others:

1. whether an update begins, or has failed
2. which tasks to replace, because they ended or lost their node
3. which slots to fill or to empty
4. the next step of the update
5. which waiting tasks may start
6. which tasks that have to leave their node can stop
7. whether the current revision has worked
"""

import dataclasses
import datetime as dt
import functools
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Protocol

from msgspec.structs import replace

from common.ids import IdGenerator
from common.model.base import ZERO_TIME
from common.model.cluster import Cluster
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskState
from common.reason_codes import START_FAILED, Cause, Reason
from manager.control.chunked_iteration import STEP, for_each_in_chunks, sorted_by_age
from manager.control.loop import PlaceTasks, skip_placement
from manager.orchestrator import (
    dependencies,
    graceful_drain,
    kept_volumes,
    lasting_hostname,
    partitioned_nodes,
    proofs,
    restart,
    sidecar_tasks,
    stop_order,
    stopped_services,
    unavailable_nodes,
    update,
    update_failures,
    update_steps,
    way_back,
)
from manager.orchestrator.dependency_index import DependencyIndex
from manager.orchestrator.front_trials import HasFront, skip_trials
from manager.orchestrator.global_services import GlobalMode
from manager.orchestrator.group_turns import GroupIndex
from manager.orchestrator.image_data_directory import with_image_data_directory
from manager.orchestrator.jobs import GlobalJobMode, ReplicatedJobMode
from manager.orchestrator.reconcile_state import (
    ServiceContext,
    SilentNodes,
    SlotKey,
    TaskPlan,
    default_log_driver,
    is_stopping,
    is_unassigned,
    node_is_down,
    should_run,
)
from manager.orchestrator.replicated import ReplicatedMode
from manager.orchestrator.service_conflicts import check_rollback
from manager.orchestrator.slot_tracker import (
    LARGE,
    SlotTracker,
    count_missing_slots,
    is_node_unchanged,
)
from manager.queries import group_majority
from manager.scheduler.stack_rules import StackRules
from manager.specs import revisions
from manager.specs.outdated_tasks import is_task_outdated
from manager.store.node_version_checks import cluster_supports
from manager.store.store import Event, Tx, View

# Maximum number of services per pass. More services would need a large Raft entry, and block the
# event loop.
SERVICES_PER_PASS = 50
TASKS_PER_PASS = 2000  # after checking this many tasks, other services wait for the next pass
# If the Raft entry has room for fewer changes than this, the next service waits for the next pass.
# Otherwise, its changes would probably not fit, and would have to be planned again.
ROOM_MIN = 60


class ModePlanner(Protocol):
    """Plans the tasks of services with one mode, such as "global"."""

    def plan_tasks(self, context: ServiceContext, task_plan: TaskPlan, view: View) -> None:
        """Plan restarts, new tasks for empty slots, and the end of surplus tasks."""

    def can_fill_slot(self, context: ServiceContext, key: SlotKey) -> bool:
        """Whether slot `key` may get a new task now."""
        ...


MODES: Mapping[str, ModePlanner] = {  # value of `ServiceMode.name` -> planner for this mode
    "replicated": ReplicatedMode(),
    "global": GlobalMode(),
    "replicated-job": ReplicatedJobMode(),
    "global-job": GlobalJobMode(),
}
# Modes with one task on each node. Their services are checked after relevant changes of any node.
EVERYWHERE = ("global", "global-job")


class Orchestrator:
    """Loop of the leader that creates and stops the tasks of services."""

    def __init__(
        self,
        ids: IdGenerator,
        placing: PlaceTasks = skip_placement,
        silent_nodes: SilentNodes = dict,
        has_front: HasFront = skip_trials,
        *,
        stacks: StackRules,
    ) -> None:
        self._stacks = stacks
        self._has_front = has_front
        # The cached result is valid for one reconcile pass.
        self._silent_nodes = functools.cache(silent_nodes)
        self._ids = ids
        self._placing = placing
        # Ids of services to check, in the order in which they changed.
        self._dirty: dict[str, None] = {}
        # Id of a changed node -> whether the change can affect only the tasks on this node, apart
        # from global services.
        self._nodes: dict[str, bool] = {}
        # True: a node is perhaps ready again, and lacks tasks of global services.
        self._came_back = False
        self._is_upgraded = False  # True: the cluster has begun to work as a later release
        self._wake: dict[str, dt.datetime] = {}
        self._updating: dict[str, None] = {}  # ids of services with an update in progress
        self._stopping_later: dict[str, None] = {}  # ids of services that wait for others to end
        self._dependency_index = DependencyIndex()
        self._group_index = GroupIndex()
        # Service id -> its `SlotTracker`. Only large services have one.
        self._trackers: dict[str, SlotTracker] = {}
        self._looked_at = 0  # number of tasks that were checked in this pass
        # Task id -> task as this loop has written it. The loop ignores the events of these writes.
        self._settled: dict[str, Task] = {}

    def load_state(self, view: View) -> Iterator[None]:
        self._dirty = {}
        self._nodes, self._wake, self._trackers, self._settled = {}, {}, {}, {}
        self._came_back = False
        self._updating = {}
        self._stopping_later = {}
        self._dependency_index = DependencyIndex()
        self._group_index = GroupIndex()
        # Id of a replicated service -> its tasks.
        tasks: dict[str, list[Task]] = {}

        def learn(service: Service) -> None:
            self._observe_service("create", service)
            if service.spec.mode.replicated is not None:
                tasks[service.id] = []

        def sort(task: Task) -> None:
            if (others := tasks.get(task.service_id)) is not None:
                others.append(task)

        yield from for_each_in_chunks((yield from sorted_by_age(view.all(Service))), learn)
        if tasks:
            yield from for_each_in_chunks(view.all(Task), sort)
            yield from self._leave_out(view, tasks)

    def load_dependencies(self, view: View) -> Iterator[None]:
        """Read only which services wait for which, for a dry run. No service becomes dirty."""
        yield from for_each_in_chunks(view.all(Service), self._dependency_index.put)

    def _leave_out(self, view: View, tasks: Mapping[str, list[Task]]) -> Iterator[None]:
        """Skip the services whose tasks need no change.

        For a large service, skip only the slots that need no change. Otherwise, the first pass of a
        new leader would take many seconds in a large cluster.
        """
        seen = 0
        for id, own in tasks.items():
            seen += len(own) + 1
            if seen >= STEP:
                seen = 0
                yield
            service = view.get(Service, id)
            if service is None or group_majority.find_group(view, service) is not None:
                continue
            if sidecar_tasks.owner_keys(service):
                continue  # the task of its owner may have ended
            if service.anonymous_volumes:
                continue  # the last leader may have stored a first write without acting on it
            tracker = yield from SlotTracker.from_tasks(
                self._context(view, service, ZERO_TIME), own
            )
            if tracker is not None:
                if tracker.size >= LARGE:
                    self._trackers[id] = tracker
                if not tracker.is_dirty:
                    del self._dirty[id]

    def on_event(self, event: Event) -> None:
        if self._stopping_later and stop_order.may_end_wait(event):
            self._dirty |= self._stopping_later
            self._stopping_later = {}
        if self._dependency_index.by_name:
            self._dirty |= self._dependency_index.affected_services(event)
        for id in self._group_index.affected_services(event):
            self._dirty[id] = None
        match event.object:
            case Task() as task:  # checked first, because most events are about tasks
                if task.service_id:
                    self._observe_task(task, event)
            case Service() as service:
                before = event.old if event.action == "update" else None
                if not isinstance(before, Service) or _wanted(before) != _wanted(service):
                    self._observe_service(event.action, service)
            case Node() as node:
                known = event.old if event.action == "update" else None
                if not isinstance(known, Node):  # the node was added or removed
                    self._nodes[node.id] = False
                elif _facts(known) != _facts(node):
                    slight = is_node_unchanged(known, node)
                    self._nodes[node.id] = slight and self._nodes.get(node.id, True)
                elif known.status.state is not node.status.state:
                    self._came_back = True
            case Cluster() as cluster if isinstance(event.old, Cluster):
                self._is_upgraded |= event.old.release != cluster.release

    @property
    def is_dirty(self) -> bool:
        return bool(self._dirty or self._nodes or self._came_back or self._is_upgraded)

    @property
    def wake_at(self) -> dt.datetime | None:
        return min(self._wake.values(), default=None)

    def reconcile(self, tx: Tx, now: dt.datetime) -> None:
        self._silent_nodes.cache_clear()
        self._collect(tx, now)
        self._looked_at = 0
        for id in list(itertools.islice(self._dirty, SERVICES_PER_PASS)):
            tracker = self._trackers.get(id)
            room = ROOM_MIN if tracker is None else max(ROOM_MIN, tracker.batch_size)
            if tx.remaining_capacity < room or self._looked_at >= TASKS_PER_PASS:
                break
            del self._dirty[id]
            self._wake.pop(id, None)
            service = tx.get(Service, id)
            if service is not None:
                self._reconcile(tx, service, now)

    def _collect(self, tx: Tx, now: dt.datetime) -> None:
        """Mark the services that have to be checked now.

        These are services whose next check is due, and services with tasks on changed nodes. If any
        node has changed, all global services are marked too.
        """
        self._dirty |= {id: None for id, when in self._wake.items() if when <= now}
        if self._is_upgraded:  # the new release may store more of their tasks
            self._dirty |= {service.id: None for service in tx.all(Service)}
            self._is_upgraded = False
        tasks_on = functools.cache(lambda id: tx.find(Task, node_id=id))
        for task in itertools.chain.from_iterable(map(tasks_on, self._nodes)):
            # A replacement waits for a stopping task only until that task's node is lost.
            if task.service_id and (should_run(task) or not task.status.state.has_ended):
                self._dirty[task.service_id] = None
        if self._nodes or self._came_back:
            self._dirty |= self._updating  # any node can change where their new tasks fit
            for mode in EVERYWHERE:
                self._dirty |= {service.id: None for service in tx.find(Service, mode=mode)}
        for node_id, slight in self._nodes.items() if self._trackers else ():
            for task in tasks_on(node_id):
                if slight:
                    self._note(task)
                else:
                    self._trackers.pop(task.service_id, None)
        self._nodes, self._came_back = {}, False

    def _reconcile(self, tx: Tx, service: Service, now: dt.datetime) -> None:
        context = self._context(tx, service, now)
        self._group_index.put(context)
        if context.stop_held_until is not None:
            self._stopping_later[service.id] = None
        tracker = self._trackers.get(service.id)
        if tracker is not None and context.group is None and tracker.allows_partial_pass(context):
            wake_at = self._check_changed_slots(tx, context, tracker)
        else:
            wake_at = self._check_all_slots(tx, context)
        if wake_at is not None:
            self._wake[service.id] = wake_at

    def _context(self, view: View, service: Service, now: dt.datetime) -> ServiceContext:
        waits = dependencies.wait_reasons(view, service)
        context = ServiceContext(
            service=service,
            node=functools.cache(lambda id: view.get(Node, id)),
            now=now,
            new_id=self._ids.new,
            silent_nodes=self._silent_nodes,
            capacity=unavailable_nodes.remaining_capacity(view, service),
            log_driver=default_log_driver(next(iter(view.find(Cluster)), None)),
            waits_for=Cause(waits.tasks_reason, waits.tasks),
            update_waits_for=Cause(waits.update_reason, waits.update),
            can_start=functools.partial(graceful_drain.can_start, view, service),
            holds_spec=waits.holds_spec,
            has_front=functools.partial(self._has_front, view),
            stop_held_until=stop_order.held_until(
                view, service, self._dependency_index.by_name, now
            ),
        )
        if (group := group_majority.find_group(view, service)) is not None:
            peers = (peer for peer in group.services if peer.id != service.id)
            peer_tasks = group_majority.group_tasks(view, peers)
            context = dataclasses.replace(context, group=group, peer_tasks=peer_tasks)
        return way_back.with_way_back(context, view)

    def _check_all_slots(self, tx: Tx, context: ServiceContext) -> dt.datetime | None:
        """Check all tasks of a service, and write the changes that fit into one Raft entry.

        Return the time at which the service must be checked again, or None.
        """
        id = context.service.id
        self._trackers.pop(id, None)
        tasks = tx.find(Task, service_id=id)
        self._looked_at += len(tasks)
        service = self._with_facts_of_tasks(tx, context.service, tasks)
        if service is not context.service:
            context = self._context(tx, tx.put(service), context.now)
        task_plan = TaskPlan(tasks)
        for task in kept_volumes.tasks_to_complete(service, tasks):
            task_plan.put(task)
        context = context_with_service(
            context, tx.put(plan_service(context, task_plan, tx, tx.put))
        )
        if task_plan.awaits_other_services:
            self._stopping_later[id] = None
        left = self._write(tx, context, task_plan)
        if task_plan.changed and self._has_stale_facts(tx, context.service):
            self._dirty[id] = None
        if task_plan.added and context.waits_for:  # what they wait for depends on these tasks, too
            self._dirty[id] = None
        if task_plan.slot_count >= LARGE and context.service.spec.mode.replicated is not None:
            self._start_tracker(tx, context, task_plan, left)
        elif left:
            self._dirty[id] = None  # the remaining changes are planned again in the next pass
        return task_plan.wake_at

    def _with_facts_of_tasks(self, view: View, service: Service, tasks: Sequence[Task]) -> Service:
        """Return `service` with what it keeps of `tasks` for their successors."""
        service = kept_volumes.with_anonymous_volumes(view, self._stacks, service, tasks)
        service = lasting_hostname.with_lasting_hostname(view, self._stacks, service, tasks)
        return with_image_data_directory(service, tasks)

    def _has_stale_facts(self, view: View, service: Service) -> bool:
        """Whether this loop's own writes, whose events it ignores, have outdated those facts."""
        if not (service.hostname or service.anonymous_volumes):
            return False
        tasks = view.find(Task, service_id=service.id)
        return self._with_facts_of_tasks(view, service, tasks) is not service

    def _start_tracker(
        self, tx: Tx, context: ServiceContext, task_plan: TaskPlan, left: list[Task]
    ) -> None:
        """Check only the changed slots of this service from now on, if possible.

        `left` are the planned changes that are not written yet. If one of them is a new task, the
        next pass has to check all slots again.
        """
        id = context.service.id
        if left:
            self._dirty[id] = None
        # When the stop is no longer delayed, all slots have to be reconciled.
        if context.stop_held_until is not None or task_plan.needs_full_pass:
            return
        if context.service.stopped_at or any(tx.get(Task, task.id) is None for task in left):
            return
        tracker = SlotTracker(context, task_plan)
        if not tracker.set_missing_slots(*count_missing_slots(context, task_plan)):
            return
        for task in left:
            tracker.add_planned_stop(task)
            stored = tx.get(Task, task.id)
            if stored and replace(stored, desired_state=task.desired_state) != task:
                tracker.record_task_change(task)  # any other change has to be planned again
        self._trackers[id] = tracker

    def _check_changed_slots(
        self, tx: Tx, context: ServiceContext, tracker: SlotTracker
    ) -> dt.datetime | None:
        """Do the same as `_check_all_slots`, but only for the slots that need it."""
        id = context.service.id
        for task, state in tracker.pending_stops(tx):
            tx.put(replace(task, desired_state=state))
            if tx.is_full:
                break
        if not tx.is_full:
            task_plan = tracker.next_plan(context, tx, tx.remaining_capacity)
            # The tracker becomes invalid when no slot waits for the update any more.
            if not tracker.allows_partial_pass(context):
                return self._check_all_slots(tx, context)
            context = context_with_service(
                context, tx.put(plan_service(context, task_plan, tx, tx.put))
            )
            tracker.update_after_pass(context, task_plan)
            room = max(tx.remaining_capacity - len(task_plan.changed), 0)
            filling = way_back.unless_files_are_touched(context, task_plan, tx)
            tracker.fill_empty_slots(filling, task_plan, room)
            for task in self._write(tx, context, task_plan):
                tracker.record_task_change(task)
                task_plan.needs_full_pass |= tx.get(Task, task.id) is None
            if task_plan.needs_full_pass:
                self._trackers.pop(id, None)  # the next full pass creates the tracker again
                self._dirty[id] = None
        if tracker.is_dirty:
            self._dirty[id] = None
        return tracker.wake_at

    def _write(self, tx: Tx, context: ServiceContext, task_plan: TaskPlan) -> list[Task]:
        """Write the planned changes, as far as they fit into one Raft entry. Return the rest."""
        changes = list(task_plan.changed.values())
        # Do not ignore these tasks' events during an update: its next step depends on them.
        settled = not update.is_in_progress(context.service)
        sure = changes[: tx.capacity_for(changes[0])] if changes else ()
        placed = self._placing(tx, [task for task in sure if not task.version.index], context.now)
        for count, task in enumerate(changes):
            if tx.is_full and not placed:
                return changes[count:]
            written = tx.put(placed.pop(task.id, task))
            if settled:
                self._settled[task.id] = written
        return []

    def _note(self, task: Task) -> None:
        if (tracker := self._trackers.get(task.service_id)) is not None:
            tracker.record_task_change(task)

    def _observe_service(self, action: str, service: Service) -> None:
        if action == "remove":
            self._dependency_index.remove(service.id)
            self._group_index.remove(service.id)
            for memory in (self._dirty, self._wake, self._trackers, self._updating):
                memory.pop(service.id, None)
            return
        self._dependency_index.put(service)
        if update.is_in_progress(service):
            self._updating[service.id] = None
        else:
            self._updating.pop(service.id, None)
        self._dirty[service.id] = None

    def _observe_task(self, task: Task, event: Event) -> None:
        if self._settled.pop(task.id, None) is task or event.action == "create":
            # This loop has written the task itself, and has already planned what follows from it.
            return
        old = event.old
        if isinstance(old, Task) and event.action == "update":
            state, before = task.status.state, old.status.state
            is_overdue = old.status.reason is not task.status.reason in START_FAILED
            has_news = is_overdue or _fits_differently(old, task) or _runs_differently(old, task)
            if has_news or (task.leaving and not old.leaving):
                self._dirty[task.service_id] = None
                self._note(task)
            if task.was_stopped and not old.was_stopped:  # `stack start` has revived its slot
                self._dirty[task.service_id] = None
                self._trackers.pop(task.service_id, None)
            has_other_volumes = task.status.anonymous_volumes != old.status.anonymous_volumes
            has_other_volumes |= task.status.unwritten_volumes != old.status.unwritten_volumes
            if task.status.image_env != old.status.image_env or (has_other_volumes and task.stack):
                self._dirty[task.service_id] = None
            if before < state is TaskState.STARTING and lasting_hostname.may_give_name(task):
                self._dirty[task.service_id] = None
            frees = _lets_old_stop(old, task, is_updating=task.service_id in self._updating)
            if state is before and task.desired_state is old.desired_state and not frees:
                return
            if task.desired_state is old.desired_state and not frees:
                tracker = self._trackers.get(task.service_id)
                awaited = tracker is None or tracker.is_waiting_for(task)
                if state < TaskState.RUNNING or (state is TaskState.RUNNING and not awaited):
                    return
        if event.action == "remove" and should_run(task):
            # Without this task, its slot may no longer exist, so the service needs a full pass.
            self._trackers.pop(task.service_id, None)
        self._dirty[task.service_id] = None
        self._note(task)


def _fits_differently(old: Task, task: Task) -> bool:
    """Whether a task has begun or ceased to lack a node. Proofs and status messages say that."""
    return is_unassigned(old) and bool(old.status.err) != bool(task.status.err)


def _runs_differently(old: Task, task: Task) -> bool:
    """Whether a task that stays RUNNING was rejected, has booted, or went down or up."""
    if not old.status.state is task.status.state is TaskState.RUNNING:
        return False
    return task.front_error != old.front_error or task.status.reason is not old.status.reason


def _lets_old_stop(old: Task, task: Task, *, is_updating: bool) -> bool:
    """Whether the previous task of a slot may stop, because its new task has changed.

    `old` and `task` are the new task before and after the change. In a stop-first update, the
    previous task runs until a node has prepared the new task, or until no node is found for it.
    A start-first update may have to make room, too (`tight_updates.lacks_spare_node`).
    """
    if task.status.reason_code == Reason.NO_ROOM_FOR_TWO and old.status != task.status:
        return True
    if not task.status.state.has_node:
        has_changed = task.status.err != old.status.err or task.status.reason != old.status.reason
        may_replace = is_updating or task.desired_state is TaskState.READY
        return may_replace and bool(task.status.err) and has_changed
    if task.desired_state is not TaskState.READY:
        return False
    return task.status.state is TaskState.READY and old.status.state is not TaskState.READY


def plan_service(
    context: ServiceContext, task_plan: TaskPlan, view: View, write: Callable[[Service], Service]
) -> Service:
    """Plan all changes to the tasks of a service. Return the service as it has to be written.

    `write` stores a changed service, and returns it with its new version number. New tasks contain
    this number.
    """
    service = context.service
    if service.pending_delete:
        stop_order.end_tasks(context, task_plan, TaskState.REMOVE)
        return service
    if service.stopped_at is not None:
        return stopped_services.plan_stop(context, task_plan)
    has_proofs = not service.spec.mode.is_job and cluster_supports(view, "proven_revisions")
    if not service.spec.mode.is_job:
        context = _judge_update(context, task_plan, view, write, has_proofs=has_proofs)
    if (following := sidecar_tasks.follow_owner(context, task_plan, view)) is not None:
        service = _plan(following, task_plan, view)
    else:
        with graceful_drain.defer_task_stops(context, task_plan, view) as inner:
            service = _plan(inner, task_plan, view)
    if not has_proofs:
        return service
    return proofs.with_current_proof(context_with_service(context, service), task_plan)


def _judge_update(
    context: ServiceContext,
    task_plan: TaskPlan,
    view: View,
    write: Callable[[Service], Service],
    *,
    has_proofs: bool,
) -> ServiceContext:
    """Return `context` with the update begun, paused or rolled back, as its tasks require."""
    stored = context.service
    updatable = functools.partial(MODES[stored.spec.mode.name].can_fill_slot, context)
    context = context_with_service(context, update_steps.begin(context, task_plan, updatable))
    if update.is_in_progress(context.service) and not task_plan.is_partial:
        is_unplaced = all(map(is_unassigned, filter(should_run, task_plan.tasks())))
        lacks_node = bool(unavailable_nodes.eligible_if_available(view, stored.spec))
        context = dataclasses.replace(context, is_unplaced=is_unplaced, lacks_node=lacks_node)
    if has_proofs:
        context = context_with_service(context, proofs.without_refuted_proof(context, task_plan))
        context = context_with_service(context, proofs.with_earlier_proof(context, task_plan))
    judged = update_failures.apply_failure_action(
        context, task_plan, functools.partial(check_rollback, view, context.service)
    )
    if stored.update_status is None and stored.spec.mode.global_ is not None:
        judged = update_failures.unless_switched_off(context_with_service(context, judged), view)
    if judged.spec is not stored.spec:
        context = dataclasses.replace(context, holds_spec=False)
        judged = write(judged)
    if judged is not stored:
        context = way_back.with_way_back(context_with_service(context, judged), view)
    return way_back.unless_files_are_touched(context, task_plan, view)


def _plan(context: ServiceContext, task_plan: TaskPlan, view: View) -> Service:
    if spared := partitioned_nodes.tasks_to_keep(context, task_plan, view):
        context = dataclasses.replace(context, spared=context.spared | spared)
    mode = MODES[context.service.spec.mode.name]
    if context.service.run_skipped:
        # Ended tasks stay for their logs, and a migration is not stopped in the middle.
        for task in task_plan.tasks():
            if should_run(task) and task.status.state < TaskState.STARTING:
                task_plan.set_desired_state(task, TaskState.SHUTDOWN)
        return context.service
    if context.service.spec.mode.is_job:  # jobs have no updates: their next run uses the new spec
        mode.plan_tasks(context, task_plan, view)
        _release(context, task_plan)
        restart.start_delayed_tasks(context, task_plan, start_first=True)
        return context.service
    _close_outdated_waiters(context, task_plan)
    mode.plan_tasks(context, task_plan, view)
    service = update_steps.advance(context, task_plan, lambda key: mode.can_fill_slot(context, key))
    _release(context, task_plan)
    context = context_with_service(context, service)
    restart.start_delayed_tasks(context, task_plan, start_first=update.is_start_first(service))
    return service


def _close_outdated_waiters(context: ServiceContext, task_plan: TaskPlan) -> None:
    """Give up tasks that have waited since an earlier spec, or they would start with that one."""
    wanted = [each.service for each in (context, context.before) if each is not None]
    for task in filter(should_run, task_plan.tasks()):
        if task.waits_for and all(is_task_outdated(service, task, None) for service in wanted):
            task_plan.set_desired_state(task, TaskState.SHUTDOWN)


def _release(context: ServiceContext, task_plan: TaskPlan) -> None:
    """Let waiting tasks start if their service no longer has to wait.

    Otherwise, update the reason that the tasks show.
    """
    for task in task_plan.tasks():
        if task.waits_for and task.waits_for != context.waits_for.text and should_run(task):
            status = replace(task.status.with_cause(context.waits_for), timestamp=context.now)
            changed = replace(task, waits_for=context.waits_for.text, status=status)
            if not context.waits_for and update.is_in_progress(context.service):
                # The time that the update gives the task to start begins only now.
                start = max(task.start_after or context.now, context.now)
                changed = replace(changed, start_after=start)
            task_plan.put(changed)


def _facts(node: Node) -> tuple[object, ...]:
    """Return the fields of `node` that decide which tasks may run on it.

    The result is the same for the states "unknown" and "ready". Each new leader sets ready
    nodes to "unknown" until they connect, and this does not affect running tasks.
    """
    said = node.status
    absence = said.down_since, said.reached_by, node_is_down(node), is_stopping(node)
    return node.spec, node.role, node.description, said.addr, absence


def _wanted(service: Service) -> tuple[object, ...]:
    """Return the fields of `service` on which its tasks depend.

    After a change of other fields, such as `endpoint`, the service need not be checked.
    """
    return (
        service.spec_version,
        service.previous_spec_version,
        service.revision is not None and service.revision.has_default_order,
        service.update_status,
        # The proof, which ends a pass, takes the earlier spec from the slots that still have it.
        update.is_trying_spec(service) and revisions.is_proven(service),
        service.job_status,
        service.pending_delete,
        service.volume_move,
        service.prepared_run,
        service.run_skipped,
        service.stopped_at,
    )


def context_with_service(context: ServiceContext, service: Service) -> ServiceContext:
    """Return `context` with `service`, which may have changed."""
    if service is context.service:
        return context
    return dataclasses.replace(context, service=service)
