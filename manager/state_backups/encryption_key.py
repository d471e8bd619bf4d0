"""Manages the key that encrypts the cluster's backups. The cluster object contains this key."""

from collections.abc import Callable

from msgspec.structs import replace

from common.errors import Conflict, Unavailable
from common.model.cluster import Cluster
from manager.store.store import Store, Tx, View


async def ensure_backup_key(store: Store, new_key: Callable[[], str], *, rotate: bool) -> str:
    """Return the cluster's backup key. If there is none, or with `rotate`, create a new one."""

    def write(tx: Tx) -> str:
        cluster = _cluster(tx)
        if cluster.backup_key and not rotate:
            return cluster.backup_key
        return tx.put(replace(cluster, backup_key=new_key())).backup_key

    # A manager without a leader still writes backups, so it has to show their key.
    if not rotate and (key := _cluster(store.view()).backup_key):
        return key
    return await store.update(write)


def current_backup_key(view: View) -> str:
    """Return the cluster's backup key. Raises Unavailable, or Conflict if there is no key."""
    if key := _cluster(view).backup_key:
        return key
    raise Conflict(
        "this cluster has no backup key yet: run `shoal swarm backup-key` once, and keep the key "
        "that it shows. Without it no backup can be read"
    )


def _cluster(view: View) -> Cluster:
    for cluster in view.find(Cluster):
        return cluster
    raise Unavailable("this manager does not have the cluster's state yet; try again in a moment")
