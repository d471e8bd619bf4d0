"""Checks that the nodes have the release that a feature needs."""

from common.errors import Conflict
from common.model.cluster import Cluster
from common.model.node import Node
from common.release_versions import is_older
from manager.store.new_fields import upgrade_blocker
from manager.store.view import View

MAINTENANCE_PAGES = "0.6.0"  # first release whose proxies serve them
ROUTE_SETTINGS = "0.6.0"  # first release that knows shoal.route.allow and so on
NAMED_ROUTES = "0.7.0"  # first release that reads names of routes, and hosts beyond ASCII
EXPIRY = "0.6.0"  # first release that stores `Stack.expiry`


def require_min_release(node: Node, needed: str) -> None:
    """Raise Conflict if the release on `node` is older than `needed`."""
    if is_older(node.description.engine.engine_version, needed):
        name = node.description.hostname or node.id
        raise Conflict(f"install release {needed} on {name} first")


def check_manager_releases(view: View, needed: str, purpose: str) -> None:
    """Raise Conflict until the cluster uses release `needed` or a later one.

    The cluster uses a release some time after all managers have it (`manager/cluster_upgrade.py`).
    `purpose` is the feature for the error message, in the plural.
    """
    for cluster in view.find(Cluster):
        if is_older(cluster.release, needed):
            why = upgrade_blocker(cluster, view.find(Node))
            raise Conflict(f"{purpose} need release {needed} on all managers: {why}")


def check_node_releases(view: View, needed: str, purpose: str) -> None:
    """Like `check_manager_releases`, but the workers need that release, too."""
    check_manager_releases(view, needed, purpose)
    for node in view.find(Node):
        if not node.description.engine.engine_version:
            continue  # its join broke off
        try:
            require_min_release(node, needed)
        except Conflict as error:
            raise Conflict(f"{purpose} need release {needed} on all nodes: {error}") from error
