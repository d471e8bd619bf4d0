"""Tests how a log is changed so that one manager continues the cluster alone."""

from pathlib import Path

import pytest

from common.clock import SystemClock
from common.errors import ShoalError
from manager.force_new_cluster import make_sole_member
from manager.manager import create_raft_log
from manager.raft.keyring import Keyring
from manager.raft.message import Entry, EntryKind, Member
from manager.raft.storage import FileStorage


async def test_a_log_with_an_unreadable_entry_is_not_changed(tmp_path: Path) -> None:
    survivor = Member("r1", "n1", "192.0.2.1:2377")
    keyring = Keyring(tmp_path / "keyring")
    directory = tmp_path / "raft"
    await create_raft_log(directory, survivor, keyring)
    disk = FileStorage(directory, "r1", keyring=keyring)
    before = await disk.load()
    entries = (*before.entries, Entry(2, 1, EntryKind.DATA, b"\xc1"))
    await disk.write(None, entries[1:])
    await disk.close()
    with pytest.raises(ShoalError, match="an entry of the log cannot be read"):
        await make_sole_member(
            FileStorage(directory, "r1", keyring=keyring), survivor, SystemClock()
        )
    disk = FileStorage(directory, "r1", keyring=keyring)
    assert (await disk.load()).entries == entries
    await disk.close()
