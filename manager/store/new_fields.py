"""Refuses new fields in stored objects as long as a manager may not know them.

If a manager of an earlier release became leader, it would write objects without the fields that it
does not know, and their values would be lost. So the cluster works like a release that all managers
know (`Cluster.release`), and fields of later releases are refused. `manager/cluster_upgrade.py`
switches the cluster to a later release.
"""

from collections.abc import Iterable, Iterator
from typing import Any

from common.errors import Conflict, ShoalError
from common.model.base import Object
from common.model.cluster import Cluster
from common.model.extension_labels import UPGRADE
from common.model.node import Node, Role
from common.release_versions import is_older
from common.version import VERSION
from manager.store.release_gates import GATES, Gate

# The release as which a cluster works once its upgrade is finalized.
NEWEST = "0.9.0"

# Possible values of the label shoal.upgrade.
AUTO, HOLD, FINISH = "auto", "hold", "finish"
# The release that FINISH is meant for. Its name is stored, so it keeps the prefix `x-`.
FINISH_FOR = "x-shoal.finish_for"


class ClusterTooNew(ShoalError):
    """The cluster uses a later release than this daemon. The data is not damaged."""

    def __init__(self, release: str) -> None:
        super().__init__(
            f"this cluster uses release {release} of Shoal, and this node has release {VERSION}. "
            f"Nothing is damaged and nothing was changed: install release {release} or later on "
            "this node, and restart shoald"
        )


def check_cluster_release(object: Object) -> None:
    """Raise ClusterTooNew if the cluster uses a later release than this daemon.

    Only objects of the kind Cluster are checked.
    """
    if isinstance(object, Cluster) and is_older(VERSION, object.release):
        raise ClusterTooNew(object.release)


def check_fields_supported(
    object: Object, clusters: Iterable[Cluster], nodes: Iterable[Node]
) -> None:
    """Raise Conflict if `object` uses a field that was added after the cluster's release.

    `clusters` and `nodes` are the objects in the store. If there is no cluster object, nothing is
    refused.
    """
    cluster = object if isinstance(object, Cluster) else next(iter(clusters), None)
    if cluster is None or not is_older(cluster.release, NEWEST):
        return
    for gate in newer_features(object, cluster.release):
        raise Conflict(
            f"{gate.purpose} need release {gate.release} on all managers, but the cluster still "
            f"works as release {cluster.release}: {upgrade_blocker(cluster, nodes)}"
        )


def upgrade_blocker(cluster: Cluster, nodes: Iterable[Node]) -> str:
    """Return why `cluster` does not use the newest release yet, and what to do."""
    if older := outdated_managers(nodes):
        return f"install release {NEWEST} on {', '.join(older)}"
    if cluster.spec.labels.get(UPGRADE) == HOLD:
        return "its upgrade is on hold; continue with: shoal swarm update --upgrade finish"
    return "it will be upgraded soon; to do that now, run: shoal swarm update --upgrade finish"


def without_finish(labels: dict[str, str]) -> dict[str, str]:
    """Return the cluster's `labels` without the choice to finalize at once."""
    dropped = (FINISH_FOR, UPGRADE) if labels.get(UPGRADE) == FINISH else (FINISH_FOR,)
    return {name: value for name, value in labels.items() if name not in dropped}


def with_finish_limited(labels: dict[str, str], cluster: Cluster) -> dict[str, str]:
    """Return the `labels` of an update, in which FINISH counts only for the present upgrade."""
    if labels.get(UPGRADE) == FINISH and is_older(cluster.release, NEWEST):
        return labels | {FINISH_FOR: NEWEST}
    return without_finish(labels)


def outdated_managers(nodes: Iterable[Node]) -> list[str]:
    """Return the names of the managers that are too old for the newest stored fields."""
    return sorted(
        node.description.hostname or node.id
        for node in nodes
        if Role.MANAGER in (node.role, node.spec.role)
        and is_older(node.description.engine.engine_version, NEWEST)
    )


def newer_features(object: Object, release: str) -> Iterator[Gate]:
    """Yield the gate of each field that `object` uses and that was added after `release`."""
    for gate in GATES.values():
        for path in gate.fields.get(type(object).__name__, ()):
            if is_older(release, gate.release) and any(_values(object, path.split("."))):
                yield gate


def _values(value: Any, path: list[str]) -> Iterator[Any]:
    """Yield the values at `path` in `value`.

    If there is a tuple on the path, yield the values of each of its items.
    """
    if isinstance(value, tuple):
        for item in value:
            yield from _values(item, path)
    elif not path:
        yield value
    elif value is not None:
        yield from _values(getattr(value, path[0]), path[1:])
