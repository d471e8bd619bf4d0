"""Tests the automatic backups of a manager."""

import datetime as dt
import io
import random
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from common.errors import Invalid
from common.model.cluster import Cluster
from common.state_backups.backup_file import BackupReader
from common.state_backups.backup_key import new_backup_key, parse_backup_key
from manager.api import cluster as api
from manager.state_backups import automatic_backups
from manager.state_backups.automatic_backups import LOOK_S, RETRY, AutomaticBackups
from manager.state_backups.encryption_key import ensure_backup_key
from manager.state_backups.schedule import (
    KEPT,
    backup_file_name,
    backup_interval,
    next_backup_at,
    parse_backup_time,
    sort_backup_names,
)
from manager.store.store import Store
from tests.support import build
from tests.support.fakes.memory_proposer import START, memory_store

pytestmark = pytest.mark.real_time  # files are written in threads

DAY = dt.timedelta(days=1)
RNG = random.Random(7)


class Clock:
    def __init__(self) -> None:
        self.time = START

    def now(self) -> dt.datetime:
        return self.time


class World:
    """A manager whose cluster wants a backup each day."""

    def __init__(self, directory: Path, store: Store) -> None:
        self.directory = directory / "backups"
        self.store = store
        self.clock = Clock()
        self.copies = self.started()

    @classmethod
    async def make(cls, directory: Path) -> "World":
        store = memory_store()
        cluster = build.cluster()
        spec = replace(cluster.spec, labels={"shoal.backup": "24h"})
        await store.update(lambda tx: tx.put(replace(cluster, spec=spec)))
        return cls(directory, store)

    def started(self) -> AutomaticBackups:
        async def catch_up() -> None: ...

        raft = SimpleNamespace(status=SimpleNamespace(term=1))
        manager: Any = SimpleNamespace(store=self.store, node_id="n1", raft=raft, catch_up=catch_up)
        return AutomaticBackups(manager, self.directory, self.clock)

    async def new_key(self) -> str:
        return await ensure_backup_key(self.store, lambda: new_backup_key(RNG), rotate=True)

    @property
    def names(self) -> list[str]:
        return sorted(path.name for path in self.directory.iterdir())


def _unreadable(_: BackupReader) -> Iterator[bytes]:
    raise Invalid("the disk changed it")


async def test_the_newest_backups_are_kept_and_can_be_read(tmp_path: Path) -> None:
    world = await World.make(tmp_path)
    key = parse_backup_key(await world.new_key())
    for _ in range(KEPT + 2):
        assert await world.copies.create_if_due() == 0.0
        assert world.copies.checked_at == world.clock.time
        assert await world.copies.create_if_due() == LOOK_S  # the next backup is due tomorrow
        world.clock.time += DAY
    assert world.names == [backup_file_name(START + day * DAY) for day in range(2, KEPT + 2)]
    for path in world.directory.iterdir():
        assert BackupReader(io.BytesIO(path.read_bytes()), path.name, key).verify()
        assert path.stat().st_mode & 0o777 == 0o600


async def test_the_newest_backup_is_checked_after_a_restart(tmp_path: Path) -> None:
    world = await World.make(tmp_path)
    await world.new_key()
    await world.copies.create_if_due()
    world.clock.time += DAY / 2
    copies = world.started()
    assert await copies.create_if_due() == LOOK_S
    assert copies.checked_at == START

    path = world.directory / backup_file_name(START)
    path.write_bytes(path.read_bytes()[:-100])
    copies = world.started()
    assert await copies.create_if_due() == 0.0
    assert copies.checked_at == world.clock.time  # another backup was made at once


async def test_a_new_backup_key_causes_a_new_backup(tmp_path: Path) -> None:
    world = await World.make(tmp_path)
    await world.new_key()
    await world.copies.create_if_due()
    await world.new_key()
    world.clock.time += dt.timedelta(seconds=1)
    assert await world.copies.create_if_due() == 0.0
    assert len(world.names) == 2


@pytest.mark.parametrize("jump", [-1000 * DAY, 1000 * DAY])
async def test_a_new_backup_is_kept_after_a_change_of_the_clock(
    tmp_path: Path, jump: dt.timedelta
) -> None:
    world = await World.make(tmp_path)
    await world.new_key()
    for _ in range(KEPT):
        await world.copies.create_if_due()
        world.clock.time += DAY
    world.clock.time += jump
    assert await world.copies.create_if_due() == 0.0
    assert backup_file_name(world.clock.time) in world.names
    assert len(world.names) == KEPT
    copies = world.started()
    assert await copies.create_if_due() == LOOK_S
    assert copies.checked_at == world.clock.time


async def test_the_manager_continues_if_the_directory_of_its_backups_cannot_be_used(
    tmp_path: Path,
) -> None:
    world = await World.make(tmp_path)
    await world.new_key()
    world.directory.write_text("")
    assert await world.copies.create_if_due() == 0.0
    assert await world.copies.create_if_due() == RETRY.total_seconds()
    world.directory.unlink()
    world.clock.time += RETRY
    await world.copies.create_if_due()
    assert world.names == [backup_file_name(world.clock.time)]


