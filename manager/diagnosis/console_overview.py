"""Returns the services and nodes of the cluster as rows for a console.

The first answer contains all rows, later ones only the rows that may have changed. So a console
costs little in a large cluster if little happens there.
"""

import asyncio
import datetime as dt
from collections.abc import Iterable, Sequence
from operator import attrgetter

import msgspec

from common.model import proxy_network
from common.model.alert import Incident
from common.model.base import Model
from common.model.certificates import Certificate
from common.model.extension_labels import ROUTE
from common.model.node import Availability, Node, NodeState
from common.model.service import RouteMaintenance, Service
from common.model.task import SECOND, Task
from common.model.volume import VolumeHome, VolumeRecord
from common.protocol.problem import Problem
from common.readiness_verdict import VerdictState
from manager.api.services import ServiceStatus, count_service_tasks
from manager.diagnosis.checks import Check, run_checks
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.diagnosis.node_problems import check_node, node_problems
from manager.diagnosis.placement_analyzer import PlacementAnalyzer
from manager.diagnosis.service_problems import (
    check_service,
    service_problems,
    sort_problems,
    with_task_errors,
)
from manager.diagnosis.task_advice import is_waiting_to_run
from manager.history.timeline import TimelineEntry
from manager.orchestrator.update import is_in_progress
from manager.queries.visibility import stack_of_service
from manager.specs import local_volumes
from manager.store.store import Event
from manager.store.view import View
from manager.store.watch import Kinds
from manager.verdicts import progress
from manager.volume_rules import consumers

KINDS: Kinds = frozenset(
    {Certificate, Incident, Node, Service, Task, VolumeHome, VolumeRecord, RouteMaintenance}
)
SERVICES_PER_BATCH = 50  # number of services after which the event loop does other work


class ServiceRow(Model, frozen=True, kw_only=True):
    """A service, as the console shows it."""

    id: str
    name: str
    stack: str = msgspec.field(default_factory=str)
    image: str = msgspec.field(default_factory=str)
    digest: str = ""  # of the image
    mode: str
    running: int
    wanted: int
    verdict: VerdictState  # on its tasks as they are now
    update: str = msgspec.field(default_factory=str)  # state of the service's last update
    ports: tuple[str, ...] = msgspec.field(default_factory=lambda: ())
    stopped: bool = False
    routed: bool  # whether it has a route, so that the problems of the proxy affect it
    updated_at: dt.datetime


class NodeRow(Model, frozen=True, kw_only=True):
    """A node, as the console shows it."""

    id: str
    name: str
    address: str
    role: str
    leader: bool
    state: str
    availability: str
    release: str
    tasks: int
    cpus: float
    reserved_cpus: float
    memory: int
    reserved_memory: int
    labels: dict[str, str]


class OverviewChanges(Model, frozen=True, kw_only=True):
    """The changes that a console has to show. If `complete` is true, they contain all rows."""

    complete: bool = msgspec.field(default_factory=bool)
    services: tuple[ServiceRow, ...] = msgspec.field(default_factory=lambda: ())
    nodes: tuple[NodeRow, ...] = msgspec.field(default_factory=lambda: ())
    # Ids of removed services and nodes.
    removed: tuple[str, ...] = msgspec.field(default_factory=lambda: ())
    problems: tuple[Problem, ...] | None = None  # all current problems; None: the same as before
    # Whether routes are being tried for the first time; None: the same as before
    trying_routes: bool | None = None

    @property
    def has_changes(self) -> bool:
        """Whether there is anything to send to the console."""
        return self != OverviewChanges()


