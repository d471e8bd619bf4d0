"""Assigns tasks to nodes: their state changes from PENDING to ASSIGNED.

If a task is bound to a node (global services), the scheduler only checks whether it can run there.
All other tasks are placed in groups with the same service and spec version. If no node is suitable,
the reason is stored in the task's status. The scheduler tries again when a node changes or
resources become free.

Most tasks are never stored as PENDING: other loops let `place_new_tasks` choose the nodes before
they write the tasks. This saves a write to the Raft log. Tasks that compete for room are left to
the scheduler's own pass, which sees all of them (`fair_order.py`).
"""

import datetime as dt
import functools
import itertools
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence

from msgspec.structs import replace

from common.model.base import ZERO_TIME, Object
from common.model.cluster import Cluster
from common.model.extension_labels import VOLUMES
from common.model.node import Node, NodeState
from common.model.service import Service
from common.model.task import Task, TaskState, TaskStatus
from common.model.volume import ClusterVolume, VolumeHome, VolumeRecord
from common.reason_codes import NO_CAUSE, WAITS_FOR_ROOM, Cause, Reason
from manager.control.chunked_iteration import for_each_in_chunks, sorted_by_age
from manager.queries.cluster_volumes import cluster_mounts
from manager.scheduler.awaited_ports import choose_awaited_ports
from manager.scheduler.data_locality import choose_node_with_data, volume_writer_conflict
from manager.scheduler.fair_order import in_turns, is_scarce
from manager.scheduler.node_order_cache import NodeOrderCache
from manager.scheduler.node_room import RoomNeed
from manager.scheduler.nodeinfo import SpecKey, service_version_key
from manager.scheduler.nodeset import NodeSet, is_ready
from manager.scheduler.placement import (
    check_preassigned_task,
    fits_only_after_predecessor,
    is_replacement_unplaceable,
    place_tasks,
    room_for_task,
    without_swaps,
)
from manager.scheduler.resource_reports import ResourceReports
from manager.scheduler.room_need import (
    estimate_room,
    estimate_rooms,
    largest,
    outgoing_memory,
    predecessor,
    serving_predecessor,
    waits_for_predecessor,
)
from manager.scheduler.sidecar_placement import SidecarPlacement, network_task_id, shares_network
from manager.scheduler.stack_rules import StackRules
from manager.scheduler.vacant_slots import VacantSlots, task_slot_key
from manager.specs.local_volumes import has_data_binds, has_local_data, volume_mounts
from manager.store.change import Event
from manager.store.view import Tx, View
from manager.volume_rules import missing_bind_sources

# Maximum number of tasks per transaction. More tasks would need a large Raft entry, and block the
# event loop.
TASKS_PER_TX = 500
# A pass also ends after tasks with so many volumes, because each has a home to look up and store.
VOLUMES_PER_TX = 50
# For so long after a task has stopped, its successor goes before tasks that are bound to a node.
# This outlasts the waits for nodes and for the replacements of crashed tasks.
SUCCESSOR_FIRST = dt.timedelta(seconds=10)
# Reports of nodes cause no events. While an update lacks memory, they are read this often.
REPORTS_POLL = dt.timedelta(seconds=1)
NO_ROOM_FOR_TWO = "no node has the memory to start it beside the old task"
ASSIGNED_MESSAGE = "scheduler assigned task to node"
CROWDED_OUT = "; stopping the old task would not make enough room"
CLOSED_MESSAGE = "no longer wanted before it had a node"

# Stored in globals, because a lookup in the enum takes ten times as long.
_PENDING = TaskState.PENDING
_RUNNING = TaskState.RUNNING
_SHUTDOWN = TaskState.SHUTDOWN
_FAILED = frozenset((TaskState.FAILED, TaskState.REJECTED))
_LACKS_ROOM = (Reason.NO_ROOM, Reason.NO_NEIGHBOR)

