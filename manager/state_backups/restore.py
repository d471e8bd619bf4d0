"""Reads a backup, and writes its state to a new Raft log, with which a manager can start."""

from collections.abc import Generator, Iterator
from pathlib import Path
from typing import BinaryIO, TypeVar

import msgspec

from common.asyncio_tasks import read_in_thread
from common.errors import Invalid
from common.model.backups import BackupPlan
from common.model.cluster import Cluster
from common.model.node import Node
from common.release_versions import is_older
from common.state_backups.backup_file import BackupReader, BackupSummary
from common.state_backups.backup_key import parse_backup_key
from common.version import VERSION
from manager.raft.keyring import Keyring
from manager.raft.message import Configuration, HardState, Member, SnapshotMeta
from manager.raft.storage import FileStorage
from manager.state_backups.online_backup import throttle
from manager.state_backups.restored_state import build_restored_state
from manager.store import snapshot_codec
from manager.store.change import UnreadableEntry
from manager.store.tables import Tables
from manager.store.view import View

_SLICE_BYTES = 16 << 10  # maximum number of bytes of the state that are decoded without a break

T = TypeVar("T")


class StateBackup(msgspec.Struct, frozen=True):
    """The checked content of a backup."""

    summary: BackupSummary
    tables: Tables
    recovering: BackupPlan | None = None  # see `build_restored_state`

    @property
    def view(self) -> View:
        return View(self.tables, self.summary.index)

    @property
    def cluster(self) -> Cluster:
        return self.view.find(Cluster)[0]


def read_backup(file: BinaryIO, name: str, key: str) -> StateBackup:
    """Return the content of a backup. `name` is the name of `file` in error messages.

    This blocks, so call it in a thread. Raises Invalid, BackupTooNew, and Unauthorized for a wrong
    key.
    """
    reader = BackupReader(file, name, parse_backup_key(key))
    summary, decoder = reader.summary, snapshot_codec.SnapshotDecoder()
    if is_older(VERSION, summary.release):
        # The state may contain fields that this release does not know and would lose.
        raise Invalid(
            f"{name} was made by release {summary.release} of Shoal, and this is {VERSION}: "
            f"install release {summary.release} or later to restore it"
        )
    try:
        for piece in throttle(_slices(reader.read_state())):
            decoder.add_chunk(piece)
        tables = _finished(decoder.end())
    except UnreadableEntry as error:
        raise Invalid(f"{name} cannot be restored: {error}") from error
    if not len(tables.table(Cluster)):
        raise Invalid(f"{name} does not contain a cluster")
    return StateBackup(summary, tables)


def _slices(pieces: Iterator[bytes]) -> Iterator[memoryview]:
    for piece in pieces:
        view = memoryview(piece)
        for begin in range(0, len(view), _SLICE_BYTES):
            yield view[begin : begin + _SLICE_BYTES]


def _finished(steps: Generator[None, None, T]) -> T:
    """Run all `steps` with short breaks between them, and return their result."""
    result: list[T] = []

    def run() -> Iterator[None]:
        result.append((yield from steps))

    for _ in throttle(run()):
        pass
    return result[0]


async def create_log_from_backup(
    backup: StateBackup,
    manager: Node,
    member: Member,
    index: int,
    directory: Path,
    keyring: Keyring,
) -> None:
    """Create a Raft log in the empty `directory` that starts with the state of `backup`.

    `member` is the only Raft member, and `manager` is its node. `index` is the log index of the
    restored state. Raises StorageFailed.
    """
    steps = build_restored_state(backup.tables, manager, index, backup.recovering)
    tables = await read_in_thread(_finished, steps)
    lost = (node.manager_status for node in backup.view.find(Node))
    removed = tuple(status.raft_id for status in lost if status is not None and status.raft_id)
    term = backup.summary.term + 1
    disk = FileStorage(directory, member.id, keyring=keyring)
    try:
        await disk.load()
        await disk.write(HardState(term, "", 0), ())
        meta = SnapshotMeta(index, term, Configuration((member,), removed), 0, 0)
        await disk.save_snapshot(meta, snapshot_codec.encode_chunks(tables))
    finally:
        await disk.close()