class ConsoleOverview:
    """The rows and problems that one console shows. `update` returns their changes."""

    def __init__(self, view: View) -> None:
        self._changed: dict[type[Node | Service], set[str]] = {
            Service: {service.id for service in view.all(Service)},
            Node: {node.id for node in view.all(Node)},
        }
        # By the id of the service or node
        self._service_problems: dict[str, tuple[Problem, ...]] = {}
        self._node_problems: dict[str, tuple[Problem, ...]] = {}
        # The problems that the console shows now; None before the first update
        self._shown: tuple[Problem, ...] | None = None
        self._volumes: set[str] = set()  # names of volumes whose services are concerned, too
        self._waiting: set[str] = set()  # ids of services whose wait others can make a problem
        self._is_new = True
        self._trying_routes = False
        self._down: set[str] = set()  # ids of the nodes that were down at the last update
        self._ready: set[str] = set()

    def on_events(self, events: Iterable[Event]) -> None:
        """Mark the rows that have to be calculated again because of `events`."""
        for event in events:
            match event.object:
                case Service(id=id):
                    self._changed[Service].add(id)
                    self._volumes.update(local_volumes.volume_record_names(event.object))
                case Node(id=id):
                    self._changed[Node].add(id)
                case VolumeHome(volume=name, node_id=node_id):
                    self._changed[Node].add(node_id)
                    self._volumes.add(name)
                case VolumeRecord(id=name, copies=copies):
                    self._changed[Node].update(copy.node_id for copy in copies)
                    self._volumes.add(name)
                case Task(service_id=service_id, node_id=node_id):
                    self._changed[Service].add(service_id)
                    self._changed[Node].add(node_id)

    async def collect_changes(
        self, snapshot: ClusterSnapshot, *, trying_routes: bool = False
    ) -> OverviewChanges:
        """Return the rows that may have changed since the last call. The first call returns all.

        The event loop does other work after every SERVICES_PER_BATCH services.
        """
        view, nodes = snapshot.view, snapshot.nodes
        names, self._volumes = self._volumes, set()
        self._changed[Service].update(
            s.id for name in names for s in consumers.services_mounting(view, name)
        )
        changed, self._changed = self._changed, {Service: set(), Node: set()}
        down = {node.id for node in nodes if node.status.state is NodeState.DOWN}
        ready = {node.id for node in nodes if node.status.state is NodeState.READY}
        # Whether a task counts as running depends on the state of its node.
        for node_id in (down ^ self._down) | (ready ^ self._ready):
            changed[Service] |= {task.service_id for task in view.find(Task, node_id=node_id)}
        self._down, self._ready = down, ready
        survey = PlacementAnalyzer(view, snapshot.resources)
        leader = next((one.node_id for one in snapshot.managers if one.leader), "")
        services: list[ServiceRow] = []
        failing = {
            problem.id
            for own in self._service_problems.values()
            for problem in own
            if problem.kind == "service" and (problem.tried or changed[Node] or changed[Service])
        }
        if changed[Node] or changed[Service]:
            failing |= self._waiting
        of_services, of_nodes = _tasks_of(view, changed[Service] | failing, changed[Node])
        for number, id in enumerate(sorted(of_services)):
            if number % SERVICES_PER_BATCH == 0:
                await asyncio.sleep(0)
            rows = self._update_service(survey, id, of_services[id], snapshot.history)
            # Of the other services, only failures in the last hour or remedies may have changed.
            if id in changed[Service]:
                services += rows
        machines = [
            row
            for id in sorted(of_nodes)
            for row in self._update_node(view, id, of_nodes[id], leader)
        ]
        present = {row.id for row in services} | {row.id for row in machines}
        removed = sorted((changed[Service] | changed[Node]) - present - {""})
        # These two checks are costly, so they have run above, only for what has changed.
        of_all_nodes = [p for node in nodes for p in self._node_problems.get(node.id, ())]
        of_all_services = [p for own in self._service_problems.values() for p in own]
        cached: dict[Check, list[Problem]] = {
            node_problems: of_all_nodes,
            service_problems: sort_problems(of_all_services),
        }
        shown = tuple(run_checks(snapshot, cached))
        is_same, self._shown = shown == self._shown, shown
        is_new, self._is_new = self._is_new, False
        was_trying, self._trying_routes = self._trying_routes, trying_routes
        return OverviewChanges(
            complete=is_new,
            services=tuple(services),
            nodes=tuple(machines),
            removed=tuple(removed),
            problems=None if is_same else shown,
            trying_routes=None if trying_routes == was_trying else trying_routes,
        )

    def _update_service(
        self,
        survey: PlacementAnalyzer,
        id: str,
        tasks: list[Task],
        history: Sequence[TimelineEntry],
    ) -> list[ServiceRow]:
        """Find the problems of a service, and return its row, or [] if the service was removed."""
        view = survey.view
        service = view.get(Service, id)
        self._waiting.discard(id)
        if service is None or service.pending_delete:
            self._service_problems.pop(id, None)
            return []
        if is_in_progress(service) or any(map(is_waiting_to_run, tasks)):
            self._waiting.add(id)
        tasks.sort(key=attrgetter("created_at", "id"))  # as `find` does
        status = count_service_tasks(service, tasks, self._down)
        problems = check_service(survey, service, tasks, status, history)
        self._service_problems[id] = tuple(with_task_errors(view, problem) for problem in problems)
        return [
            _service_row(service, status, progress.evaluate_service(view, service, None).verdict)
        ]

    def _update_node(self, view: View, id: str, tasks: list[Task], leader_id: str) -> list[NodeRow]:
        """Find the problems of a node, and return its row, or [] if the node was removed."""
        node = view.get(Node, id)
        if node is None:
            self._node_problems.pop(id, None)
            return []
        self._node_problems[id] = tuple(check_node(view, node))
        return [_node_row(node, tasks, id == leader_id)]


