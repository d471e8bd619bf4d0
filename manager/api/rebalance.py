"""Moves tasks when a user asks for it, so that services are spread evenly over the nodes again."""

from collections.abc import Container, Iterable, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from common.asyncio_tasks import read_in_thread
from common.errors import Conflict
from common.model import extension_labels
from common.model.base import Model
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task
from common.model.volume import ClusterVolume
from common.protocol.node_resources import ResourceReport
from manager.api.nodes import find_node
from manager.api.services import find_service
from manager.orchestrator import rebalance
from manager.scheduler.nodeset import NodeSet, is_ready
from manager.scheduler.rebalance import TaskMove as Move
from manager.scheduler.rebalance import plan_moves
from manager.scheduler.resource_reports import ResourceReports
from manager.specs import extensions
from manager.store.store import Store, Tx, View
from manager.volume_rules import sharing

MOVES_MAX = 1000  # highest number of moves in one request


class TaskMove(Model, frozen=True, kw_only=True):
    """The move of a task away from `from_node`. At the moment, `to_node` is the best new node."""

    service_id: str
    service: str
    slot: int = msgspec.field(default_factory=int)
    task_id: str
    from_node: str
    to_node: str


class RebalanceApi:
    """Marks tasks that should move. An update of each service then replaces these tasks."""

    def __init__(self, store: Store, reports: ResourceReports | None = None) -> None:
        self._store = store
        self._reports = reports or ResourceReports()

    async def rebalance_service(
        self, ref: str, *, force: bool = False, dry: bool = False
    ) -> Sequence[TaskMove]:
        """Spread the tasks of one service evenly, and return the moves. With `dry`, move nothing.

        Raises NotFound and Invalid. Raises Conflict if the service is not replicated, is packed
        onto few nodes or is being updated. Without `force`, also raises Conflict if the service's
        label `shoal.rebalance` forbids moves. If there is no such label, volumes and bind mounts
        forbid them.
        """
        service = find_service(self._store.view(), ref)
        name = service.spec.name
        if not rebalance.is_replicated(service):
            raise Conflict(f"service {name} is not replicated, so its tasks cannot be moved")
        if extensions.parse_stored(service.spec).pack:
            raise Conflict(
                f"service {name} is packed onto few nodes by its label "
                f"{extension_labels.STRATEGY}, so it cannot be spread"
            )
        if rebalance.has_unfinished_update(service):
            raise Conflict(
                f"an update of service {name} is in progress or paused; let it end first"
            )
        if sharing.is_pinned_to_home(self._store.view(), service):
            raise Conflict(
                f"service {name} must not be moved (volumes): it stays with their files; to move "
                "both, run: shoal volume move VOLUME NODE"
            )
        if not (force or rebalance.is_movable(service)):
            why = (
                "its label says so"
                if extensions.parse_stored(service.spec).rebalance is False
                else "volumes"
            )
            raise Conflict(
                f"service {name} must not be moved ({why}): data in its volumes and directories of "
                "a node would stay there; use --force if that does not matter"
            )
        return await self._spread([service], None, dry=dry)

    async def rebalance_onto_node(self, ref: str, *, dry: bool = False) -> Sequence[TaskMove]:
        """Move tasks from other nodes to one node, and return the moves. With `dry`, move nothing.

        Services that must not be moved, or are being updated, are left out. Raises NotFound,
        Invalid, or Conflict if the node accepts no tasks.
        """
        view = self._store.view()
        node = find_node(view, ref)
        if not is_ready(node):
            raise Conflict(
                f"node {ref} accepts no tasks, because it is not ready, paused or drained"
            )
        services = [
            s
            for s in view.find(Service)
            if rebalance.is_movable(s) and not sharing.is_pinned_to_home(view, s)
        ]
        chosen = [service for service in services if not rebalance.has_unfinished_update(service)]
        return await self._spread(chosen, {node.id}, dry=dry)

    async def _spread(
        self, services: Sequence[Service], targets: Container[str] | None, *, dry: bool
    ) -> Sequence[TaskMove]:
        view = self._store.view()
        found = await read_in_thread(_find, view, self._reports.by_node, services, targets)
        if not dry:
            while await self._store.update(lambda tx: _mark(tx, found)):
                pass
        return [_describe_move(view, move) for move in found]


def _find(
    view: View,
    reports: Mapping[str, ResourceReport],
    services: Iterable[Service],
    targets: Container[str] | None,
) -> list[Move]:
    """Return the tasks to move. This reads all tasks of the cluster, so call it in a thread."""
    nodes = NodeSet()
    for service in view.all(Service):
        nodes.put_service(service)
    for node in view.all(Node):
        nodes.put_node(node)
    nodes.put_reports(reports)
    for volume in view.all(ClusterVolume):
        nodes.volumes.put(volume)
    for task in view.all(Task):
        nodes.put_task(task)
        if task.volumes:
            nodes.volumes.put_task(task)
    found: list[Move] = []
    for service in services:
        left = MOVES_MAX - len(found)
        planned = plan_moves(nodes, rebalance.movable_tasks(view, service), left, targets)
        # The update replaces the tasks in the order of their slots.
        tasks = sorted((move.task for move in planned), key=lambda task: task.slot)
        for task, move in zip(tasks, planned, strict=True):
            nodes.put_task(replace(task, node_id=move.target))
            found.append(Move(task, task.node_id, move.target))
    return found


def _mark(tx: Tx, found: Iterable[Move]) -> bool:
    """Mark the tasks that should move. Return True if another call has to mark the rest."""
    for move in found:
        if tx.is_full:
            return True
        task = tx.get(Task, move.task.id)
        if task is not None and task.desired_state is move.task.desired_state:
            tx.put(replace(task, leaving=True))
    return False


def _describe_move(view: View, move: Move) -> TaskMove:
    return TaskMove(
        service_id=move.task.service_id,
        service=move.task.service_annotations.name,
        slot=move.task.slot,
        task_id=move.task.id,
        from_node=_host(view, move.source),
        to_node=_host(view, move.target),
    )


def _host(view: View, id: str) -> str:
    node = view.get(Node, id)
    return (node.description.hostname if node is not None else "") or id
