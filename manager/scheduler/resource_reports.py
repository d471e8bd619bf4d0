"""Keeps the latest `ResourceReport` of each node, in the leader's memory only."""

from collections.abc import Mapping

from common.model.cluster import Cluster
from common.model.node import Node
from common.protocol.node_resources import ResourceReport
from common.release_versions import is_older
from manager.store.view import View

_RELEASE = "0.6.0"


def are_reports_used(view: View) -> bool:
    """Whether tasks are placed by measured room, which needs fields that older managers drop."""
    return not any(is_older(cluster.release, _RELEASE) for cluster in view.all(Cluster))


class ResourceReports:
    """The leader's table of reports. The dispatcher fills it, and each term begins without any."""

    def __init__(self) -> None:
        # None: the node has connected, but sends no reports.
        self._reports: dict[str, ResourceReport | None] = {}
        self._unread: set[str] = set()
        self.version = 0  # grows with each change

    @property
    def by_node(self) -> Mapping[str, ResourceReport]:
        """Return a copy of the table, which another thread may read."""
        return {id: report for id, report in self._reports.items() if report is not None}

    def copy(self) -> "ResourceReports":
        """Return the table as it is now, for a dry run."""
        table = ResourceReports()
        table._reports = dict(self._reports)
        return table

    def get(self, node_id: str) -> ResourceReport | None:
        return self._reports.get(node_id)

    def has_heard(self, node_id: str) -> bool:
        """Whether the node has connected to this leader, with a report or without."""
        return node_id in self._reports

    def put(self, node_id: str, report: ResourceReport | None) -> None:
        self._reports[node_id] = report
        self._mark(node_id)

    def forget(self, node_id: str) -> None:
        self._reports.pop(node_id, None)
        self._mark(node_id)

    def forget_removed(self, view: View) -> None:
        for node_id in [id for id in self._reports if view.get(Node, id) is None]:
            self.forget(node_id)

    def clear(self) -> None:
        for node_id in list(self._reports):
            self.forget(node_id)

    def take_changed(self) -> list[str]:
        """Return the ids of the nodes that have changed since the last call. For the scheduler."""
        changed = sorted(self._unread)
        self._unread.clear()
        return changed

    def _mark(self, node_id: str) -> None:
        self._unread.add(node_id)
        self.version += 1
