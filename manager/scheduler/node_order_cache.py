"""Keeps the nodes sorted, best first, for services whose last search for a node was long.

Without this order, thousands of nodes might have to be checked for each new task of such a service.
Before each use, the nodes that have changed since the last use are sorted again.
"""

import datetime as dt
from collections import OrderedDict
from collections.abc import Callable

from manager.scheduler.affinity import AffinityRule
from manager.scheduler.node_room import RoomNeed
from manager.scheduler.nodeinfo import NodeInfo, SpecKey
from manager.scheduler.nodeset import NodeSet
from manager.scheduler.ranked_set import RankedSet
from manager.scheduler.spread import Fits, Rank

# Maximum number of stored orders. Each one needs about 200 bytes per ready node.
CACHED_MAX = 64

# Service and spec version, placement rules to meet, whether nodes are filled one by one, room, and
# the ids of the nodes that are left out.
OrderKey = tuple[SpecKey, tuple[AffinityRule, ...], bool, RoomNeed, frozenset[str]]
RankAt = Callable[[NodeInfo, dt.datetime], Rank]


class SortedNodes:
    """The nodes for one version of a service, sorted from the best to the worst.

    Whether a node is suitable is checked only when it is the best one left. An unsuitable node is
    usually left out until it changes.
    """

    def __init__(self, *, nodes: NodeSet, rank: RankAt, fits: Fits, now: dt.datetime) -> None:
        self._nodes = nodes
        self._rank = rank
        self._fits = fits
        self._now = now
        self._order = RankedSet[NodeInfo]()
        # Nodes with recent failures of the service. Their rank changes with time.
        self._failing: dict[str, None] = {}
        self._seen = nodes.changes
        self._fill()

    def refresh(self, now: dt.datetime) -> None:
        """Update the order with all changes of nodes since its last use.

        `now` is the current time.
        """
        self._now = now
        changed = self._nodes.changed_since(self._seen)
        self._seen = self._nodes.changes
        if changed is None:
            self._fill()
            return
        for node_id in {**dict.fromkeys(changed), **self._failing}:
            info = self._nodes.get(node_id)
            if info is None:
                self._order.remove(node_id)
                self._failing.pop(node_id, None)
            else:
                self.put_back(info)

    def pop_best(self) -> NodeInfo | None:
        """Remove and return the best node, or None if none is suitable.

        After adding the new task to the node's record, the caller must put the node back with
        `put_back`.
        """
        while (info := self._order.pop()) is not None:
            if self._fits(info):
                return info
        return None

    def put_back(self, info: NodeInfo) -> None:
        """Put a node back into the order, after its record has changed."""
        if self._nodes.changes == self._seen + 1:
            self._seen += 1  # nothing else has changed, so `refresh` need not check this node again
        rank = self._rank(info, self._now)
        if rank[0]:
            self._failing[info.id] = None
        elif self._failing:
            self._failing.pop(info.id, None)
        self._order.put(info, rank)

    def _fill(self) -> None:
        self._order, self._failing = RankedSet(), {}
        for info in self._nodes.ready_nodes():
            self.put_back(info)


class NodeOrderCache:
    """The stored orders of nodes, by service version."""

    def __init__(self) -> None:
        self._kept: OrderedDict[OrderKey, SortedNodes | None] = OrderedDict()

    def find(
        self, key: OrderKey, make: Callable[[], SortedNodes], now: dt.datetime
    ) -> SortedNodes | None:
        """Return the sorted nodes for `key`, or None if no order is stored or requested for it."""
        if key not in self._kept:
            return None
        kept = self._kept.pop(key)
        if kept is None:
            kept = make()
        else:
            kept.refresh(now)
        self._kept[key] = kept
        return kept

    def enable_for(self, key: OrderKey) -> None:
        """Let the next call of `find` create an order for `key`.

        This is useful if the last search for nodes was long.
        """
        self._kept[key] = None
        while len(self._kept) > CACHED_MAX:
            self._kept.popitem(last=False)
