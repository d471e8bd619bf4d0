"""Refuses new fields in stored objects as long as a manager may not know them.

If a manager of an earlier release became leader, it would write objects without the fields that it
does not know, and their values would be lost. So the cluster works like a release that all managers
know (`Cluster.release`), and fields of later releases are refused. `manager/cluster_upgrade.py`
switches the cluster to a later release.
"""

from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from common.errors import Conflict, ShoalError
from common.model.access_control import Access
from common.model.base import Object
from common.model.cluster import Cluster
from common.model.extension_labels import UPGRADE
from common.model.node import Node, Role
from common.model.service import Service
from common.model.stack import Stack
from common.model.task import Task
from common.model.volume import VolumeRecord
from common.release_versions import is_older
from common.version import VERSION

# The release as which a cluster works once its upgrade is finalized.
NEWEST = "0.7.0"

# Possible values of the label shoal.upgrade.
AUTO, HOLD, FINISH = "auto", "hold", "finish"
# The release that FINISH is meant for. Leaders with 0.6.0 refuse unknown labels below `shoal.`.
FINISH_FOR = "x-shoal.finish_for"


class NewField(msgspec.Struct, frozen=True):
    """A stored field that the release before does not have. `path` has dots between structs.

    If the field is not used, its value is empty, 0 or None. `purpose` describes the use of the
    field for error messages, in the plural.
    """

    path: str
    release: str
    purpose: str


NEW_FIELDS: dict[type[Object], tuple[NewField, ...]] = {
    Access: (NewField("env_from", "0.7.0", "roles with --env-from"),),
    Stack: (
        NewField("inputs.approvals", "0.7.0", "approvals of stored values"),
        NewField("inputs.untrusted_paths", "0.7.0", "approvals of paths"),
        NewField("leftover", "0.7.0", "the variables of removed stacks"),
        NewField("inputs.build_digests", "0.7.0", "records of build arguments"),
        NewField("inputs.build_variables", "0.7.0", "records of the variables of builds"),
    ),
    VolumeRecord: (
        NewField("databases.distribution", "0.7.0", "the distributions of databases' files"),
        NewField("copies.measured_at", "0.7.0", "the times of volumes' sizes"),
        NewField("anonymous_path", "0.7.0", "kept anonymous volumes"),
    ),
    Service: (NewField("anonymous_volumes", "0.7.0", "kept anonymous volumes"),),
    Task: (NewField("keeps_volumes", "0.7.0", "kept anonymous volumes"),),
}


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
    for field in newer_fields(object, cluster.release):
        raise Conflict(
            f"{field.purpose} need release {field.release} on all managers, but the cluster still "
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


def newer_fields(object: Object, release: str) -> Iterator[NewField]:
    """Yield the fields that `object` uses and that were added after `release`."""
    for field in NEW_FIELDS.get(type(object), ()):
        if is_older(release, field.release) and any(_values(object, field.path.split("."))):
            yield field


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
