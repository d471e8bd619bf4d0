"""Defines the input and output of planning: a service, its slots, and the planned changes.

A slot usually has one task that should run, and often older tasks, too. The key of a slot is its
number for replicated services, and the node's id for global ones.
"""

import dataclasses
import datetime as dt
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from common.model.cluster import Cluster
from common.model.extension_labels import LOSS_GRACE
from common.model.node import Availability, Node, NodeState
from common.model.proxy_network import is_proxy
from common.model.service import Service
from common.model.task import LogDriver, Task, TaskSpec, TaskState
from common.reason_codes import NO_CAUSE, Cause, Reason
from manager.control.chunked_iteration import by_age
from manager.specs import defaults, extensions, update_order
from manager.specs.outdated_tasks import is_task_outdated
from manager.specs.replication_groups import Group

SlotKey = int | str  # number of a slot, or id of its node
# Returns the nodes that are not down, but do not answer, with the ids of their networks.
SilentNodes = Callable[[], Mapping[str, Container[str]]]

MAX_CLOCK_SKEW = dt.timedelta(minutes=1)  # largest clock difference expected between two leaders
# Added to the stop grace period, because a task first leaves the load balancers, and then stops.
STOP_MARGIN = dt.timedelta(seconds=15)

# A restarted task that ends within this time is in a crash loop.
_SHORT_RUN_S = 60

_ENDED = (TaskState.COMPLETE, TaskState.FAILED, TaskState.REJECTED)


@dataclasses.dataclass(frozen=True, slots=True)
class ServiceContext:
    """A service, and the data from which its tasks are planned at the time `now`.

    - `waits_for`: why new tasks have to wait; empty if they need not wait
    - `update_waits_for`: why the update has to wait; empty if it need not wait
    - `before`: the same data with the spec from before the update, while slots that the update has
      not reached get that (`way_back.py`)
    - `holds_spec`: True if the update waits for a migration, so that its spec must not start
    - `is_unplaced`: True if an update is in progress, and no task that should run has a node
    - `lacks_node`: True if an update is in progress, and a node that suits the service is away
    - `spared`: ids of tasks not evicted for now (`graceful_drain.py`, `partitioned_nodes.py`)
    - `lingering`: keys of slots whose tasks serve, but are planned as lost (`graceful_drain.py`)
    - `can_start`: whether a task that does not run yet is on its way
    - `detached`: ids of sidecars that have lost the task of their owner (`sidecar_tasks.py`)
    - `group` and `peer_tasks`: the service's group, and the tasks of the other services in it
    - `capacity`: slot number -> how many replicas fit on the available nodes that could take it
    - `stop_held_until`: set while an ending service waits for its dependents (`stop_order.py`)
    - `has_front`: whether the new tasks of a service get a trial (`front_trials.py`)
    """

    service: Service
    node: Callable[[str], Node | None]
    now: dt.datetime
    new_id: Callable[[], str]
    log_driver: LogDriver | None = None
    waits_for: Cause = NO_CAUSE
    update_waits_for: Cause = NO_CAUSE
    before: "ServiceContext | None" = None
    holds_spec: bool = False
    is_unplaced: bool = False
    lacks_node: bool = False
    spared: frozenset[str] = frozenset()
    lingering: frozenset[SlotKey] = frozenset()
    can_start: Callable[[Task], bool] = lambda task: not (is_unassigned(task) and task.status.err)
    detached: frozenset[str] = frozenset()
    group: Group | None = None
    peer_tasks: Sequence[Task] = ()
    silent_nodes: SilentNodes = dict
    capacity: Callable[[int], int] = lambda _: 0
    stop_held_until: dt.datetime | None = None
    has_front: Callable[[Service], bool] = lambda _: False


@dataclasses.dataclass(slots=True)
class Slot:
    """The tasks of one slot, oldest first. This object never changes.

    `active` are the tasks for which `should_run` is true.
    """

    key: SlotKey
    tasks: tuple[Task, ...]
    active: list[Task] = dataclasses.field(init=False)

    def __post_init__(self) -> None:
        # Calculated once, because every step of a plan reads it.
        self.active = [task for task in self.tasks if task.desired_state.to_run]

    @property
    def latest_task(self) -> Task:
        return self.tasks[-1]


