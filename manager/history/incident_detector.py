"""Finds incidents in the changes of nodes and tasks. All times are by the leader's clock."""

import datetime as dt
from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

from msgspec.structs import replace

from common.ids import IdGenerator
from common.model.alert import Incident, IncidentKind
from common.model.cluster import Cluster
from common.model.extension_labels import RUN_OF
from common.model.node import Node, NodeState
from common.model.service import Service
from common.model.task import SECOND, Task, TaskState, stack_from_labels
from common.protocol.timeouts import MISSED_BEATS
from common.reason_codes import Reason
from manager.control.chunked_iteration import for_each_in_chunks
from manager.history import incidents, route_incidents
from manager.history.leaderless_periods import LeaderlessPeriod
from manager.orchestrator.reconcile_state import should_run
from manager.specs.long_running_services import must_keep_running
from manager.store.store import Event, Tx, View
from manager.store.watch import Kinds

ELECTION = dt.timedelta(seconds=5)  # a longer time without a leader counts as a lost quorum
PLANNED = dt.timedelta(seconds=10)  # an update or a move may leave a service without a task so long
_PER_PASS = 200
_DETAIL_MAX = 200

_Key = tuple[IncidentKind, str]


class _TaskRun(NamedTuple):
    """A task stays in the state RUNNING through a reboot. Only its boot id shows the restart."""

    node_id: str
    boot_id: str
    since: dt.datetime


