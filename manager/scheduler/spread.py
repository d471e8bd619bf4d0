"""Chooses a node for each task of a group, always the best one that is left.

The best node has the fewest recent failures of the service (`NodeInfo.recent_failure_count`). If
several are equal, the number of tasks of the service decides, then how tight the node's memory is,
then the number of all tasks, then the reserved resources. A lack of room for the task's peak or
image counts like a failure. If the service should fill one node after the other, the fullest of
them is the best.

Placement preferences have priority over all of this. They form a tree with one level for each
label. A branch is one value of the label. At each level, the branch with the fewest tasks of the
service is chosen. Branches without a suitable node are left out. The task gets the best node in the
branch that was chosen at the last level.
"""

import heapq
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence

from common.model.task import Placement
from manager.scheduler.nodeinfo import NodeInfo
from manager.specs.constraint import ENGINE_LABEL, NODE_LABEL, node_label

# After reading this many nodes without a clear result, find the lowest number of tasks of the
# service on any node. This shortens the rest of the search.
SCAN_THRESHOLD = 32

# The rank of a node; the lowest is the best.
# To spread tasks: risk (recent failures, then too little room), tasks of the service, tightness,
# all tasks, load.
# To pack them onto few nodes: risk, 0, 0, -all tasks, -load.
Rank = tuple[int, int, int, int, int]
RankOf = Callable[[NodeInfo], Rank]
Fits = Callable[[NodeInfo], bool]


class BestNodeQueue:
    """Returns the suitable nodes, the best first.

    `fewest` returns the lowest number of tasks of the service on any node. If it is given, `nodes`
    must be sorted by their number of tasks and then by load, the best first. In this case, reading
    stops when no later node can be better.
    """

    def __init__(
        self,
        rank: RankOf,
        fits: Fits,
        nodes: Iterable[NodeInfo],
        *,
        fewest: Callable[[], int] | None = None,
    ) -> None:
        self._rank = rank
        self._fits = fits
        # Counter that puts each new node in `_heap` behind the other nodes with the same rank
        self._ticket = itertools.count()
        self._heap: list[tuple[Rank, int, NodeInfo]] = []
        self._unread: Iterator[NodeInfo] | None = iter(nodes)
        self._fewest = fewest
        # If a node that was read has this rank or a lower one, no unread node is better.
        self._bound: Rank = (0, 0, 0, 0, 0)
        self.was_long = False  # True: the search had to read many nodes until the result was clear

    def pop_best(self) -> NodeInfo | None:
        """Remove and return the best node, or None if none is suitable.

        Before the next call, the caller must add the new task to the node's record, and put the
        node back with `put_back`.
        """
        while True:
            if self._unread is not None and not (self._heap and self._heap[0][0] <= self._bound):
                self._read(self._unread)
            if not self._heap:
                return None
            _, _, info = heapq.heappop(self._heap)
            if self._fits(info):
                # An unsuitable node is dropped, because all tasks of the group are identical.
                return info

    def put_back(self, info: NodeInfo) -> None:
        heapq.heappush(self._heap, (self._rank(info), next(self._ticket), info))

    def _read(self, unread: Iterator[NodeInfo]) -> None:
        """Read more nodes until the best one is certain, or all are read."""
        heap, rank_of, tickets = self._heap, self._rank, self._ticket
        if self._fewest is None:
            heap += [(rank_of(info), next(tickets), info) for info in unread]
            heapq.heapify(heap)
        # No node has fewer tasks of the service than this.
        least = self._bound[1]
        for count, info in enumerate(unread, 1):
            rank = rank_of(info)
            heapq.heappush(heap, (rank, next(tickets), info))
            # `fewest` checks all nodes, but is fast
            if count == SCAN_THRESHOLD and self._fewest is not None:
                least, self.was_long = self._fewest(), True
            self._bound = (0, least, 0, rank[3], rank[4])
            if heap[0][0] <= self._bound:
                return
        self._unread = None


class PreferenceBranch:
    """A branch of the tree of placement preferences: one value of a label, or the root."""

    def __init__(self, keys: Sequence[str], path: tuple[str, ...] = ()) -> None:
        """`keys` has the labels of all levels, and `path` the values on the way to this branch."""
        self._keys = keys
        self.path = path
        # Number of tasks of the service in this branch, including those on unsuitable nodes
        self.tasks = 0
        self.branches: dict[str, PreferenceBranch] = {}
        self.nodes: list[NodeInfo] = []
        self.best: BestNodeQueue | None = None

    def pop_best(self) -> NodeInfo | None:
        """Remove and return the next node, or None if no branch has a node left.

        This also adds 1 to the number of tasks of each branch that contains the node.
        """
        if self.best is not None:
            found = self.best.pop_best()
        else:
            found = None
            for branch in sorted(self.branches.values(), key=lambda each: (each.tasks, each.path)):
                found = branch.pop_best()
                if found is not None:
                    break
                # This branch has no suitable node left, and none can become free during this pass.
                del self.branches[branch.path[-1]]
        if found is not None:
            self.tasks += 1
        return found

    def put_back(self, info: NodeInfo) -> None:
        """Put a node back into its branch. Call this method only on the root of the tree."""
        branch = self
        for key in (node_label(each, info.node) for each in self._keys):
            branch = branch.branches[key]
        if branch.best is not None:
            branch.best.put_back(info)


def spread_descriptors(placement: Placement | None) -> list[str]:
    """Return the labels over which tasks are spread, the outermost first."""
    if placement is None or not placement.preferences:
        return []
    wanted = [each.spread.spread_descriptor for each in placement.preferences if each.spread]
    return [each for each in wanted if each.lower().startswith((NODE_LABEL, ENGINE_LABEL))]


def build_preference_tree(
    keys: Sequence[str], nodes: Iterable[NodeInfo], service_id: str, rank: RankOf, fits: Fits
) -> PreferenceBranch:
    """Return the root of a tree with all `nodes`. Its `pop_best` returns only suitable nodes."""
    root = PreferenceBranch(keys)
    leaves: dict[tuple[str, ...], PreferenceBranch] = {}
    for info in nodes:
        branch, tasks = root, info.active_of.get(service_id, 0)
        branch.tasks += tasks
        for key in keys:
            value = node_label(key, info.node)
            branch = branch.branches.setdefault(
                value, PreferenceBranch(keys, (*branch.path, value))
            )
            branch.tasks += tasks
        leaves[branch.path] = branch
        if fits(info):
            branch.nodes.append(info)
    for leaf in leaves.values():
        leaf.best = BestNodeQueue(rank, fits, leaf.nodes)
    return root