class TaskPlan:
    """The tasks of one service, including all changes planned so far.

    With `of`, the plan covers only some slots of the service, and `of` is the number of all slots.
    `busy_elsewhere` counts the other slots for whose new tasks an update waits, and
    `slots_elsewhere` reads them from the store, one by one.
    """

    def __init__(
        self,
        tasks: Iterable[Task],
        of: int | None = None,
        busy_elsewhere: int = 0,
        slots_elsewhere: Callable[[], Iterable[Slot]] = tuple,
    ) -> None:
        self.slots_elsewhere = slots_elsewhere
        self._of = of
        self.busy_elsewhere = busy_elsewhere
        self._tasks = {task.id: task for task in sorted(tasks, key=by_age)}
        self._slots: dict[SlotKey, Slot] | None = None
        self.changed: dict[str, Task] = {}
        self.added: set[str] = set()  # ids of the new tasks
        self.pattern: tuple[ServiceContext, Task] | None = (
            # The context of the last new task, and a task with the fields that all new tasks share.
            None
        )
        self.wake_at: dt.datetime | None = None
        self.needs_full_pass = False
        self.awaits_other_services = False  # True: the end of any task requests another pass

    def put(self, task: Task) -> None:
        """Plan to write `task`."""
        self.changed[task.id] = task
        self.put_in_memory(task)

    def put_in_memory(self, task: Task) -> None:
        """Let later steps see `task` like this, without writing it."""
        self._tasks[task.id] = task
        if self._slots is not None:
            self._put_in_slot(self._slots, task)

    def _put_in_slot(self, slots: dict[SlotKey, Slot], task: Task) -> None:
        key = slot_key(task)
        if key not in slots:
            # The task is in a new slot, so all slots have to be grouped and sorted again.
            self._slots = None
            return
        others = slots[key].tasks
        if len(others) == 1 and others[0].id == task.id:
            slots[key] = Slot(key, (task,))
            return
        tasks = [other for other in others if other.id != task.id]
        tasks.append(task)
        if len(tasks) > 1 and by_age(tasks[-2]) > by_age(task):
            tasks.sort(key=by_age)
        slots[key] = Slot(key, tuple(tasks))

    def discard(self, task: Task) -> None:
        """Forget `task`, which this plan has added. The caller has to fill its slot again."""
        del self.changed[task.id], self._tasks[task.id]
        self.added.remove(task.id)
        if self._slots is not None:
            key = slot_key(task)
            rest = tuple(other for other in self._slots[key].tasks if other.id != task.id)
            self._slots[key] = Slot(key, rest)

    def set_desired_state(self, task: Task, state: TaskState) -> None:
        """Plan to set the desired state of `task` to `state`."""
        if task.desired_state != state:
            self.put(replace(task, desired_state=state))

    def schedule_wakeup(self, when: dt.datetime) -> None:
        """Request another pass at the time `when` or earlier."""
        self.wake_at = when if self.wake_at is None else min(self.wake_at, when)

    @property
    def is_partial(self) -> bool:
        """Whether the plan covers only some slots of the service."""
        return self._of is not None

    @property
    def slot_count(self) -> int:
        """Return the number of slots of the service."""
        return len(self.slots()) if self._of is None else self._of

    def tasks(self) -> list[Task]:
        return list(self._tasks.values())

    def slots(self) -> dict[SlotKey, Slot]:
        """Return all slots that have a task, ordered by key.

        Later calls of `put` also change the returned dict, until a call adds a new slot.
        """
        if self._slots is None:
            groups: dict[SlotKey, list[Task]] = {}
            for task in self._tasks.values():
                groups.setdefault(slot_key(task), []).append(task)
            ordered = sorted(groups.items(), key=lambda item: (isinstance(item[0], str), item[0]))
            for _, tasks in ordered:
                if len(tasks) > 1:
                    tasks.sort(key=by_age)
            self._slots = {key: Slot(key, tuple(tasks)) for key, tasks in ordered}
        return self._slots

    def all_slots(self) -> Iterator[Slot]:
        """Yield the slots that have a task, also those that a partial plan leaves out."""
        yield from self.slots().values()
        yield from self.slots_elsewhere()