def _tasks_of(
    view: View, services: set[str], nodes: set[str]
) -> tuple[dict[str, list[Task]], dict[str, list[Task]]]:
    """Return the tasks of each service, and of each node, in no particular order.

    For most of the services or nodes, one pass over all tasks is faster than the indexes.
    """
    if 2 * len(services) <= view.count(Service) and 2 * len(nodes) <= view.count(Node):
        return (
            {id: view.find(Task, service_id=id) for id in services},
            {id: view.find(Task, node_id=id) for id in nodes},
        )
    of_services: dict[str, list[Task]] = {id: [] for id in services}
    of_nodes: dict[str, list[Task]] = {id: [] for id in nodes}
    for task in view.all(Task):
        if task.service_id in of_services:
            of_services[task.service_id].append(task)
        if task.node_id in of_nodes:
            of_nodes[task.node_id].append(task)
    return of_services, of_nodes


def _service_row(service: Service, status: ServiceStatus, verdict: VerdictState) -> ServiceRow:
    spec = service.spec
    container = spec.task_template.container_spec
    return ServiceRow(
        id=service.id,
        name=spec.name,
        stack=stack_of_service(spec),
        image=container.image.partition("@")[0] if container is not None else "",
        digest=container.image.partition("@")[2] if container is not None else "",
        mode=spec.mode.name,
        routed=bool(spec.labels.get(ROUTE)),
        stopped=service.stopped_at is not None,
        running=status.running_tasks,
        wanted=status.desired_tasks,
        verdict=verdict,
        update=service.update_status.state if service.update_status is not None else "",
        ports=tuple(
            f"{port.published_port}:{port.target_port}/{port.protocol}"
            for port in service.endpoint.ports
        ),
        updated_at=service.updated_at,
    )


def _node_row(node: Node, tasks: Sequence[Task], is_leader: bool) -> NodeRow:
    here = [task for task in tasks if task.status.state.on_node]
    is_drained = node.spec.availability is Availability.DRAIN  # then its proxy is not left over
    reserved = [
        task.spec.resources.reservations
        for task in here
        if task.spec.resources is not None and task.spec.resources.reservations is not None
    ]
    capacity = node.description.resources
    return NodeRow(
        id=node.id,
        name=node.description.hostname or node.id,
        address=node.status.addr,
        role=node.role.value,
        leader=is_leader,
        state=node.status.state.value,
        availability=node.spec.availability.value,
        release=node.description.engine.engine_version,
        tasks=sum(not (is_drained and proxy_network.is_proxy_task(task)) for task in here),
        cpus=capacity.nano_cpus / SECOND,
        reserved_cpus=sum(one.nano_cpus for one in reserved) / SECOND,
        memory=capacity.memory_bytes,
        reserved_memory=sum(one.memory_bytes for one in reserved),
        labels=node.spec.labels,
    )
