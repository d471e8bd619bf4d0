"""Records whose certificates are refused although they have not expired. Does no I/O.

`Cluster.removed_nodes` has the id of each removed node, and ID/manager for each former manager.
If that manager was dropped by `--force-new-cluster`, there is ID/lost, too. After a restore, there
is only ID/lost, which refuses nothing. Managers of earlier releases keep and expire all of these
entries, but use only the plain ids.

The entry /issued refuses nothing either. It lasts as long as the certificates from before their
lifetime was shortened, and no new entry ends before it.
"""

import datetime as dt

from msgspec.structs import replace

from common.model.cluster import Cluster
from common.model.node import Node, Role
from common.protocol.dispatcher import RevokedNodes
from manager.ca.certificates import BACK_DATE, NODE_LIFE, ROOT_LIFE
from manager.store.view import View

# After the certificate of a removed node has expired, the node is refused for this time, because
# clocks may differ. Swarm uses the same value.
EXPIRY_MARGIN = dt.timedelta(days=7)
_AS_MANAGER = "/manager"
_LOST = "/lost"
_ISSUED = "/issued"


def revoke_removed_node(cluster: Cluster, node_id: str, now: dt.datetime) -> Cluster:
    """Return `cluster` with all certificates of the node revoked."""
    return _with_entry(cluster, node_id, now)


def revoke_demoted_manager(cluster: Cluster, node_id: str, now: dt.datetime) -> Cluster:
    """Return `cluster` with the node's certificates revoked for everything that managers do."""
    return _with_entry(cluster, node_id + _AS_MANAGER, now)


def revoke_lost_manager(cluster: Cluster, node_id: str, now: dt.datetime) -> Cluster:
    """Like `revoke_demoted_manager`, for a manager dropped without a majority's consent."""
    return _with_entry(revoke_demoted_manager(cluster, node_id, now), node_id + _LOST, now)


def mark_manager_replaced(cluster: Cluster, node_id: str, now: dt.datetime) -> Cluster:
    """Return `cluster` with the record that a restored manager has taken this manager's place.

    Nothing is revoked, so that workers can return to the old cluster if the restored one is off.
    """
    return _with_entry(cluster, node_id + _LOST, now)


def has_left_raft(cluster: Cluster, node_id: str) -> bool:
    """Whether the node is known to be removed or demoted, and not just lost."""
    entries = cluster.removed_nodes
    return node_id in entries or (was_manager(cluster, node_id) and node_id + _LOST not in entries)


def clear_demotion(cluster: Cluster, node_id: str) -> Cluster:
    """Return `cluster` without the record that the node is a former manager."""
    entries = dict(cluster.removed_nodes)
    for kind in (_AS_MANAGER, _LOST):
        entries.pop(node_id + kind, None)
    return replace(cluster, removed_nodes=entries)


def was_manager(cluster: Cluster, node_id: str) -> bool:
    return any(node_id + kind in cluster.removed_nodes for kind in (_AS_MANAGER, _LOST))


def record_old_cert_lifetime(cluster: Cluster, before: Cluster, now: dt.datetime) -> Cluster:
    """Return `cluster` with a record of longer certificates that were issued `before` a change."""
    if _life(cluster) >= _life(before):
        return cluster
    return replace(cluster, removed_nodes=_with_entry(before, _ISSUED, now).removed_nodes)


def _with_entry(cluster: Cluster, key: str, now: dt.datetime) -> Cluster:
    until = now + _life(cluster) + EXPIRY_MARGIN
    if earlier := cluster.removed_nodes.get(_ISSUED):
        until = max(until, dt.datetime.fromisoformat(earlier))
    return replace(cluster, removed_nodes=cluster.removed_nodes | {key: until.isoformat()})


def _life(cluster: Cluster) -> dt.timedelta:
    # The node's certificate may be from a time when `node_cert_expiry` still had its default.
    life = max(dt.timedelta(microseconds=cluster.spec.ca_config.node_cert_expiry / 1000), NODE_LIFE)
    if _is_external(cluster):  # such an authority chooses the lifetime itself
        life = max(life, ROOT_LIFE)
    return life


def _is_external(cluster: Cluster) -> bool:
    return bool(cluster.spec.ca_config.external_cas) or not cluster.root_ca.key


def revocation_list(view: View, now: dt.datetime) -> RevokedNodes:
    """Return the list of revoked certificates that the leader sends to all nodes."""
    cluster = next(iter(view.find(Cluster)), None)
    if cluster is None or not cluster.removed_nodes:
        return RevokedNodes()
    removed, demoted = set(), set()
    for key in cluster.removed_nodes:
        node_id = key.partition("/")[0]
        if node_id == key:
            removed.add(node_id)
        elif key.endswith((_LOST, _ISSUED)):
            continue
        # A leader of an earlier release leaves the entry when it promotes the node again.
        elif (node := view.get(Node, node_id)) is None or node.role is not Role.MANAGER:
            demoted.add(node_id)
    # It is unknown how long before their issue the certificates of external authorities begin.
    is_external = _is_external(cluster)
    return RevokedNodes(
        removed=tuple(sorted(removed)),
        demoted=tuple(sorted(demoted - removed)),
        newest_start=(now if is_external else now - BACK_DATE).timestamp(),
    )
