"""Keeps the latest `ResourceReport` of each node, in the leader's memory only."""

from collections.abc import Mapping
from weakref import WeakKeyDictionary

from common.protocol.node_resources import ResourceReport


class ResourceReports:
    """The leader's table of reports. The dispatcher fills it, and each term begins without any."""

    def __init__(self) -> None:
        # None: the node has connected, but sends no reports.
        self._reports: dict[str, ResourceReport | None] = {}
        # Those of nodes that are down. They tell how large the tasks were that need another node.
        self._lost: dict[str, ResourceReport] = {}
        self._unread: WeakKeyDictionary[object, set[str]] = WeakKeyDictionary()  # by reader

    @property
    def by_node(self) -> Mapping[str, ResourceReport]:
        """Return a copy of the reports of connected nodes, which another thread may read."""
        return {id: report for id, report in self._reports.items() if report is not None}

    def copy(self) -> "ResourceReports":
        """Return the table as it is now, for a dry run."""
        table = ResourceReports()
        table._reports = dict(self._reports)
        table._lost = dict(self._lost)
        return table

    def get(self, node_id: str) -> ResourceReport | None:
        return self._reports.get(node_id)

    def last_before_loss(self, node_id: str) -> ResourceReport | None:
        return self._lost.get(node_id)

    def has_heard(self, node_id: str) -> bool:
        """Whether the node is connected to this leader, with a report or without."""
        return node_id in self._reports

    def put(self, node_id: str, report: ResourceReport | None) -> None:
        self.forget(node_id)
        self._reports[node_id] = report

    def on_node_down(self, node_id: str) -> None:
        if report := self._reports.pop(node_id, None):
            self._lost[node_id] = report
            self._mark_changed(node_id)

    def forget(self, node_id: str) -> None:
        self._reports.pop(node_id, None)
        self._lost.pop(node_id, None)
        self._mark_changed(node_id)

    def clear(self) -> None:
        for node_id in [*self._reports, *self._lost]:
            self.forget(node_id)

    def take_changed(self, reader: object) -> list[str]:
        """Return the ids of the nodes that have changed since the last call of this reader."""
        changed = sorted(self._unread.get(reader, ()))
        self._unread[reader] = set()
        return changed

    def _mark_changed(self, node_id: str) -> None:
        for unread in self._unread.values():
            unread.add(node_id)
