"""Guards the files that a restore has left on a silent node, until the user gives them up.

They are the only copy of all that was written after the backup.
"""

import datetime as dt
from collections.abc import Sequence

from msgspec.structs import replace

from common.model.node import Node
from common.model.remedy import OR, Remedy, command
from common.model.volume import CopyState, NewerWrites, VolumeCopy, VolumeRecord
from manager.queries import nodes
from manager.store.view import Tx, View
from manager.volume_rules import records

_GUIDE = "docs/guides/lost-machine.md"


def note_restore(
    tx: Tx, volume: str, node_id: str, backup_at: dt.datetime | None, now: dt.datetime
) -> None:
    """Store what a restore lacks of the copy on its old home, if that is silent."""
    record = records.get(tx, volume)
    copy = record.find_copy(node_id)
    if copy is not None and not copy.is_lost and not nodes.is_ready(tx, node_id):
        writes = NewerWrites(since=backup_at, until=now)
        records.put(tx, records.with_copy(record, replace(copy, newer_writes=writes)))


def give_up(tx: Tx, volume: str, node: str) -> bool:
    """Stop guarding the copy on the node with this name or id. Return whether there was one."""
    record = records.get(tx, volume)
    for copy in of_record(record):
        if node and node.lower() in (copy.node_id, copy.hostname.lower()):
            old = replace(copy, state=CopyState.OLD, newer_writes=None)
            records.put(tx, records.with_copy(record, old))
            return True
    return False


def is_newer(copy: VolumeCopy) -> bool:
    is_left = copy.state in (CopyState.AWAY, CopyState.LEFT)
    return is_left and copy.newer_writes is not None and not copy.is_missing


def is_unchanged(copy: VolumeCopy) -> bool:
    """Whether the node of `copy` is back, and has found no file that is newer than the backup.

    That ends the warning, but not the guard, because programs can set the time of a file.
    """
    writes = copy.newer_writes
    if copy.state is not CopyState.LEFT or writes is None or writes.since is None:
        return False
    is_measured = copy.size == 0 or copy.changed_at > 0
    return is_measured and copy.changed_at < writes.since.timestamp()


def of_record(record: VolumeRecord) -> list[VolumeCopy]:
    return list(filter(is_newer, record.copies))


def on_node(view: View, node_id: str) -> dict[str, VolumeCopy]:
    """Return the guarded copies of a node, by their volumes."""
    return {
        record.id: copy
        for record in records.list_on_node(view, node_id)
        for copy in of_record(record)
        if copy.node_id == node_id
    }


def describe(volume: str, copy: VolumeCopy) -> str:
    """Return which writes only `copy` has. Nobody knows when a silent node took its last one."""
    writes = copy.newer_writes
    assert writes is not None
    backup = f"the backup of {format_time(writes.since)}" if writes.since else "the backup"
    return (
        f"only {copy.hostname} has what was written to {volume} between {backup} and the restore "
        f"at {format_time(writes.until)}"
    )


def rescue_remedy(view: View, copy: VolumeCopy) -> str:
    how = f"copy what you need from its files, as in {_GUIDE}"
    if view.get(Node, copy.node_id) is None:
        return f"keep the disk of {copy.hostname}, and {how}"
    if nodes.is_ready(view, copy.node_id):
        return f"on {copy.hostname}, {how}"
    return f"when {copy.hostname} runs again, {how}"


def headline(copy: VolumeCopy, volumes: Sequence[str]) -> str:
    """Return what follows the name of the node in a warning about all `volumes`."""
    has = "may have" if copy.state is CopyState.AWAY else "has"
    return f"{has} newer files than the restored backups of {', '.join(volumes)}"


def rescue_or_forget(view: View, copy: VolumeCopy, volumes: Sequence[str]) -> Remedy:
    return rescue_remedy(view, copy) + OR + "give them up: " + forget_command(view, copy, *volumes)


def forget_command(view: View, copy: VolumeCopy, *volumes: str) -> Remedy:
    node = nodes.unique_name_or_id(view, copy.node_id)
    return command("volume", "forget", "--from", node, *volumes)


def format_time(moment: dt.datetime) -> str:
    return f"{moment.astimezone(dt.UTC):%Y-%m-%d %H:%M} UTC"
