"""Tests what a manager takes from a Raft log that has lost its last entries."""

import random
from pathlib import Path

import pytest
from msgspec.structs import replace

from common.model.cluster import Cluster, EncryptionConfig
from manager.force_new_cluster import load_stored_state
from manager.raft.keyring import key_wrapper_for, new_unlock_key
from manager.raft.storage import FileStorage
from node.membership.credentials.identity import IdentityFiles
from node.membership.force_new_cluster import salvage_raft_log
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock
from tests.unit.node.membership.stored_state import STATE, write_log

pytestmark = pytest.mark.real_time

OLD, NEW = (new_unlock_key(random.Random(seed)) for seed in (1, 2))


@pytest.mark.parametrize(
    ("in_log", "in_keyring", "version", "kept"),
    [(OLD, NEW, 50, NEW), ("", NEW, 50, NEW), (OLD, "", 50, ""), (NEW, OLD, 0, NEW)],
    ids=["rotated", "locked", "unlocked", "not applied yet"],
)
async def test_the_newest_unlock_key_stays(
    tmp_path: Path, in_log: str, in_keyring: str, version: int, kept: str
) -> None:
    files, cluster = IdentityFiles(tmp_path), build.cluster()
    files.keyring.set_wrapper(key_wrapper_for(in_keyring), version)
    encryption = EncryptionConfig(auto_lock_managers=bool(in_log))
    spec = replace(cluster.spec, encryption_config=encryption)
    await write_log(files, STATE, replace(cluster, spec=spec, unlock_key=in_log))
    await salvage_raft_log(files, STATE, LoopClock())
    disk = FileStorage(files.raft_directory, STATE.raft_id, keyring=files.keyring)
    (cluster,) = (await load_stored_state(disk, LoopClock())).find(Cluster)
    assert cluster.unlock_key == kept
    assert cluster.spec.encryption_config.auto_lock_managers == bool(kept)