def slot_key(task: Task) -> SlotKey:
    """Return the key of the slot of `task`."""
    return task.slot or task.node_id


def should_run(task: Task) -> bool:
    """Whether `task` should run, now or later. It may have ended by itself."""
    return task.desired_state.to_run


def has_completed(task: Task) -> bool:
    """Whether `task` belongs to a job and has completed."""
    return task.status.state is TaskState.COMPLETE and task.desired_state is TaskState.COMPLETE


def target_task_state(service: Service) -> TaskState:
    """Return the desired state of tasks that may start: COMPLETE for jobs, otherwise RUNNING."""
    return TaskState.COMPLETE if service.spec.mode.is_job else TaskState.RUNNING


def has_exited(task: Task) -> bool:
    """Whether `task` ended by itself: it completed, failed, or its node rejected it."""
    return task.status.state in _ENDED


def is_outdated(context: ServiceContext, task: Task) -> bool:
    return is_task_outdated(context.service, task, context.node(task.node_id))


def is_crash_loop(slot: Slot, task: Task, now: dt.datetime) -> bool:
    """Whether `task` has failed soon after a restart, or follows such a task and is still young."""
    if len(slot.tasks) == 1 and task.start_after is None:
        return False  # the usual case
    earlier = (other for other in reversed(slot.tasks) if by_age(other) < by_age(task))
    last = next((other for other in earlier if other.spec == task.spec), None)
    if has_exited(task):
        # If the history is too short to show the predecessor, the restart delay does.
        is_restart = has_exited(last) if last else task.start_after is not None
        return is_restart and task.status.ran_s < _SHORT_RUN_S
    if last is None or not has_exited(last) or not is_crash_loop(slot, last, now):
        return False
    if task.status.state is not TaskState.RUNNING:
        return True
    return (now - task.status.timestamp).total_seconds() < 2 * last.status.ran_s


def is_unassigned(task: Task) -> bool:
    """Whether `task` has no node yet, or has one that the scheduler has not checked."""
    return not task.status.state.has_node


def node_is_down(node: Node | None) -> bool:
    """Whether `node` is down or does not exist."""
    return node is None or node.status.state is NodeState.DOWN


def node_is_drained(node: Node | None) -> bool:
    """Whether tasks have to leave `node`, because it is drained, down or removed.

    Tasks stay on a paused node, and on one whose state is unknown.
    """
    return node is None or node_is_down(node) or node.spec.availability is Availability.DRAIN


def unexpired_deadline(
    now: dt.datetime, since: dt.datetime, wait: dt.timedelta
) -> dt.datetime | None:
    """Return the time at which a `wait` that began at `since` ends, or None if it is over.

    Also return None if `since` is more than MAX_CLOCK_SKEW in the future. In this case, the clock
    was set back after `since` was stored.
    """
    end = since + wait
    return end if wait and now < end and since <= now + MAX_CLOCK_SKEW else None


def eviction_time(context: ServiceContext, node: Node | None) -> dt.datetime | None:
    """Return the time at which the tasks on `node` are replaced, if the node stays down.

    The service's `loss_grace` says how long a node may be down before that. Without one, only
    a silent node is awaited. Return None if the node is not down, or if the time has already come.
    """
    if node is None or not node_is_down(node) or node.status.down_since is None:
        return None
    grace = extensions.parse_stored(context.service.spec).loss_grace
    if node.status.awaited_until and LOSS_GRACE not in context.service.spec.labels:
        grace = node.status.awaited_until - node.status.down_since
    return unexpired_deadline(context.now, node.status.down_since, grace)


