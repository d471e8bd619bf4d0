"""Keeps the scheduler's records of all nodes and their tasks, and updates them after each event.

The resources and ports of a task are reserved until it has ended, even if it should stop. But for
an even spread, only tasks that should run are counted. Ready nodes are sorted by their number of
tasks and their load, so the emptiest ones are found without checking all nodes.
"""

import contextlib
import datetime as dt
import itertools
from collections import deque
from collections.abc import Collection, Iterator, Mapping

import msgspec
from msgspec.structs import replace

from common import generic_resources
from common.model.base import ZERO_TIME
from common.model.node import Availability, Node, NodeState
from common.model.service import Service
from common.model.task import Task, TaskState
from common.protocol.node_resources import ResourceReport
from common.reason_codes import Reason
from manager.scheduler.affinity import Affinities, AffinityRule, PlacementRules, ZoneTaskCounts
from manager.scheduler.node_room import NodeRoom
from manager.scheduler.nodeinfo import FAILURES_MAX, NodeInfo, service_version_key
from manager.scheduler.ranked_set import RankedSet
from manager.scheduler.task_resources import (
    HostPort,
    TaskResources,
    has_reservations,
    named_generic_resources,
    required_resources,
    resource_amount,
)
from manager.scheduler.task_sizes import TaskSizes
from manager.scheduler.volume_set import VolumeSet
from manager.store.view import View

# Stored in globals, because a lookup in the enum takes ten times as long.
_READY, _UNKNOWN, _ACTIVE = NodeState.READY, NodeState.UNKNOWN, Availability.ACTIVE
_RUNNING = TaskState.RUNNING

RETURN_MAX = dt.timedelta(seconds=2)  # most nodes connect to a new leader within this time

# Maximum number of remembered changes of nodes. They are used to update sorted lists of the nodes.
LOG_MAX = 20_000


def is_ready(node: Node) -> bool:
    """Whether `node` is ready and accepts new tasks."""
    return node.status.state is _READY and node.spec.availability is _ACTIVE


def can_run_proxy(node: Node) -> bool:
    """Whether `node` accepts a proxy. A drained node does, because DNS records still lead there."""
    return node.status.state is _READY and node.spec.availability is not Availability.PAUSE


def _labels(node: Node) -> tuple[dict[str, str], dict[str, str]]:
    return node.spec.labels, node.description.engine.labels


def _port_taken(task: Task) -> bool:
    rejected = task.status.state is TaskState.REJECTED
    return rejected and task.status.reason is Reason.PORT_TAKEN


class _Entry(msgspec.Struct, frozen=True, gc=False):
    """The record of one task: its node, its resources, and whether it should run."""

    node_id: str
    need: TaskResources
    active: bool