async def test_a_key_that_changes_during_the_first_check_causes_a_new_backup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = await World.make(tmp_path)
    await world.new_key()
    await world.copies.create_if_due()
    copies, read = world.started(), automatic_backups._in_steps

    async def slowly(work: Iterator[object]) -> None:
        await read(work)
        monkeypatch.undo()
        await world.new_key()

    monkeypatch.setattr(automatic_backups, "_in_steps", slowly)
    assert await copies.create_if_due() == LOOK_S
    world.clock.time += dt.timedelta(seconds=1)
    assert await copies.create_if_due() == 0.0
    assert len(world.names) == 2


async def test_a_failed_backup_with_a_new_key_is_repeated_soon(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Until then, the newest backup needs the old key."""
    world = await World.make(tmp_path)
    await world.new_key()
    await world.copies.create_if_due()
    await world.new_key()
    with monkeypatch.context() as patch:
        patch.setattr(BackupReader, "read_state", _unreadable)
        await world.copies.create_if_due()
    assert len(world.names) == 1
    assert await world.copies.create_if_due() == RETRY.total_seconds()
    world.clock.time += RETRY
    assert await world.copies.create_if_due() == 0.0
    assert len(world.names) == 2
    assert await world.copies.create_if_due() == LOOK_S


async def test_a_failed_backup_leaves_no_file_and_is_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = await World.make(tmp_path)
    assert await world.copies.create_if_due() == 0.0  # there is no key for backups yet
    assert world.copies.checked_at is None
    assert await world.copies.create_if_due() == RETRY.total_seconds()

    await world.new_key()
    with monkeypatch.context() as patch:
        patch.setattr(BackupReader, "read_state", _unreadable)
        await world.copies.create_if_due()
    assert (world.names, world.copies.checked_at) == ([], None)
    world.clock.time += RETRY
    await world.copies.create_if_due()
    assert world.names == [backup_file_name(world.clock.time)]


async def test_without_an_interval_there_are_no_backups(tmp_path: Path) -> None:
    store = memory_store()
    await store.update(lambda tx: tx.put(build.cluster()))
    world = World(tmp_path, store)
    assert await world.copies.create_if_due() == LOOK_S
    assert not world.directory.exists()


@pytest.mark.parametrize(("text", "is_known"), [("0", True), ("24h", True), ("1s", False)])
def test_a_backup_interval_below_a_minute_is_refused(text: str, is_known: bool) -> None:
    spec = replace(build.cluster().spec, labels={"shoal.backup": text})
    if is_known:
        api.validate_cluster_spec(spec)
    else:
        with pytest.raises(Invalid, match="use 1m or more"):
            api.validate_cluster_spec(spec)


async def test_the_backup_interval_0_means_no_backups() -> None:
    store = memory_store()
    cluster: Cluster = build.cluster()
    spec = replace(cluster.spec, labels={"shoal.backup": "0"})
    await store.update(lambda tx: tx.put(replace(cluster, spec=spec)))
    assert backup_interval(store.view()) is None


def test_the_next_backup_is_due_after_one_interval_or_now_if_the_clock_was_wrong() -> None:
    assert next_backup_at(None, DAY, START) == START
    assert next_backup_at(START, DAY, START) == START + DAY
    assert next_backup_at(START + 1000 * DAY, DAY, START) == START


def test_the_names_of_backups_contain_their_time() -> None:
    assert parse_backup_time(backup_file_name(START)) == START
    assert parse_backup_time("notes.txt") is None
    names = [backup_file_name(START + day * DAY) for day in range(9)]
    assert sort_backup_names([*names[::-1], "notes.txt"], START + 9 * DAY) == names


async def test_backups_that_were_turned_off_report_no_age(tmp_path: Path) -> None:
    world = await World.make(tmp_path)
    await world.new_key()
    await world.copies.create_if_due()
    (cluster,) = world.store.view().find(Cluster)
    off = replace(cluster, spec=replace(cluster.spec, labels={}))
    await world.store.update(lambda tx: tx.put(off))
    await world.copies.create_if_due()
    assert world.copies.checked_at is None


@pytest.mark.parametrize("interval", ["24h", "0"])
async def test_a_failed_backup_is_a_warning_until_one_works_or_none_is_wanted(
    tmp_path: Path, interval: str
) -> None:
    world = await World.make(tmp_path)
    await world.new_key()
    world.directory.touch()
    await world.copies.create_if_due()
    (warning,) = world.copies.warnings
    assert f"cannot write the cluster's backup to {world.directory}" in warning

    world.directory.unlink()
    world.clock.time += RETRY
    (cluster,) = world.store.view().find(Cluster)
    spec = replace(cluster.spec, labels={"shoal.backup": interval})
    await world.store.update(lambda tx: tx.put(replace(cluster, spec=spec)))
    await world.copies.create_if_due()
    assert not world.copies.warnings
