"""Checks that the nodes have the release that a feature needs. A `feature` is a key of `GATES`."""

from common.errors import Conflict
from common.model.cluster import Cluster
from common.model.node import Node
from common.release_versions import is_older
from manager.store.new_fields import upgrade_blocker
from manager.store.release_gates import GATES
from manager.store.view import View


def node_supports(node: Node, feature: str) -> bool:
    return not is_older(node.description.engine.engine_version, GATES[feature].release)


def cluster_supports(view: View, feature: str) -> bool:
    """Say whether the cluster works as the release of `feature`, or as a later one.

    It does so some time after all managers have that release (`manager/cluster_upgrade.py`).
    """
    needed = GATES[feature].release
    return not any(is_older(cluster.release, needed) for cluster in view.all(Cluster))


def check_manager_releases(view: View, feature: str) -> None:
    """Raise Conflict until the cluster supports `feature`."""
    if not cluster_supports(view, feature):
        gate = GATES[feature]
        why = upgrade_blocker(view.find(Cluster)[0], view.find(Node))
        raise Conflict(f"{gate.purpose} need release {gate.release} on all managers: {why}")


def check_node_releases(view: View, feature: str) -> None:
    """Like `check_manager_releases`, but the workers need that release, too."""
    check_manager_releases(view, feature)
    gate = GATES[feature]
    for node in view.find(Node):
        # A node whose join broke off has no release.
        if node.description.engine.engine_version and not node_supports(node, feature):
            raise Conflict(
                f"{gate.purpose} need release {gate.release} on all nodes: install release "
                f"{gate.release} on {node.description.hostname or node.id} first"
            )


def nodes_support(view: View, feature: str) -> bool:
    """Say whether `check_node_releases` passes."""
    try:
        check_node_releases(view, feature)
    except Conflict:
        return False
    return True