class NodeSet:
    """The scheduler's records of all nodes, with the tasks on them."""

    def __init__(self) -> None:
        self._infos: dict[str, NodeInfo] = {}
        # The table of nodes that `has_nodes_of` has last compared, and its answer
        self._compared: tuple[object, bool] | None = None
        self._entries: dict[str, _Entry] = {}
        # Ready nodes, sorted by the number of tasks that should run, and then by load.
        self._ready = RankedSet[NodeInfo]()
        self._sorted_at = 0  # the value of `changes` for which `_ready` is up to date
        # Node id -> time since which the node's state is unknown, because it has not connected to
        # the leader yet.
        self._unknown: dict[str, dt.datetime] = {}
        self.unreached: set[str] = set()  # ids of the ready nodes with `Node.is_unreached`
        # These are the unreached nodes for which no probe has failed yet.
        self._untried: set[str] = set()
        self._untried_since = ZERO_TIME  # when `_untried` was last empty
        # Ids of the nodes that do not answer. No event tells of that, so `Scheduler` sets it.
        self.silent: frozenset[str] = frozenset()
        self.changes = 0  # total number of changes of nodes so far
        # Ids of the nodes that have changed, the newest last
        self._log = deque[str](maxlen=LOG_MAX)
        self._last: tuple[Task, TaskResources] | None = None
        self._affinities = Affinities()
        self._names: dict[str, str] = {}  # service id -> service name
        self.reserving: set[str] = set()  # ids of the services with reservations
        self._active: dict[str, int] = {}  # service id -> its placed tasks that should run
        # Service id -> id of a task that an update is replacing -> id of the new task
        self._successors: dict[str, dict[str, str]] = {}
        self._census = ZoneTaskCounts(self._touch)
        # The cluster volumes, with the tasks that use them. `Scheduler` updates this object;
        # `NodeSet` does not.
        self.volumes = VolumeSet()
        self.sizes = TaskSizes()
        self._starting: set[str] = set()  # ids of the recorded tasks that do not run yet
        self.has_reports = False  # whether a node has ever reported its room

    def put_service(self, service: Service) -> bool:
        """Store the placement rules of `service`.

        Return True if tasks without a node should be tried again.
        """
        before, is_new = self.placement_rules(service.id), not self._affinities.has_service(service)
        self._affinities.put_service(service)
        self._names[service.id] = service.spec.name
        if has_reservations(service.spec.task_template):
            self.reserving.add(service.id)
        else:
            self.reserving.discard(service.id)
        return self.placement_rules(service.id) != before or (
            is_new and self._affinities.is_referenced(service)
        )

    def placement_rules(self, service_id: str) -> PlacementRules:
        """Return the placement rules of a service.

        They include the rules of other services that have to stay apart from this service.
        """
        return self._affinities.rules_for(service_id)

    @property
    def zone_arrival_count(self) -> int:
        """Return how many times a service got its first task in a zone.

        If this number has grown, tasks that must be near another service may now find a node.
        """
        return self._census.arrivals

    def tasks_by_zone(self, rule: AffinityRule) -> Mapping[str, int]:
        """Return zone -> number of tasks of the rule's service.

        The mapping is updated automatically.
        """
        if not rule.service_id:
            return {}
        if not self._census.is_tracking(rule.service_id, rule.label):
            known = ((info.node, info.active_of) for info in self._infos.values() if info.node)
            self._census.start_tracking(rule.service_id, rule.label, known)
        return self._census.counts_by_zone(rule.service_id, rule.label)

    def nodes_for_affinity(self, rule: AffinityRule, limit: int) -> list[NodeInfo] | None:
        """Return the nodes near the rule's service, or None if there are more than `limit`.

        A node is near the service if it is in a zone where the service has tasks.
        """
        found: list[NodeInfo] = []
        for zone in self.tasks_by_zone(rule):
            found += (self._infos[id] for id in self._census.nodes_in_zone(rule.label, zone))
            if len(found) > limit:
                return None
        return found

    def put_node(self, node: Node) -> None:
        """Add a node, or update its data. The records of its tasks stay."""
        info = self._info(node.id)
        if info.node is None or _labels(info.node) != _labels(node):
            self._census.update_node(info.node, node, info.active_of)
        info.node = node
        self._compared = None
        if node.status.state is _UNKNOWN and node.spec.availability is _ACTIVE:
            self._unknown.setdefault(node.id, node.updated_at)
        else:
            self._unknown.pop(node.id, None)
        if node.is_unreached and is_ready(node):
            self.unreached.add(node.id)
        else:
            self.unreached.discard(node.id)
        if node.id in self.unreached and node.checks and not node.checks.lost:
            if not self._untried:
                self._untried_since = node.updated_at
            self._untried.add(node.id)
        else:
            self._untried.discard(node.id)
        info.set_capacity(resource_amount(node.description.resources))
        self._touch(node.id)

    def put_reports(
        self, reports: Mapping[str, ResourceReport | None], *, is_current: bool = True
    ) -> None:
        """Replace the reports of known nodes. Those of lost nodes give only sizes."""
        guarded = {}
        for node_id, report in reports.items():
            if (info := self._infos.get(node_id)) is None:
                continue
            info.room = None
            self.sizes.forget(node_id)
            self._touch(node_id)
            if report is not None and report.is_guarded:
                self.has_reports = True
                self.sizes.put(node_id, report.tasks, is_current=is_current)
                guarded[node_id] = report
        # Only now are the sizes known with which starting tasks count.
        for node_id, report in guarded.items() if is_current else ():
            info = self._infos[node_id]
            info.room = NodeRoom(report)
            for task_id in info.tasks:
                self._charge(info, task_id)

    def mark_running(self, task_id: str) -> None:
        """Count a task with its own size from now on."""
        if task_id not in self._starting:
            return
        self._starting.remove(task_id)
        info = self._infos[self._entries[task_id].node_id]
        if info.room is not None:
            info.room.release(task_id)
            self._charge(info, task_id)
            self._touch(info.id)

    def _charge(self, info: NodeInfo, task_id: str) -> None:
        if info.room is not None:
            need = info.tasks[task_id]
            expected = need.within_limit(self.sizes.of(need.service_id).memory)
            info.room.charge(task_id, expected, is_starting=task_id in self._starting)

    def remove_node(self, node_id: str) -> None:
        info = self._infos.get(node_id)
        if info is not None:
            self._census.update_node(info.node, None, info.active_of)
            info.node = None
            self._compared = None
            self.sizes.forget(node_id)
            self._unknown.pop(node_id, None)
            self._untried.discard(node_id)
            self.unreached.discard(node_id)
            self._touch(node_id)
            self._tidy(info)

    def get(self, node_id: str) -> NodeInfo | None:
        return self._infos.get(node_id)

    def all(self) -> list[NodeInfo]:
        """Return all known nodes, ready or not, in the order in which they were added."""
        return [info for info in self._infos.values() if info.node is not None]

    def has_nodes_of(self, view: View) -> bool:
        """Whether the records have exactly the nodes of `view`, each in its version there."""
        table = view.table_identity(Node)
        if self._compared is None or self._compared[0] is not table:
            known = self.all()
            is_same = all(view.get(Node, info.id) is info.node for info in known)
            self._compared = table, is_same and len(known) == view.count(Node)
        return self._compared[1]

    @property
    def count(self) -> int:
        """Return the number of nodes, with removed ones that still have tasks."""
        return len(self._infos)

    def active_count(self, service_id: str) -> int:
        """Return how many tasks of the service have a node, and should run."""
        return self._active.get(service_id, 0)

    def ready_nodes(self) -> list[NodeInfo]:
        return [info for info in self.all() if info.node is not None and is_ready(info.node)]

    def node_wait_deadline(self, now: dt.datetime) -> dt.datetime | None:
        """Return when to stop waiting for more nodes, or None if there is no need to wait.

        Without this wait, the first nodes that connect to a new leader would get all new tasks. So
        the leader waits until half of the nodes are connected. It waits only for a short time,
        because some nodes may have failed together with the previous leader.

        In the same way, it waits for the first probe of a node that has just become ready. Joins
        that overlap share one wait, or a series of them would hold up all tasks.
        """
        if self._untried and self._untried_since <= now < self._untried_since + RETURN_MAX:
            return self._untried_since + RETURN_MAX
        if not self._unknown:
            return None
        self._sort_ready()
        if not 0 < len(self._ready) < len(self._unknown):
            return None
        end = max(self._unknown.values()) + RETURN_MAX
        # If `end` is more than RETURN_MAX away, the clock was set back.
        return end if now < end <= now + RETURN_MAX else None

    def least_loaded(self, *, last: bool = False) -> Iterator[NodeInfo]:
        """Yield the ready nodes, sorted by their number of tasks and then by load, lowest first.

        With `last`, the nodes with the most tasks come first.

        The order does not change during the iteration. The caller may add tasks in this time, but
        no nodes.
        """
        self._sort_ready()
        return self._ready.items(last=last)

    def min_task_count(self, service_id: str) -> int:
        """Return the lowest number of tasks of this service on any ready node.

        Only tasks that should run are counted, including those that were added after the call of
        `least_loaded`.
        """
        # this is a list, because a generator takes twice as long
        return min([info.active_of.get(service_id, 0) for info in self._ready.items()], default=0)

    def put_task(self, task: Task) -> bool:
        """Update the record of `task`. Return whether waiting tasks may now find a node."""
        entry = None
        if task.node_id and task.status.state.on_node:
            entry = _Entry(task.node_id, self.required_resources(task), task.desired_state.to_run)
        old = self._entries.get(task.id)
        if old == entry:
            return False
        if old and entry and (old.node_id, old.need) == (entry.node_id, entry.need):
            # The task stays on its node, but should now stop, or should run again.
            self._entries[task.id] = entry
            info = self._infos[entry.node_id]
            self._count_active(info, entry.need.service_id, 1 if entry.active else -1)
            self._touch(info.id)
            return True
        if old is not None:
            self.remove_task(task.id)
        if entry is not None:
            self._enter(task.id, entry, is_starting=task.status.state < _RUNNING)
        return old is not None

    def has_task(self, task_id: str) -> bool:
        """Whether the task still has its resources, according to the events so far."""
        return task_id in self._entries

    def changed_since(self, changes: int) -> list[str] | None:
        """Return the ids of the nodes that have changed since `self.changes` was `changes`.

        Return None if there were too many changes to store.
        """
        count = self.changes - changes
        if count > len(self._log):
            return None
        return list(itertools.islice(reversed(self._log), count))[::-1]

    def _touch(self, node_id: str) -> None:
        self.changes += 1
        self._log.append(node_id)

    def required_resources(self, task: Task) -> TaskResources:
        """Return the resources that `task` needs.

        Successive calls are often for tasks with the same spec. These usually get the same object,
        which saves time and memory.
        """
        last = self._last
        if last is not None:
            known, need = last
            if (
                task.spec is known.spec
                and task.ports is known.ports
                and task.service_id == known.service_id
                and not task.assigned_generic_resources
                and not known.assigned_generic_resources
            ):
                return need
        need = required_resources(task)
        self._last = task, need
        return need

    def add_task(self, task_id: str, node_id: str, need: TaskResources) -> None:
        """Record a task that was just placed on a node."""
        if task_id not in self._entries:
            self._enter(task_id, _Entry(node_id, need, True), is_starting=True)

    @contextlib.contextmanager
    def ignore_replaced_tasks(
        self, service_id: str, successors: Mapping[str, str]
    ) -> Iterator[None]:
        """Rank nodes without the tasks that are being replaced, while new ones are placed.

        `successors` maps ids of old tasks to those of the new ones. An old task runs until the new
        one is prepared, so it still counts for all requirements. If it counted for the spread, its
        node would be left empty. Earlier replacements that are still under way are included.
        """
        earlier = self._successors.pop(service_id, {})
        pairs = {old: new for old, new in earlier.items() if self._is_active(new)} | {**successors}
        pairs = {old: new for old, new in pairs.items() if self._is_active(old)}
        self._successors[service_id] = pairs
        placing = self.placement_rules(service_id)
        for rule in (*placing.must, *placing.should):
            self.tasks_by_zone(rule)  # the first count of a zone needs the true numbers
        infos = [self._infos[self._entries[old].node_id] for old in pairs]
        # A preference to stay apart from itself is a spread, too, unless another rule shares the
        # count of its zones.
        own = [rule for rule in (*placing.must, *placing.should) if rule.service_id == service_id]
        shared = {rule.label for rule in own if rule in placing.must or not rule.apart}
        labels = sorted({rule.label for rule in own} - shared)

        def count(sign: int) -> None:
            for info in infos:
                info.adjust_active_count(service_id, sign)
                info.replaced -= sign
                if info.node is not None:
                    for label in labels:
                        self._census.adjust_temporarily(service_id, label, info.node, sign)
                self._touch(info.id)

        count(-1)
        try:
            yield
        finally:
            count(1)

    def _is_active(self, task_id: str) -> bool:
        return (entry := self._entries.get(task_id)) is not None and entry.active

    def claim_generic_resources(
        self, task_id: str
    ) -> tuple[generic_resources.GenericResource, ...]:
        """Choose generic resources for a task that was just placed on a node."""
        entry = self._entries[task_id]
        kinds = entry.need.amount.generic
        if not kinds:
            return ()
        found = self._infos[entry.node_id].claim_generic_resources(kinds)
        self._entries[task_id] = replace(
            entry, need=replace(entry.need, names=named_generic_resources(found))
        )
        return found

    def remove_task(self, task_id: str) -> bool:
        """Remove the record of a task. Return whether there was one."""
        entry = self._entries.pop(task_id, None)
        if entry is None:
            return False
        info = self._infos[entry.node_id]
        info.adjust_reserved(entry.need, -1)
        del info.tasks[task_id]
        self._starting.discard(task_id)
        if info.room is not None:
            info.room.release(task_id)
        if entry.active:
            self._count_active(info, entry.need.service_id, -1)
        self._touch(info.id)
        self._tidy(info)
        return True

    def record_failure(self, task: Task, when: dt.datetime) -> None:
        if task.node_id in self._infos:
            # If another process on the node uses the task's port, the port will probably stay in
            # use. So one such failure is enough to avoid the node.
            for _ in range(FAILURES_MAX if _port_taken(task) else 1):
                self._infos[task.node_id].record_failure(service_version_key(task), when)
            self._touch(task.node_id)

    def has_capacity_without(self, task_id: str, need: TaskResources) -> bool:
        """Whether the node of a recorded task would have room for `need` once that has ended."""
        entry = self._entries[task_id]
        info = self._infos[entry.node_id]
        info.adjust_reserved(entry.need, -1)
        has_room = info.has_capacity(need.amount) and info.ports.keys().isdisjoint(need.ports)
        info.adjust_reserved(entry.need, 1)
        return has_room

    def will_free_ports(self, node_id: str, need: TaskResources) -> bool:
        """Whether the ports in `need` will soon be free on the node.

        This is true if only tasks of the same service use them, and these tasks are being stopped.
        """
        return not any(
            entry.active or entry.need.service_id != need.service_id
            for entry in self._entries.values()
            if entry.node_id == node_id and not set(need.ports).isdisjoint(entry.need.ports)
        )

    def describe_port_conflict(self, node_id: str, ports: Collection[HostPort]) -> str:
        """Return a text that names the first used port and its service, or "" if all are free."""
        for entry in self._entries.values():
            for port in entry.need.ports if entry.node_id == node_id else ():
                if port in ports:
                    name = self._names.get(entry.need.service_id, entry.need.service_id)
                    ending = "" if entry.active else ", until its task has stopped"
                    return f"{port[1]}/{port[0]} by service {name}{ending}"
        return ""

    def forget_service(self, service_id: str) -> None:
        self._names.pop(service_id, None)
        self.reserving.discard(service_id)
        self._successors.pop(service_id, None)
        self._affinities.remove_service(service_id)
        self._census.forget_service(service_id)
        for info in self._infos.values():
            if info.forget_failures(service_id):
                self._touch(info.id)

    def _enter(self, task_id: str, entry: _Entry, *, is_starting: bool) -> None:
        info = self._info(entry.node_id)
        self._entries[task_id] = entry
        info.adjust_reserved(entry.need, 1)
        info.tasks[task_id] = entry.need
        if is_starting:
            self._starting.add(task_id)
        self._charge(info, task_id)
        if entry.active:
            self._count_active(info, entry.need.service_id, 1)
        self._touch(info.id)

    def _count_active(self, info: NodeInfo, service_id: str, sign: int) -> None:
        info.adjust_active_count(service_id, sign)
        if count := self._active.get(service_id, 0) + sign:
            self._active[service_id] = count
        else:
            del self._active[service_id]
        if info.node is not None:
            self._census.adjust_count(service_id, info.node, sign)

    def _info(self, node_id: str) -> NodeInfo:
        if node_id not in self._infos:
            self._infos[node_id] = NodeInfo(node_id)
        return self._infos[node_id]

    def _tidy(self, info: NodeInfo) -> None:
        if info.node is None and not info.tasks:
            del self._infos[info.id]

    def _sort_ready(self) -> None:
        """Update the order of the ready nodes.

        This happens only before the order is read, so that callers can add tasks while they read
        it.
        """
        changed = self.changed_since(self._sorted_at)
        if changed is None:
            self._ready, changed = RankedSet(), list(self._infos)
        self._sorted_at = self.changes
        for node_id in dict.fromkeys(changed):
            info = self._infos.get(node_id)
            if info is not None and info.node is not None and is_ready(info.node):
                self._ready.put(info, (info.active, info.load))
            else:
                self._ready.remove(node_id)
