"""Writes the state of a cluster as a backup, or as a Raft log."""

import datetime as dt
import io
import random

from common.backup.backup_key import new_backup_key
from common.model.cluster import Cluster
from manager.backup.key import make_key
from manager.backup.live import live_backup
from manager.backup.restore import Backup, read_backup
from manager.raft.message import Configuration, HardState, Member, SnapshotMeta
from manager.raft.storage import FileDisk
from node.membership.credentials.identity import IdentityFiles, NodeIdentity
from tests.support import build
from tests.support.memory_proposer import memory_store

NOW = dt.datetime.now(dt.UTC)
STATE = NodeIdentity(
    node_id="new", cluster_id="c1", address="192.0.2.9:2377", listen="0.0.0.0:2377",
    data_address="192.0.2.9", raft_id="r9",
)  # fmt: skip


async def write_log(files: IdentityFiles, state: NodeIdentity, cluster: Cluster) -> None:
    store = memory_store()
    await store.update(lambda tx: tx.put(cluster))
    disk = FileDisk(files.raft_directory, state.raft_id, keyring=files.keyring)
    await disk.load()
    await disk.write(HardState(1, "", 0), ())
    members = Configuration((Member(state.raft_id, state.node_id, state.address),), ())
    await disk.save_snapshot(SnapshotMeta(store.version, 1, members, 0, 0), store.snapshot())
    await disk.close()


async def backup() -> Backup:
    store = memory_store()
    objects = (build.cluster(), build.node("n1"), build.service("web"))
    await store.update(lambda tx: [tx.put(item) for item in objects])
    key = await make_key(store, lambda: new_backup_key(random.Random(1)), rotate=False)
    file = live_backup(store, "n1", 1, NOW, is_current=True)
    return read_backup(io.BytesIO(b"".join(file)), "FILE", key)
