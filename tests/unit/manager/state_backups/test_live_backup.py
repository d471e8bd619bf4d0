"""Tests the backup of a store that is in use, and the key that encrypts it.

The backup has the state of a single moment.
"""

import io
import random
from collections.abc import Iterator

import pytest

from common.errors import Conflict
from common.model.cluster import Cluster
from common.model.service import Service
from common.state_backups.backup_file import BackupReader
from common.state_backups.backup_key import new_backup_key, parse_backup_key
from manager.state_backups.encryption_key import current_backup_key, ensure_backup_key
from manager.state_backups.online_backup import live_backup, throttle
from manager.store.store import Store
from tests.support import build
from tests.support.fakes.memory_proposer import START, LoopClock, memory_store

RNG = random.Random(5)


def new_key() -> str:
    return new_backup_key(RNG)


async def store_of(*services: str) -> Store:
    store = memory_store()
    objects = [build.cluster(), build.node("n1"), *map(build.service, services)]
    await store.update(lambda tx: [tx.put(item) for item in objects])
    return store


async def test_a_backup_contains_no_later_writes() -> None:
    store = await store_of("web", "db")
    key = await ensure_backup_key(store, new_key, rotate=False)
    before = store.digest()
    file = live_backup(store, "n1", 3, START, is_current=True)
    service = store.view().find(Service)[0]
    await store.update(lambda tx: tx.delete(Service, service.id))
    assert store.digest() != before

    reader = BackupReader(io.BytesIO(b"".join(file)), "FILE", parse_backup_key(key))
    restored = Store(LoopClock())
    restoring = restored.begin_restore(reader.summary.index)
    for piece in reader.read_state():
        restoring.add_chunk(piece)
    for _ in restoring.end():
        pass
    restoring.activate()
    assert restored.digest() == before
    summary = reader.summary
    assert (summary.node_id, summary.term, summary.index) == ("n1", 3, restored.version)
    assert summary.objects == {"cluster": 1, "node": 1, "service": 2}
    assert summary.cluster_id == restored.view().find(Cluster)[0].id


async def test_the_backup_key_changes_only_when_it_is_rotated() -> None:
    store = await store_of()
    with pytest.raises(Conflict, match="shoal swarm backup-key"):
        live_backup(store, "n1", 1, START, is_current=True)
    first = await ensure_backup_key(store, new_key, rotate=False)
    assert (
        await ensure_backup_key(store, new_key, rotate=False)
        == first
        == current_backup_key(store.view())
    )
    second = await ensure_backup_key(store, new_key, rotate=True)
    assert second == current_backup_key(store.view()) != first


def test_a_backup_pauses_for_other_threads() -> None:
    """Each part takes 1.6 ms in this test, and after 3 ms there is a pause."""
    clock = 0.0
    paused: list[float] = []

    def pieces() -> Iterator[bytes]:
        nonlocal clock
        for number in range(6):
            clock += 0.0016
            yield bytes([number])

    taken = list(throttle(pieces(), lambda: clock, paused.append))
    assert taken == [bytes([number]) for number in range(6)]
    assert len(paused) == 3
