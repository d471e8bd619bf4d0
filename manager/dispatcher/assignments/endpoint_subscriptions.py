"""Tracks which part of the endpoint table each node has, and what it lacks. Does no I/O."""

from collections import Counter
from collections.abc import Iterable
from functools import cache, partial

from common.protocol.endpoint_table import EncodedChange
from manager.dispatcher.assignments.endpoint_entries import EVERYWHERE, Topics
from manager.dispatcher.assignments.endpoint_table import (
    EndpointTable,
    encode_topic_changes,
    topics_in_deltas,
)


class _Group:
    """The nodes that need the same part of the endpoint table, and the digest of this part."""

    def __init__(self, digest: str) -> None:
        self.members: dict[str, None] = {}
        self.digest = digest


class EndpointSubscriptions:
    """Gives each node the entries of its topics: the networks that it uses, and EVERYWHERE."""

    def __init__(self, table: EndpointTable) -> None:
        self._table = table
        # Node id -> network id -> number of unfinished tasks and other containers on this network.
        self._networks_on: dict[str, Counter[str]] = {}
        self._moved: dict[str, None] = {}  # nodes whose networks may have changed
        self._followed: dict[str, Topics] = {}  # by id of a connected node
        self._groups: dict[Topics, _Group] = {}

    @property
    def is_dirty(self) -> bool:
        return self._table.is_dirty or bool(self._moved)

    def subscribe_node(self, node_id: str, has: str) -> EncodedChange:
        """Return the node's part of the table, or no change if that has the digest `has`."""
        self._follow(node_id)
        is_known = has == self.digest(node_id)
        return EncodedChange() if is_known else self._table.snapshot(self._followed[node_id])

    def unsubscribe_node(self, node_id: str) -> None:
        if (topics := self._followed.pop(node_id, None)) is not None:
            del self._groups[topics].members[node_id]
            if not self._groups[topics].members:
                del self._groups[topics]

    def node_topics(self, node_id: str) -> Topics:
        """Return the topics (ids of networks, and EVERYWHERE) whose entries the node needs."""
        return frozenset((EVERYWHERE, *self._networks_on.get(node_id, ())))

    def digest(self, node_id: str) -> str:
        """Return the digest of the endpoint table that the node should have.

        Return "" if the node is not connected, or has not got its complete assignments yet.
        """
        followed = self._followed.get(node_id)
        return "" if followed is None else self._groups[followed].digest

    def pop_changes(self) -> dict[str, EncodedChange]:
        """Return the changes of the endpoint table, for each connected node that needs them.

        Nodes whose networks have changed are moved to another group.
        """
        changes: dict[str, EncodedChange] = {}
        moved, self._moved = self._moved, {}
        deltas, movers = self._table.pop_changes(), []
        # The nodes of a new service all get the same change, which has the whole network.
        change_of_mover = cache(partial(self._table.change_for_new_topics, deltas))
        for node_id in moved:
            followed = self._followed.get(node_id)
            if followed is not None and (after := self.node_topics(node_id)) != followed:
                change = change_of_mover(followed, after)
                if change is not None:
                    changes[node_id] = change
                movers.append(node_id)
                self.unsubscribe_node(node_id)
        concerned = topics_in_deltas(deltas)
        for topics, group in self._groups.items():
            if topics & concerned and (change := encode_topic_changes(deltas, topics)) is not None:
                group.digest = self._table.digest(topics)
                changes |= dict.fromkeys(group.members, change)
        for node_id in movers:
            self._follow(node_id)
        return changes

    def adjust_network_refcount(self, node_id: str, networks: Iterable[str], step: int) -> None:
        """Count one more user of these networks on the node (`step` 1), or one less (-1)."""
        counts = self._networks_on.setdefault(node_id, Counter())
        for network_id in networks:
            counts[network_id] += step
            if not counts[network_id]:
                del counts[network_id]
        if not counts:
            del self._networks_on[node_id]
        self._moved[node_id] = None

    def _follow(self, node_id: str) -> None:
        topics = self._followed[node_id] = self.node_topics(node_id)
        if topics not in self._groups:
            self._groups[topics] = _Group(self._table.digest(topics))
        self._groups[topics].members[node_id] = None