# Service and spec version, and the id of a task that is alone in its group ("" for other tasks)
GroupKey = tuple[SpecKey, str]


class Scheduler:
    """Loop of the leader that assigns tasks to nodes.

    It knows the tasks on each node from committed events and from its own decisions.
    """

    def __init__(
        self,
        reports: ResourceReports | None = None,
        *,
        stacks: StackRules,
        polls: bool = True,
        silent_nodes: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        """Without `polls`, `reports` never change, as in a dry run."""
        self._reports = reports
        self._stacks = stacks
        self._polls = polls
        self._silent_nodes = silent_nodes
        self._silence_read_for: tuple[int, dt.datetime] | None = None  # version and time of a pass
        self._poll_at: dt.datetime | None = None
        self._outgoing: dict[str, int] = {}  # `outgoing_memory` by node id, for one pass
        self._volumes_left = 0  # of VOLUMES_PER_TX, for one pass
        self._short_of_room: set[str] = set()  # ids of those in `_stuck` that a report may help
        # The stacks of waiting sidecars and owners. Each depends on the other's tasks and spec.
        self._sidecar_stacks: set[str] = set()
        self._nodes = NodeSet()
        self._choices = NodeOrderCache()
        self._dirty: dict[str, None] = {}  # ids of tasks that have to be checked
        self._stuck: dict[str, None] = {}  # ids of tasks that wait until a node may be suitable
        # Ids of tasks that were just placed, and whose events have not arrived yet
        self._placed: set[str] = set()
        self._vacancies = VacantSlots()
        self._knows = False  # True: all nodes and tasks have been loaded
        # Until this time, wait for more nodes to connect to this new leader.
        self._resume_at: dt.datetime | None = None

    def load_state(self, view: View) -> Iterator[None]:
        self._knows = False
        # Other loops read `_nodes`, so it is replaced only when the new object is complete.
        nodes = NodeSet()
        yield from for_each_in_chunks(
            (yield from sorted_by_age(view.all(Service))), nodes.put_service
        )
        yield from for_each_in_chunks((yield from sorted_by_age(view.all(Node))), nodes.put_node)
        yield from for_each_in_chunks(view.find(ClusterVolume), nodes.volumes.put)
        self._dirty, self._stuck, self._placed = {}, {}, set()
        self._vacancies = VacantSlots()

        def learn(task: Task) -> None:
            nodes.put_task(task)
            self._vacancies.record_task(task)
            self._note(task)
            if task.volumes:
                nodes.volumes.put_task(task)
            if _failed(task):
                nodes.record_failure(task, task.updated_at)

        yield from for_each_in_chunks((yield from sorted_by_age(view.all(Task))), learn)
        self._nodes, self._choices, self._knows = nodes, NodeOrderCache(), True
        self._read_reports(info.id for info in nodes.all())

    def _read_reports(self, more: Iterable[str] = ()) -> None:
        """Bring the measured room up to date, for the nodes that have reported and for `more`."""
        reports = self._reports
        if reports is None:
            return
        ids = [*reports.take_changed(self), *more]
        lost = {id: last for id in ids if (last := reports.last_before_loss(id))}
        self._nodes.put_reports(lost, is_current=False)
        self._nodes.put_reports({id: reports.get(id) for id in ids if id not in lost})

    def _read_silence(self, tx: Tx, now: dt.datetime) -> None:
        """Ask only once in a pass of a loop, because the answer takes a look at each node."""
        if self._silence_read_for != (tx.version, now):
            self._silence_read_for = tx.version, now
            self._nodes.silent = frozenset(self._silent_nodes())

    def on_event(self, event: Event) -> None:
        match event.object:
            case Task() as task:  # checked first, because most events are about tasks
                if self._vacancies.slots and task_slot_key(task) in self._vacancies.slots:
                    self._retry()
                if self._sidecar_stacks and task.stack in self._sidecar_stacks:
                    self._retry()
                if task.id in self._placed:  # the task was already recorded when it was placed
                    if task.status.state.has_node:
                        self._placed.remove(task.id)
                elif event.action != "update" or not _stays(event.old, task):
                    self._observe_task(task, event)
                if task.status.state is _RUNNING:
                    self._nodes.mark_running(task.id)
            case Node() as node:
                self._observe_node(node, event)
            case Service() as service if event.action == "remove":
                self._nodes.forget_service(service.id)
                self._retry()  # it may have stored a move, or shared a volume
            case Service() as service:
                has_data = (
                    has_local_data(service.spec.task_template) or VOLUMES in service.spec.labels
                )
                if self._nodes.put_service(service) or has_data or self._sidecar_stacks:
                    self._retry()
            case ClusterVolume() as volume:
                self._observe_volume(volume, event)
            case VolumeRecord() | VolumeHome() | Cluster():
                self._retry()

    def _observe_volume(self, volume: ClusterVolume, event: Event) -> None:
        if event.action == "remove":
            self._nodes.volumes.remove(volume)
        else:
            self._nodes.volumes.put(volume)
        self._retry()

    def _observe_node(self, node: Node, event: Event) -> None:
        if event.action == "remove":
            self._nodes.remove_node(node.id)
            self._nodes.volumes.on_node_removed(node.id)
            if self._reports is not None:
                self._reports.forget(node.id)
        else:
            self._nodes.put_node(node)
            if event.action == "create":
                self._read_reports([node.id])
            if self.pending_count and is_ready(node) and _has_opened(event.old, node):
                self._vacancies.record_node(node.id)
        self._retry()

    def _observe_task(self, task: Task, event: Event) -> None:
        if task.volumes:
            if event.action == "remove":
                self._nodes.volumes.remove_task(task.id)
            else:
                self._nodes.volumes.put_task(task)
        if event.action == "remove":
            self._dirty.pop(task.id, None)
            self._stuck.pop(task.id, None)
            freed = self._nodes.remove_task(task.id)
        else:
            freed = self._nodes.put_task(task)
            if freed and self.pending_count:
                self._vacancies.record_task(task)
            self._note(task)
            old = event.old
            if _failed(task) and isinstance(old, Task) and not _failed(old):
                self._nodes.record_failure(task, task.updated_at)
        if freed or _changes_claim_to_home(task, event):
            self._retry()

    def _note(self, task: Task) -> None:
        if _is_to_do(task):
            if task.id not in self._stuck or _wants_end(task) or task.stops_first:
                self._dirty[task.id] = None
        else:
            self._dirty.pop(task.id, None)
            self._stuck.pop(task.id, None)

    def _retry(self) -> None:
        self._sidecar_stacks.clear()
        self._dirty |= self._stuck
        self._stuck = {}

    @property
    def nodes(self) -> NodeSet:
        """Return the records of all nodes and their tasks.

        A caller may change them to try something, but must restore them afterwards.
        """
        return self._nodes

    @property
    def pending_count(self) -> int:
        """Return the number of tasks that the scheduler still has to place, check or end."""
        return len(self._dirty) + len(self._stuck)

    @property
    def is_dirty(self) -> bool:
        return bool(self._dirty) or self._nodes.volumes.is_dirty

    @property
    def wake_at(self) -> dt.datetime | None:
        """Return the time at which a pass is needed even without an event, or None.

        At this time, an unused volume has to leave its node, or a wait of tasks ends.
        """
        moments = (
            self._nodes.volumes.wake_at,
            self._resume_at,
            self._vacancies.until,
            self._poll_at,
        )
        return min((moment for moment in moments if moment is not None), default=None)

    def reconcile(self, tx: Tx, now: dt.datetime) -> None:
        self._read_reports()
        self._read_silence(tx, now)
        self._outgoing, self._volumes_left = {}, VOLUMES_PER_TX
        if self._poll_at is not None and not now < self._poll_at <= now + REPORTS_POLL:
            self._poll_at = None
            for id in sorted(self._short_of_room & self._stuck.keys()):
                self._dirty[id] = self._stuck.pop(id)
        if self._vacancies.drop_settled(tx, now):
            self._retry()
        waited, self._resume_at = self._resume_at, self._nodes.node_wait_deadline(now)
        if self._resume_at is not None:
            self._stuck |= self._dirty
            self._dirty = {}
        elif waited is not None:
            self._retry()
        self._place_all(tx, now)
        self._short_of_room = {id for id in self._short_of_room if id in self._stuck}
        if self._short_of_room and self._polls:
            self._poll_at = self._poll_at or now + REPORTS_POLL
        self._nodes.volumes.write_publish_status(tx, now, self._node)

    def _place_all(self, tx: Tx, now: dt.datetime) -> None:
        arrivals = self._nodes.zone_arrival_count
        # The room that an update makes is for the new task of that slot, whoever else waits.
        times = {id: _made_room_at(tx, id) for id in itertools.islice(self._dirty, TASKS_PER_TX)}
        ids, long_ago = sorted(times, key=times.__getitem__, reverse=True), now - SUCCESSOR_FIRST
        follows_files = functools.partial(_follows_files, tx, self._stacks)
        for _, equals in itertools.groupby(ids, lambda id: max(times[id], long_ago)):
            refused: dict[GroupKey, Cause] = {}
            for turn in in_turns(tx, self._nodes, equals, follows_files):
                self._place_turn(tx, turn, refused, now)
        if self._nodes.zone_arrival_count != arrivals:
            self._retry()

    def _place_turn(
        self, tx: Tx, ids: Iterable[str], refused: dict[GroupKey, Cause], now: dt.datetime
    ) -> None:
        """Place tasks with the same claim to free room, first those without a choice of nodes.

        `refused` keeps why a group has found no node. Its tasks have the same requirements, so the
        later ones get this reason without another search.
        """
        groups: dict[GroupKey, list[Task]] = {}
        for task in self._take(tx, ids):
            if _wants_end(task):
                _end_task(tx, task, now)
            elif not _wants_place(task):
                continue
            elif task.status.err and self._vacancies.slots and not cluster_mounts(task.spec):
                # A task with a cluster volume is not held, or the volume would leave its node.
                self._stuck[task.id] = None
            elif self._awaits_report(tx, task):
                self._stuck[task.id] = None
                self._short_of_room.add(task.id)
            elif shares_network(tx, task):
                self._place_with_partners(tx, task, now)
            elif task.node_id:
                self._check(tx, task, now)
            elif _follows_files(tx, self._stacks, task) and self._place_with_data(tx, task, now):
                continue
            else:
                groups.setdefault(_group(task), []).append(task)
        for key, tasks in groups.items():
            # Tasks with volumes are placed one by one, because each task may use up a volume that
            # the next one needs.
            alone = len(tasks) == 1 or cluster_mounts(tasks[0].spec)
            size = 1 if alone else tx.capacity_for(tasks[0])
            for first in range(0, len(tasks), size):
                piece = tasks[first : first + size]
                if tx.is_full:
                    self._dirty |= {task.id: None for task in piece}
                elif key in refused:
                    for task in piece:
                        self._retry_later(tx, task, refused[key], now)
                else:
                    cause = self._place(tx, piece, now)
                    if cause and cause.reason is not Reason.NODES_FULL:  # that depends on the slot
                        refused[key] = cause

    def _awaits_report(self, view: View, task: Task) -> bool:
        """Whether `task` has lacked memory beside an old task, whose node has yet to connect."""
        if task.status.reason not in WAITS_FOR_ROOM or self._reports is None:
            return False
        old = serving_predecessor(view, task)
        node = self._node(old.node_id) if old is not None else None
        if node is None or node.status.state is NodeState.DOWN:
            return False
        return not self._reports.has_heard(node.id)

    def place_new_tasks(self, tx: Tx, tasks: Sequence[Task], now: dt.datetime) -> dict[str, Task]:
        """Choose nodes for tasks that the caller will write in `tx`.

        Return task id -> task, for the tasks that got a node. The caller must write these tasks as
        they are returned.

        The caller must write all other tasks unchanged. If they are PENDING, the scheduler's next
        pass tries to place them.
        """
        found: dict[str, Task] = {}
        if not self._knows or self._nodes.node_wait_deadline(now) is not None:
            return found
        # By outdated records, a task could get an unsuitable node, or miss a better one.
        if not self._nodes.has_nodes_of(tx):
            return found
        self._read_reports()
        self._read_silence(tx, now)
        arrivals = self._nodes.zone_arrival_count
        rivals = {task.service_id for task in tasks} & self._nodes.reserving
        groups: dict[GroupKey, list[Task]] = {}
        for task in tasks:
            if len(rivals) > 1 and task.service_id in rivals and not task.node_id:
                continue
            if (
                _wants_place(task)
                and not cluster_mounts(task.spec)
                and not shares_network(tx, task)
                and not _may_have_data(tx, self._stacks, task)
            ):
                groups.setdefault(_group(task), []).append(task)
        for group in groups.values():
            service = tx.get(Service, group[0].service_id)
            if service is not None and self._nodes.put_service(service):
                self._retry()
            found |= self._place_group(tx, group, now)
        if self._nodes.zone_arrival_count != arrivals:
            self._retry()
        return found

    def _place_group(self, tx: Tx, tasks: list[Task], now: dt.datetime) -> dict[str, Task]:
        if tasks[0].node_id:
            placed = {
                task.id: task.node_id
                for task in tasks
                if not check_preassigned_task(tx, self._nodes, task)
            }
        else:
            placed, _ = self._choose(tx, tasks, now, self._choices)
            if self._takes_scarce_room(tasks[0].service_id, placed.values()):
                for task_id in placed:
                    self._nodes.remove_task(task_id)
                return {}
        status, found = _assigned(now), {}
        claims = bool(self._nodes.required_resources(tasks[0]).amount.generic)
        for task in tasks:
            if (id := placed.get(task.id)) is None:
                continue
            claimed = self._nodes.claim_generic_resources(task.id) if claims else ()
            self._placed.add(task.id)
            health_rule = self._stacks.health_rule(tx, task)
            found[task.id] = replace(
                task,
                node_id=id,
                status=status,
                assigned_generic_resources=claimed,
                new_directories=missing_bind_sources.directories_to_create(tx, task, id),
                health_rule=health_rule,
                keeps_volumes=bool(health_rule) and self._stacks.keeps_volumes(tx, task),
                has_stale_dump=bool(health_rule) and self._stacks.has_stale_dump(tx, task, id),
                awaited_ports=choose_awaited_ports(tx, task),
            )
        return found

    def _takes_scarce_room(self, service_id: str, node_ids: Iterable[str]) -> bool:
        """Whether another service may miss the room that this one has just got on these nodes."""
        reserving = self._nodes.reserving
        if len(reserving) < 2 or service_id not in reserving:
            return False
        infos = map(self._nodes.get, set(node_ids))
        return any(info is not None and is_scarce(info) for info in infos)

    def _choose(
        self, view: View, tasks: list[Task], now: dt.datetime, choices: NodeOrderCache | None
    ) -> tuple[dict[str, str], Cause]:
        """Call `place_tasks`, so that the spread is even once the old tasks have stopped."""
        # Runs of a job do not replace each other, and a task that should move repels its successor.
        successors = {
            old.id: task.id
            for task in tasks
            for old in view.find(Task, slot=(task.service_id, task.slot))
            if old.node_id and old.desired_state <= TaskState.RUNNING and not old.leaving
        }
        if successors:
            with self._nodes.ignore_replaced_tasks(tasks[0].service_id, successors):
                placed, reason = self._place_by_room(view, tasks, now, choices)
        else:
            placed, reason = self._place_by_room(view, tasks, now, choices)
        return without_swaps(view, self._nodes, tasks, placed), reason

    def _place_by_room(
        self, view: View, tasks: list[Task], now: dt.datetime, choices: NodeOrderCache | None
    ) -> tuple[dict[str, str], Cause]:
        """Place `tasks` together, but singly if the nodes of their predecessors are tight."""
        nodes = self._nodes
        if not nodes.has_reports:
            return place_tasks(nodes, tasks, now, choices)
        needs = estimate_rooms(view, nodes, tasks)
        together = largest(needs)
        homes = Counter(need.home for need in needs)
        if not any(self._lacks(id, count * together.memory) for id, count in homes.items()):
            return place_tasks(nodes, tasks, now, choices, room=together)
        placed: dict[str, str] = {}
        refused: dict[RoomNeed, Cause] = {}
        for task in tasks:
            need = room_for_task(view, nodes, task)
            if need not in refused:
                more, why = place_tasks(nodes, [task], now, room=need)
                placed |= more
                if why:
                    refused[need] = why
        return placed, next(iter(refused.values()), NO_CAUSE)

    def _lacks(self, node_id: str, memory: int) -> bool:
        info = self._nodes.get(node_id)
        return info is not None and info.room is not None and info.room.free <= memory

    def _node(self, id: str) -> Node | None:
        info = self._nodes.get(id)
        return info.node if info is not None else None

    def _take(self, tx: Tx, ids: Iterable[str]) -> Iterable[Task]:
        for id in ids:
            if tx.is_full or self._volumes_left <= 0:
                return
            del self._dirty[id]
            self._stuck.pop(id, None)
            task = tx.get(Task, id)
            if task is not None:
                if has_local_data(task.spec):
                    self._volumes_left -= sum(1 for _ in volume_mounts(task.spec))
                yield task

    def _check(self, tx: Tx, task: Task, now: dt.datetime) -> None:
        # `check_preassigned_task` comes last, because it reserves resources for a task that passes.
        reason = volume_writer_conflict(tx, task, task.node_id) or check_preassigned_task(
            tx, self._nodes, task
        )
        if reason:
            self._retry_later(tx, task, reason, now)
        else:
            self._assign(tx, task, task.node_id, _assigned(now))

    def _place_with_partners(self, tx: Tx, task: Task, now: dt.datetime) -> None:
        node_id, reason = SidecarPlacement(tx, self._nodes, self._stacks, now).choose_node(task)
        if node_id:
            self._assign(tx, task, node_id, _assigned(now))
        else:
            self._sidecar_stacks.add(task.stack)
            self._retry_later(tx, task, reason, now)

    def _place_with_data(self, tx: Tx, task: Task, now: dt.datetime) -> bool:
        """Place `task` where its files are, or let it wait. Return False if any node will do."""
        service = tx.get(Service, task.service_id)
        if service is None:
            return False
        found = choose_node_with_data(tx, self._nodes, self._stacks, service, task, now)
        if found is None:
            return False
        node_id, reason = found
        if node_id:
            self._assign(tx, task, node_id, _assigned(now))
            if task.slot == 1:  # other slots may have waited to leave the home to it
                self._retry()
        else:
            self._retry_later(tx, task, reason, now)
        return True

    def _place(self, tx: Tx, tasks: list[Task], now: dt.datetime) -> Cause:
        """Place `tasks`. Return why some of them have no node, or NO_CAUSE if all have one."""
        has_volumes = bool(cluster_mounts(tasks[0].spec))
        # The stored node orders do not consider volumes.
        choices = None if has_volumes else self._choices
        placed, reason = self._choose(tx, tasks, now, choices)
        takes = has_volumes or bool(self._nodes.required_resources(tasks[0]).amount.generic)
        takes |= bool(missing_bind_sources.expected_directories(tasks[0]))
        status = _assigned(now)
        for task in tasks:
            if (node_id := placed.get(task.id)) is None:
                self._retry_later(tx, task, reason, now)
            elif takes or task.stack or choose_awaited_ports(tx, task):
                self._assign(tx, task, node_id, status)
            else:
                self._placed.add(task.id)
                tx.change(task, node_id=node_id, status=status)
        return reason

    def _assign(self, tx: Tx, task: Task, node_id: str, status: TaskStatus) -> None:
        """Write the node of `task`, with the generic resources and volumes that it gets there."""
        claimed, volumes = self._nodes.claim_generic_resources(task.id), task.volumes
        if cluster_mounts(task.spec) and (node := self._node(node_id)) is not None:
            volumes = self._nodes.volumes.reserve_volumes(task, node)
        self._placed.add(task.id)
        health_rule = self._stacks.health_rule(tx, task)
        tx.change(
            task,
            node_id=node_id,
            status=status,
            assigned_generic_resources=claimed,
            volumes=volumes,
            network_task_id=network_task_id(tx, task),
            new_directories=missing_bind_sources.directories_to_create(tx, task, node_id),
            health_rule=health_rule,
            keeps_volumes=bool(health_rule) and self._stacks.keeps_volumes(tx, task),
            has_stale_dump=bool(health_rule) and self._stacks.has_stale_dump(tx, task, node_id),
            awaited_ports=choose_awaited_ports(tx, task),
        )

    def _retry_later(self, tx: Tx, task: Task, cause: Cause, now: dt.datetime) -> None:
        """Try to place `task` again later.

        If the reason has changed, write it to the task's status.
        """
        self._stuck[task.id] = None
        if self._stops_first(tx, task, cause):
            cause = Cause(Reason.NO_ROOM_FOR_TWO, NO_ROOM_FOR_TWO)
        elif cause.reason in _LACKS_ROOM and is_replacement_unplaceable(tx, self._nodes, task):
            cause = Cause(Reason.CROWDED_OUT, cause.text + CROWDED_OUT, cause.subject)
        if cause.reason in WAITS_FOR_ROOM or self._lacks_old_size(tx, task, cause):
            self._short_of_room.add(task.id)
        else:
            self._short_of_room.discard(task.id)
        if (task.status.err, task.status.reason) != (cause.text, cause.reason):
            tx.put(replace(task, status=replace(task.status.with_cause(cause), timestamp=now)))

    def _lacks_old_size(self, view: View, task: Task, cause: Cause) -> bool:
        """Whether to check again later, because an old task's memory use is not known yet."""
        if cause.reason is not Reason.NO_ROOM or self._reports is None:
            return False
        old = predecessor(view, task)
        if old is None or not old.desired_state.to_run or waits_for_predecessor(view, task):
            return False
        # After a drain, the slot can have a second old task that is still starting.
        slot = view.find(Task, slot=task_slot_key(task))
        states = (other.status.state for other in slot if other.desired_state.to_run)
        is_starting = any(state.on_node and state < _RUNNING for state in states)
        return is_starting or not estimate_room(view, self._nodes, task).runs_beside

    def _stops_first(self, view: View, task: Task, cause: Cause) -> bool:
        """Whether the old task has to make room for `task`, because no other one is doing so."""
        if cause.reason not in (Reason.NO_ROOM, Reason.NODES_FULL):
            return False
        need = room_for_task(view, self._nodes, task)
        home = self._nodes.get(need.home)
        if home is None or home.room is None:
            return False
        if not fits_only_after_predecessor(view, self._nodes, task, need):
            return False
        if home.id not in self._outgoing:
            self._outgoing[home.id] = outgoing_memory(view, home.room, home.id)
        coming = self._outgoing[home.id]
        if need.must_fit:  # a forecast may delay a release, but not stop its old task
            coming += home.room.expected_growth
        return not coming or home.room.free_with_swap + coming < need.memory


def _group(task: Task) -> GroupKey:
    """Return the group of `task`. All tasks of a group have the same spec.

    A task without a service or a spec version is alone in its group.
    """
    alone = "" if task.service_id and task.spec_version is not None else task.id
    return service_version_key(task), alone


def _made_room_at(view: View, id: str) -> dt.datetime:
    """Return when a task of the same slot was last stopped, if the task `id` has found no node."""
    task = view.get(Task, id)
    if task is None or not task.status.err or not task.service_id:
        return ZERO_TIME
    slot = view.find(Task, slot=task_slot_key(task))
    # A global task has a node id even if it never got room there.
    placed = (
        t for t in slot if t.status.state.has_node and t.status.reason is not Reason.NEVER_PLACED
    )
    stopped = (old for old in placed if old.node_id and not old.desired_state.to_run)
    return max((old.updated_at for old in stopped), default=ZERO_TIME)


def _has_opened(old: Object | None, node: Node) -> bool:
    """Whether the change from `old` may let further global services run on `node`."""
    return not isinstance(old, Node) or not is_ready(old) or old.spec != node.spec


def _follows_files(view: View, stacks: StackRules, task: Task) -> bool:
    if task.resumes or has_local_data(task.spec):
        return True
    return stacks.restarted_task(view, task) is not None


def _may_have_data(view: View, stacks: StackRules, task: Task) -> bool:
    """Whether files on some node may decide where `task` goes."""
    if task.node_id:  # it may be a second writer, also of a task that is not stored yet
        return any(volume_mounts(task.spec)) or has_data_binds(task.spec)
    if not _follows_files(view, stacks, task):
        return False
    has_records = any(volume_mounts(task.spec)) or has_data_binds(task.spec)
    return has_records or view.has(Task, slot=(task.service_id, task.slot))


def _wants_place(task: Task) -> bool:
    return task.status.state is _PENDING and task.desired_state.to_run


def _wants_end(task: Task) -> bool:
    """Whether the scheduler has to end `task`, because no node got it and could report its end."""
    return task.desired_state is _SHUTDOWN and not task.status.state.has_node


def _stays(old: Object | None, task: Task) -> bool:
    """Whether the scheduler's record of `task` stays the same after an update of the task.

    `old` is the task before the update.
    """
    return (
        isinstance(old, Task)
        and old.node_id == task.node_id
        and old.desired_state is task.desired_state
        and old.status.state.has_node
        and not task.status.state.has_ended
    )


def _changes_claim_to_home(task: Task, event: Event) -> bool:
    """Whether a pending task of the first replica was added, or has another desired state.

    While it is pending, the node with its volume is reserved for it, which affects other replicas.
    """
    if task.slot != 1 or task.node_id or not has_local_data(task.spec):
        return False
    return not isinstance(event.old, Task) or event.old.desired_state is not task.desired_state


def _is_to_do(task: Task) -> bool:
    return _wants_place(task) or _wants_end(task)


def _failed(task: Task) -> bool:
    """Whether `task` failed in a way that counts against its node.

    Tasks of global services do not count, because they are bound to their node.
    """
    bound = task.slot == 0
    return task.status.state in _FAILED and not bound


def _assigned(now: dt.datetime) -> TaskStatus:
    """Return the status for all tasks that are placed at the time `now`."""
    return TaskStatus(state=TaskState.ASSIGNED, message=ASSIGNED_MESSAGE, timestamp=now)


def _end_task(tx: Tx, task: Task, now: dt.datetime) -> None:
    status = task.status.with_cause(Cause(Reason.NEVER_PLACED))
    status = replace(status, state=TaskState.SHUTDOWN, message=CLOSED_MESSAGE, timestamp=now)
    tx.put(replace(task, status=status))
