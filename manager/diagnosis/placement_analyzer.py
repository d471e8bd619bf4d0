"""Asks the scheduler's filters which needs of a task each node does not meet."""

import functools
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar, cast

import msgspec

from common.model.node import Node
from common.model.service import Service
from common.model.task import Task
from common.model.volume import ClusterVolume
from common.protocol.node_resources import ResourceReport
from manager.diagnosis.advice import format_names
from manager.queries.cluster_volumes import cluster_mounts
from manager.queries.nodes import hostname_or_id
from manager.scheduler.filters import FilterKind, NodeFilter, filters_for_task
from manager.scheduler.nodeinfo import NodeInfo
from manager.scheduler.nodeset import NodeSet
from manager.scheduler.rebalance import plan_moves
from manager.specs.outdated_tasks import constraints
from manager.store.view import View

T = TypeVar("T")

# Only so many nodes are examined with all their tasks, because the console asks on the event loop.
NODES_MAX = 100
# For the same reason, no more services are examined after so many checks of nodes, which take about
# 0.1 s. Those left out get their advice when they are asked for by name.
CHECKS_MAX = 20_000


class NodeRejection(msgspec.Struct, frozen=True):
    """A node, and all filters that it does not pass."""

    node: Node
    info: NodeInfo
    failed: tuple[NodeFilter, ...]

    @property
    def distance_from_fit(self) -> tuple[bool, int, int]:
        """Return how far the node is from taking the task; lower is closer.

        Constraints say where the user wants the task, so they count most. A node that is only
        drained, paused or down is closest.
        """
        needs = [each.need for each in self.failed]
        return (
            FilterKind.CONSTRAINTS in needs,
            len(needs) - needs.count(FilterKind.READY),
            len(needs),
        )


class PlacementFailure(NamedTuple):
    """Tasks of one spec, and nodes that all fail the same filters, among them `filter`."""

    view: View
    service: Service
    tasks: Sequence[Task]
    refusals: Sequence[NodeRejection]
    filter: NodeFilter
    may_move: bool  # False: the tasks have files that another node would lack

    @property
    def task(self) -> Task:
        return self.tasks[0]

    @property
    def nodes(self) -> list[Node]:
        return [refusal.node for refusal in self.refusals]

    @property
    def add_node_remedies(self) -> tuple[str, ...]:
        """Return the way to add a node, unless the tasks could not go there."""
        if not self.may_move or self.task.node_id:
            return ()
        return ("add a node" + (" that meets its constraints" * bool(constraints(self.task.spec))),)

    @property
    def node_names(self) -> str:
        return format_names(map(hostname_or_id, self.nodes))


class PlacementAnalyzer:
    """The scheduler's records for one state of the cluster, read as far as they are needed.

    Managers that do not lead have no scheduler, so its own records cannot be used.
    """

    def __init__(self, view: View, reports: Mapping[str, ResourceReport] | None = None) -> None:
        self.view = view
        self._reports = reports or {}
        self._read: set[str] = set()  # ids of the nodes and services whose tasks are recorded
        self._checks = 0
        self._answers: dict[tuple[object, str], Any] = {}

    def ask_once(self, question: Callable[[View, Service], T], service: Service) -> T:
        """Return what `question` says of `service`, which many others may depend on."""
        key = question, service.id
        if key not in self._answers:
            self._answers[key] = question(self.view, service)
        return cast("T", self._answers[key])

    @property
    def is_work_limit_reached(self) -> bool:
        """Whether so many nodes were checked that no further service should be examined."""
        return self._checks >= CHECKS_MAX

    @functools.cached_property
    def _nodes(self) -> NodeSet:
        nodes = NodeSet()
        for service in self.view.find(Service):
            nodes.put_service(service)
        for node in self.view.find(Node):
            nodes.put_node(node)
        nodes.put_reports(self._reports)
        for volume in self.view.find(ClusterVolume):
            nodes.volumes.put(volume)
        return nodes

    def evaluate_nodes(self, task: Task, among: Sequence[str] = ()) -> list[NodeRejection]:
        """Return what the nodes lack for `task`, the closest first. `among` are ids of nodes."""
        nodes = self._nodes
        # The scheduler ignores these rules for tasks that are bound to a node.
        rules = () if task.node_id else nodes.placement_rules(task.service_id).must
        for id in (task.service_id, *(rule.service_id for rule in rules if rule.service_id)):
            self._record("service_id", id)
        if cluster_mounts(task.spec):
            self._record_volumes()
        # The first task of a service that has to be near itself may go anywhere.
        rules = tuple(
            rule
            for rule in rules
            if rule.apart or rule.service_id != task.service_id or nodes.tasks_by_zone(rule)
        )
        asked = filters_for_task(task, nodes.required_resources(task), nodes, rules)
        infos = [info for id in among if (info := nodes.get(id))] if among else nodes.all()
        self._checks += len(infos)
        closest = _apply_filters(asked, infos)[:NODES_MAX]
        for refusal in closest:
            self._record("node_id", refusal.node.id)
        return _apply_filters(asked, (refusal.info for refusal in closest))

    def fits_in_place_of(self, task: Task, old: Task) -> bool:
        """Whether the node of `old` would take `task` if `old` had stopped."""
        self.evaluate_nodes(task, [old.node_id])
        nodes = self._nodes
        nodes.remove_task(old.id)
        nodes.volumes.remove_task(old.id)
        found = self.evaluate_nodes(task, [old.node_id])
        nodes.put_task(old)
        nodes.volumes.put_task(old)
        return any(not refusal.failed for refusal in found)

    def can_rebalance(self, tasks: Sequence[Task]) -> bool:
        """Whether a rebalance would move one of `tasks`, the running tasks of a service."""
        if tasks:
            self.evaluate_nodes(msgspec.structs.replace(tasks[0], node_id=""))  # reads the records
        return bool(plan_moves(self._nodes, tasks, 1))

    def _record(self, index: str, id: str) -> None:
        if f"{index}/{id}" not in self._read:
            self._read.add(f"{index}/{id}")
            for task in self.view.find(Task, **{index: id}):
                self._nodes.put_task(task)

    def _record_volumes(self) -> None:
        if "volumes" not in self._read:
            self._read.add("volumes")
            for task in self.view.all(Task):
                if task.volumes:
                    self._nodes.volumes.put_task(task)


def _apply_filters(asked: Sequence[NodeFilter], infos: Iterable[NodeInfo]) -> list[NodeRejection]:
    found = [
        NodeRejection(node, info, tuple(each for each in asked if not each.check(info, node)))
        for info in infos
        if (node := info.node) is not None
    ]
    return sorted(found, key=lambda refusal: refusal.distance_from_fit)
