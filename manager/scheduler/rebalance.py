"""Finds tasks that should move to other nodes, so that their service is spread evenly again.

Three things should be even, the most important first:

1. the service's tasks over the values of a label, if the service has placement preferences
2. the service's tasks over the nodes
3. all tasks over the nodes

Each move makes one of them more even, and none of the more important ones less even. So the search
comes to an end, and no move undoes an earlier one.
"""

import dataclasses
from collections.abc import Container, Iterable, Sequence

from common.model.task import Task
from manager.control.chunked_iteration import by_age
from manager.scheduler.filters import NodeFilter, filters_for_task, passes_filters
from manager.scheduler.nodeinfo import NodeInfo
from manager.scheduler.nodeset import NodeSet
from manager.scheduler.room_need import need_of_service
from manager.scheduler.spread import spread_descriptors
from manager.scheduler.task_resources import TaskResources, required_resources
from manager.scheduler.unreached_nodes import uses_overlay
from manager.specs.constraint import node_label

Path = tuple[str, ...]


@dataclasses.dataclass(frozen=True, slots=True)
class TaskMove:
    """A proposal to replace `task` on the node `source` by a task on the node `target`."""

    task: Task
    source: str
    target: str


def may_improve_balance(nodes: NodeSet, tasks: Sequence[Task]) -> bool:
    """Whether a move might improve the balance, so that a search makes sense.

    This quick check rules out nearly all services.
    """
    if not tasks:
        return False
    if spread_descriptors(tasks[0].spec.placement):
        return len(tasks) > 1
    lightest = next(nodes.least_loaded(), None)
    if lightest is None:
        return False
    return any(
        info.active_of.get(task.service_id, 0) > 1 or info.active > lightest.active + 1
        for task in tasks
        if (info := nodes.get(task.node_id)) is not None
    )


def plan_moves(
    nodes: NodeSet, tasks: Iterable[Task], limit: int, targets: Container[str] | None = None
) -> list[TaskMove]:
    """Return at most `limit` moves for `tasks`, the running tasks of one service.

    With `targets`, tasks move only to these nodes. The records in `nodes` are restored afterwards.
    """
    left = sorted(tasks, key=by_age)
    found: list[TaskMove] = []
    if not left:
        return found
    search = _Search(nodes, left, targets)
    while len(found) < limit and (move := search.best()) is not None:
        search.apply(move)
        found.append(move)
    for move in found:
        nodes.remove_task(move.task.id)
        nodes.put_task(move.task)
    return found


class _Search:
    """Searches for the best moves of one service, one after the other."""

    def __init__(self, nodes: NodeSet, tasks: list[Task], targets: Container[str] | None) -> None:
        first = tasks[0]
        self._nodes = nodes
        self._service_id = first.service_id
        self._need: TaskResources = required_resources(first)
        placing = nodes.placement_rules(first.service_id)
        rules = (*placing.must, *placing.should)
        self._filters: list[NodeFilter] = filters_for_task(first, self._need, nodes, rules)
        self._room = need_of_service(nodes, first)
        self._targets = targets
        self._avoided = nodes.unreached if uses_overlay(first) else set()
        self._keys = spread_descriptors(first.spec.placement)
        # Node id -> tasks on it that may be moved, the newest last
        self._on: dict[str, list[Task]] = {}
        for task in tasks:
            self._on.setdefault(task.node_id, []).append(task)
        self._leaves: dict[Path, list[NodeInfo]] = {}
        # Values of the labels, the outermost label first -> number of tasks of the service there.
        self._counts: dict[Path, int] = {}
        for info in nodes.all():
            self._leaves.setdefault(self._path(info), []).append(info)
            self._count(info, info.active_of.get(self._service_id, 0))

    def best(self) -> TaskMove | None:
        """Return the move that improves the balance most, or None if no move does."""
        sources = [info for leaf in self._leaves.values() if (info := self._fullest(leaf))]
        targets = [info for leaf in self._leaves.values() if (info := self._emptiest(leaf))]
        pairs = [(s, t, gain) for s in sources for t in targets if (gain := self._gain(s, t))]
        if not pairs:
            return None
        source, target, _ = max(pairs, key=lambda pair: pair[2])
        return TaskMove(self._on[source.id][-1], source.id, target.id)

    def apply(self, move: TaskMove) -> None:
        """Record `move` as done, so that the next search continues from there."""
        self._on[move.source].pop()
        for node_id, change in ((move.source, -1), (move.target, 1)):
            if (info := self._nodes.get(node_id)) is not None:
                self._count(info, change)
        self._nodes.remove_task(move.task.id)
        self._nodes.add_task(move.task.id, move.target, self._need)

    def _gain(self, source: NodeInfo, target: NodeInfo) -> tuple[int, ...]:
        """Return how much a move improves the balance, as a sort key.

        The key is empty if the move does not improve it.
        """
        here, there = self._path(source), self._path(target)
        for depth in range(1, len(self._keys) + 1):
            if here[:depth] != there[:depth]:
                less = self._counts.get(here[:depth], 0) - self._counts.get(there[:depth], 0)
                return (len(self._keys) - depth + 2, less) if less > 1 else ()
        own = self._own(source) - self._own(target)
        other = source.active - target.active
        return (1, own, other) if own > 1 or (own == 1 and other > 1) else ()

    def _fullest(self, leaf: Iterable[NodeInfo]) -> NodeInfo | None:
        loaded = (info for info in leaf if self._on.get(info.id))
        return max(loaded, key=lambda info: (self._own(info), info.active), default=None)

    def _emptiest(self, leaf: Iterable[NodeInfo]) -> NodeInfo | None:
        fitting = (info for info in leaf if self._takes(info))
        return min(fitting, key=self._rank, default=None)

    def _rank(self, info: NodeInfo) -> tuple[int, int, int]:
        return self._own(info), info.room.tightness(self._room) if info.room else 0, info.active

    def _takes(self, info: NodeInfo) -> bool:
        wanted = self._targets is None or info.id in self._targets
        wanted &= info.id not in self._avoided
        if info.room is not None:  # or the scheduler would prefer other nodes
            wanted &= not info.room.shortage(self._room, self._service_id, info.id)
        return wanted and passes_filters(self._filters, info)

    def _own(self, info: NodeInfo) -> int:
        return info.active_of.get(self._service_id, 0)

    def _path(self, info: NodeInfo) -> Path:
        return tuple(node_label(key, info.node) for key in self._keys)

    def _count(self, info: NodeInfo, change: int) -> None:
        path = self._path(info)
        for depth in range(1, len(path) + 1):
            self._counts[path[:depth]] = self._counts.get(path[:depth], 0) + change