class IncidentDetector:
    """Loop of the leader. It continues the incidents that the previous leader has left open."""

    kinds: Kinds = frozenset({Cluster, Node, Service, Task})

    def __init__(self, ids: IdGenerator, gap: LeaderlessPeriod | None) -> None:
        self._ids = ids
        self._gap = gap
        self._is_gap_new = True
        self._silence = dt.timedelta()  # how long a node is silent before it is marked down
        self._nodes: dict[str, Node] = {}
        self._services: dict[str, Service] = {}
        self._running: dict[str, dict[str, _TaskRun]] = {}  # by service id and task id
        self._open: dict[_Key, Incident] = {}
        self._planned: dict[_Key, Incident] = {}  # open ones that are stored only if they last
        self._unwritten = deque[Incident]()

    def load_state(self, view: View) -> Iterator[None]:
        own = (one for one in view.all(Incident) if one.kind not in route_incidents.KINDS)
        self._open |= {(one.kind, one.subject): one for one in own if one.end is None}
        self._nodes = {node.id: node for node in view.all(Node)}
        self._services = {service.id: service for service in view.all(Service)}
        self._running = {}
        for cluster in view.all(Cluster):
            self._see_cluster(cluster)
        yield from for_each_in_chunks(view.all(Task), self._index_task)
        if not self._nodes:
            return
        written = max(node.updated_at for node in self._nodes.values())
        if self._gap is not None and self._is_gap_new:
            self._see_gap(view, self._gap)
        for node in self._nodes.values():
            self._see_node(node)
        for kind, id in list(self._open):
            if id not in self._nodes and (not self._needs_task(id) or self._has_task(id)):
                self._end(kind, id, written)

    def on_event(self, event: Event) -> None:
        is_gone, old = event.action == "remove", event.old
        match event.object:
            case Cluster() as cluster:
                self._see_cluster(cluster)
            case Node() as node if is_gone:
                self._nodes.pop(node.id, None)
                for kind in IncidentKind:
                    self._end(kind, node.id, None)
            case Node() as node:
                self._change_node(node)
            case Service() as service:
                self._services[service.id] = service
                if is_gone:
                    del self._services[service.id]
                    self._running.pop(service.id, None)
                if not self._needs_task(service.id):
                    at = None if is_gone else service.updated_at
                    self._end(IncidentKind.NO_TASK, service.id, at)
            case Task() as task if is_gone:
                self._running.get(task.service_id, {}).pop(task.id, None)
            case Task() as task if task.service_id in self._services:
                if not isinstance(old, Task) or _phase(old) != _phase(task):
                    self._change_task(task, self._services[task.service_id])

    @property
    def is_dirty(self) -> bool:
        return bool(self._unwritten)

    @property
    def wake_at(self) -> dt.datetime | None:
        return next((one.start + PLANNED for one in self._planned.values()), None)

    def reconcile(self, tx: Tx, now: dt.datetime) -> None:
        for key in [key for key, one in self._planned.items() if one.start + PLANNED <= now]:
            self._unwritten.append(self._planned.pop(key))
        for _ in range(min(len(self._unwritten), _PER_PASS)):
            one = self._unwritten.popleft()
            incidents.record(tx, replace(one, end=one.end and min(one.end, now)))
        incidents.prune(tx, now)

    def _see_cluster(self, cluster: Cluster) -> None:
        period_s = cluster.spec.dispatcher.heartbeat_period / SECOND
        self._silence = dt.timedelta(seconds=MISSED_BEATS * period_s)

    def _see_gap(self, view: View, gap: LeaderlessPeriod) -> None:
        before = (n.updated_at for n in self._nodes.values() if n.version.index <= gap.version)
        start = max([gap.start, *(at for at in before if at < gap.end)])  # a write needs a leader
        self._gap, self._is_gap_new = gap._replace(start=start), False
        leader = self._nodes.get(gap.node_id)
        if gap.end - start >= ELECTION:
            # The previous leader may be the one manager that has stayed.
            detail = f"{_name(leader)} led before" if leader else ""
            incident = self._new(IncidentKind.NO_LEADER, None, start, detail)
            self._unwritten.append(replace(incident, end=gap.end))
            # The previous leader may have shut down before it could store these.
            for id, service in self._services.items():
                is_missing = self._needs_task(id) and not self._has_task(id)
                if is_missing and any(map(should_run, view.find(Task, service_id=id))):
                    self._begin(IncidentKind.NO_TASK, service, start)
        elif leader is not None:
            self._begin(IncidentKind.SILENT, leader, start, "it was the leader")

    def _change_node(self, node: Node) -> None:
        old, at = self._nodes.get(node.id, node), node.updated_at
        self._nodes[node.id] = node
        if has_rebooted := old.boot_id not in ("", node.boot_id):
            self._unwritten.append(replace(self._new(IncidentKind.REBOOT, node, at), end=at))
        unheard = self._unheard_since(old)
        if unheard and node.status.awaited_until is not None:
            self._begin(IncidentKind.SILENT, node, unheard)
        self._see_node(node)
        if _serves(old) == _serves(node) and not has_rebooted:
            return
        silent = self._open.get((IncidentKind.SILENT, node.id))
        start = silent.start if silent and not old.status.reached_by else at
        start = unheard if unheard and has_rebooted else start
        detail = f"{_name(node)} {'rebooted' if has_rebooted else 'was down'}"
        for id, runs in self._running.items():
            if not self._needs_task(id) or all(run.node_id != node.id for run in runs.values()):
                continue
            # After a power loss, one node can be back before the fate of another is known.
            back = min((run.since for run in self._live_runs(id)), default=None)
            is_past = unheard and back and back > max(start, old.updated_at)
            if back is None or is_past:
                self._begin(IncidentKind.NO_TASK, self._services[id], start, detail)
            if back is not None:
                self._end(IncidentKind.NO_TASK, id, back if is_past else at)

    def _unheard_since(self, node: Node) -> dt.datetime | None:
        """Return when `node` was last known to be up, if this leader has yet to hear from it."""
        gap, at = self._gap, node.updated_at
        if node.status.state is not NodeState.UNKNOWN:
            return None
        return gap.start if gap and at - gap.end < ELECTION else at

    def _see_node(self, node: Node) -> None:
        status, at = node.status, node.updated_at
        is_news = self._gap is None or node.version.index > self._gap.version
        if (status.state is NodeState.READY and is_news) or status.reason is Reason.NODE_LEFT:
            self._end(IncidentKind.SILENT, node.id, at)
            self._end(IncidentKind.SHUT_DOWN, node.id, at)
        elif status.down_since is not None and status.awaited_until is not None:
            self._begin(IncidentKind.SILENT, node, status.down_since - self._silence)
        elif status.down_since is not None and (IncidentKind.SILENT, node.id) not in self._open:
            self._begin(IncidentKind.SHUT_DOWN, node, status.down_since)
        lost = [self._nodes.get(path.node_id) for path in node.checks.lost] if node.checks else []
        if _serves(node) and (names := [_name(one) for one in lost if one and _serves(one)]):
            self._begin(IncidentKind.NO_PATH, node, at, ", ".join(names))
        else:
            self._end(IncidentKind.NO_PATH, node.id, at)

    def _index_task(self, task: Task) -> None:
        if task.status.state is TaskState.RUNNING:
            run = _TaskRun(task.node_id, task.status.boot_id, task.updated_at)
            self._running.setdefault(task.service_id, {})[task.id] = run

    def _change_task(self, task: Task, service: Service) -> None:
        state, at = task.status.state, task.updated_at
        has_run = self._running.get(service.id, {}).pop(task.id, None) is not None
        self._index_task(task)
        if state is TaskState.COMPLETE and not must_keep_running(service):
            self._end(IncidentKind.NO_TASK, service.id, at)
            return
        has_failed = state in (TaskState.FAILED, TaskState.REJECTED, TaskState.COMPLETE)
        if has_failed and RUN_OF not in service.spec.labels:  # the user has seen that one fail
            kind, detail = (
                IncidentKind.TASK_FAILED,
                task.status.plain_error or "it exited with code 0",
            )
            if task.status.reason is Reason.OUT_OF_MEMORY:
                node = self._nodes.get(task.node_id)
                kind = IncidentKind.OUT_OF_MEMORY
                detail = f"a task on {_name(node)} was killed" if node else ""
            self._unwritten.append(replace(self._new(kind, service, at, detail), end=at))
        if self._has_task(service.id):
            self._end(IncidentKind.NO_TASK, service.id, at)
        elif has_run and self._needs_task(service.id):
            detail = "" if has_failed else "its last task was stopped to be replaced"
            self._begin(IncidentKind.NO_TASK, service, at, detail, is_planned=not has_failed)

    def _has_task(self, service_id: str) -> bool:
        return any(self._live_runs(service_id))

    def _live_runs(self, service_id: str) -> Iterator[_TaskRun]:
        for run in self._running.get(service_id, {}).values():
            node = self._nodes.get(run.node_id)
            if node is not None and _serves(node) and run.boot_id in ("", node.boot_id):
                yield run

    def _needs_task(self, service_id: str) -> bool:
        service = self._services.get(service_id)
        if service is None or service.pending_delete or service.spec.mode.is_job:
            return False
        if service.stopped_at is not None:
            return False
        return service.spec.mode.replicated is None or service.spec.mode.replicated.replicas != 0

    def _begin(
        self,
        kind: IncidentKind,
        subject: Node | Service,
        start: dt.datetime,
        detail: str = "",
        *,
        is_planned: bool = False,
    ) -> None:
        if (key := (kind, subject.id)) not in self._open:
            self._open[key] = incident = self._new(kind, subject, start, detail)
            if is_planned:
                self._planned[key] = incident
            else:
                self._unwritten.append(incident)

    def _end(self, kind: IncidentKind, id: str, at: dt.datetime | None) -> None:
        """End an incident if it is open. Without `at`, it ends when that is written."""
        incident = self._open.pop((kind, id), None)
        if incident is not None and self._planned.pop((kind, id), None) is None:
            end = at or dt.datetime.max.replace(tzinfo=dt.UTC)
            self._unwritten.append(replace(incident, end=end))

    def _new(
        self, kind: IncidentKind, of: Node | Service | None, start: dt.datetime, detail: str = ""
    ) -> Incident:
        incident = Incident(id=self._ids.new(), kind=kind, start=start, detail=detail[:_DETAIL_MAX])
        if isinstance(of, Service):
            stack = stack_from_labels(of.spec.labels, of.spec.task_template)
            return replace(incident, subject=of.id, name=of.spec.name, stack=stack)
        return replace(incident, subject=of.id, name=_name(of)) if of else incident


def _phase(task: Task) -> tuple[TaskState, str]:
    return task.status.state, task.status.boot_id


def _name(node: Node) -> str:
    return node.description.hostname or node.id


def _serves(node: Node) -> bool:
    return node.status.state is not NodeState.DOWN or bool(node.status.reached_by)
