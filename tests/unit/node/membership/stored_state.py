"""Writes the state of a cluster as a backup, or as a Raft log."""

import datetime as dt
import io
import random

from common.model.cluster import Cluster
from common.state_backups.backup_key import new_backup_key
from manager.raft.message import Configuration, HardState, Member, SnapshotMeta
from manager.raft.storage import FileStorage
from manager.state_backups.encryption_key import ensure_backup_key
from manager.state_backups.online_backup import live_backup
from manager.state_backups.restore import StateBackup, read_backup
from node.membership.credentials.identity import IdentityFiles, NodeIdentity
from tests.support import build
from tests.support.fakes.memory_proposer import memory_store

NOW = dt.datetime.now(dt.UTC)
STATE = NodeIdentity(
    node_id="new", cluster_id="c1", address="192.0.2.9:2377", listen="0.0.0.0:2377",
    data_address="192.0.2.9", raft_id="r9",
)  # fmt: skip


async def write_log(files: IdentityFiles, state: NodeIdentity, cluster: Cluster) -> None:
    store = memory_store()
    await store.update(lambda tx: tx.put(cluster))
    disk = FileStorage(files.raft_directory, state.raft_id, keyring=files.keyring)
    await disk.load()
    await disk.write(HardState(1, "", 0), ())
    members = Configuration((Member(state.raft_id, state.node_id, state.address),), ())
    await disk.save_snapshot(SnapshotMeta(store.version, 1, members, 0, 0), store.snapshot())
    await disk.close()


async def backup() -> StateBackup:
    store = memory_store()
    objects = (build.cluster(), build.node("n1"), build.service("web"))
    await store.update(lambda tx: [tx.put(item) for item in objects])
    key = await ensure_backup_key(store, lambda: new_backup_key(random.Random(1)), rotate=False)
    file = live_backup(store, "n1", 1, NOW, is_current=True)
    return read_backup(io.BytesIO(b"".join(file)), "FILE", key)