def must_evict(context: ServiceContext, task_plan: TaskPlan, node: Node | None) -> bool:
    """Whether all tasks of the service have to leave `node` now.

    If `node` is down but not drained, its tasks stay until the end of the service's `loss_grace`.
    Another pass is requested for this time.
    """
    if not node_is_drained(node) or (is_proxy(context.service.spec) and not node_is_down(node)):
        return False
    end = eviction_time(context, node)
    is_drained = node is not None and node.spec.availability is Availability.DRAIN
    if end is None or (is_drained and not is_proxy(context.service.spec)):
        return True
    task_plan.schedule_wakeup(end)
    return False


def is_stopping(node: Node) -> bool:
    """Whether `node` has announced its shutdown, and not yet the end of its containers."""
    return node.status.reason_code == Reason.NODE_STOPPING and node_is_down(node)


def has_running_task(context: ServiceContext, slot: Slot) -> bool:
    """Whether `slot` has a process that a stop would end, even if that does not serve just now."""
    return any(
        task.status.state is TaskState.RUNNING and not node_is_down(context.node(task.node_id))
        for task in slot.active
    )


def has_stopped(context: ServiceContext, slot: Slot, task: Task) -> bool:
    """Whether `task` counts as stopped, so that its successor need not wait for it."""
    if not task.status.state.on_node:
        return True
    return is_on_down_node(context, task) and not presumed_stop_time(context, slot, task)


def is_on_down_node(context: ServiceContext, task: Task) -> bool:
    """Whether the node of `task` has gone down without a report of its end."""
    return task.status.state.on_node and node_is_down(context.node(task.node_id))


def presumed_stop_time(context: ServiceContext, slot: Slot, task: Task) -> dt.datetime | None:
    """Return until when `task` may still run although its node is down, or None.

    A node that has fallen silent may only be cut off, so it gets the usual grace. A service that
    must not run twice also gets its own `loss_grace`. If it writes to a mount, it gets the time
    for an announced shutdown, too, which lasts as long as the node's slowest container.
    """
    node = context.node(task.node_id)
    if node is None or (since := node.status.down_since) is None or not node_is_down(node):
        return None
    if not task.status.state.on_node or _has_run_elsewhere(context, slot, since):
        return None
    is_exclusive = update_order.waits_for_loss_grace(context.service)
    if is_exclusive and is_stopping(node) and has_writable_mount(task.spec):
        return unexpired_deadline(context.now, since, defaults.stop_grace(task.spec) + STOP_MARGIN)
    eviction = eviction_time(context, node)
    if eviction is None or node.status.awaited_until is None:
        return None
    if is_exclusive and node.spec.availability is not Availability.DRAIN:
        return eviction
    return unexpired_deadline(context.now, since, min(eviction, node.status.awaited_until) - since)


def unheard_node_grace(context: ServiceContext, node: Node) -> dt.timedelta:
    """Return how long a successor waits for `node`, if the leader does not hear from it.

    An election, or a hung daemon that still accepts connections, can put off the moment at which
    the node is marked down. So the `loss_grace` counts before that, too.
    """
    is_unheard = node.status.state is NodeState.UNKNOWN or node.id in context.silent_nodes()
    if not is_unheard or node.spec.availability is Availability.DRAIN:
        return dt.timedelta()
    if update_order.waits_for_loss_grace(context.service):
        return extensions.parse_stored(context.service.spec).loss_grace
    return dt.timedelta()


def _has_run_elsewhere(context: ServiceContext, slot: Slot, since: dt.datetime) -> bool:
    """Whether a replacement has already started on another node, so waiting is pointless."""
    for task in slot.tasks:
        status = task.status
        has_ended_since = (
            status.ran_s or status.state is TaskState.FAILED
        ) and status.timestamp > since
        is_live = status.state in (TaskState.STARTING, TaskState.RUNNING)
        if (is_live or has_ended_since) and not node_is_down(context.node(task.node_id)):
            return True
    return False


def has_writable_mount(spec: TaskSpec) -> bool:
    mounts = spec.container_spec.mounts if spec.container_spec is not None else ()
    return any(mount.source and not mount.read_only for mount in mounts)


def default_log_driver(cluster: Cluster | None) -> LogDriver | None:
    """Return the cluster's default log driver, or None if each node uses its own default."""
    return cluster.spec.task_defaults.log_driver if cluster is not None else None
