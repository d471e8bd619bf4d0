"""Applies what a node reports of a volume to its record, and decides which mark the node gets."""

from collections.abc import Container

from msgspec.structs import replace

from common.model.node import Node, NodeState
from common.model.service import Service
from common.model.volume import CopyState, VolumeCopy, VolumeRecord, original_volume_name
from common.protocol.local_volumes import ReportedVolume, VolumeCopyMetadata
from manager.queries import nodes
from manager.specs.local_volumes import PER_NODE
from manager.store.view import Tx, View
from manager.volume_rules import consumers, member_volumes, record_updates, records, sharing
from manager.volume_rules.record_updates import AWAY, LEFT, OLD, USED
from manager.volume_rules.sharing import SharingMode

FOUND, MOUNTED = CopyState.FOUND, CopyState.MOUNTED


def apply_report(
    view: View,
    node: Node,
    name: str,
    reported: ReportedVolume | None,
    *,
    was_away: bool,
    connected: Container[str],
) -> VolumeRecord:
    """Return the record of the volume `name`, now that `node` has it as `reported`, or lacks it.

    `was_away`: this is from the node's hello, so its disk may be another one. Otherwise, a user has
    deleted what is missing. `connected` has the ids of the nodes that have a session.
    """
    record = records.get(view, name)
    mark = reported.mark if reported is not None and reported.mark else VolumeCopyMetadata()
    has_marks = not mark.is_unreadable  # a damaged file is no reason to stop a database
    # After the backup of a restored cluster, the volume may have been removed and created again.
    is_later = mark.node_id == node.id and mark.generation > record.generation
    if mark.volume != name or not (record.key in ("", mark.key) or is_later):
        is_used = mark.is_kept or bool(mark.generation)
        mark = VolumeCopyMetadata(is_kept=is_used and mark.volume in ("", name))
    record = _rejoined(view, record, node, mark, connected)
    copy = record.find_copy(node.id)
    if copy is not None and copy.state is USED and _is_arriving(view, name, node):
        return record
    is_replaced = has_marks and copy is not None and mark.generation < copy.generation
    if copy is not None and (reported is None or (is_replaced and copy.state is USED)):
        record = _gone(view, record, copy, was_away=was_away)
    if reported is not None:
        record = _adopted(view, _present(record, node, reported, mark, was_away=was_away))
        record = _without_replaced_member(view, record, node)
    return record


def store_record(tx: Tx, node: Node, record: VolumeRecord) -> None:
    """Store a result of `apply_report`, and stop tasks that turn out to have the wrong files."""
    before = records.get(tx, record.id)
    records.put(tx, record)
    old, new = before.find_copy(node.id), record.find_copy(node.id)
    is_lost = new is not None and new.is_lost and not (old is not None and old.is_lost)
    if is_lost or (record.is_outdated and not before.is_outdated):
        record_updates.stop_misplaced_tasks(tx, record.id, is_chosen=False)


def _is_arriving(view: View, name: str, node: Node) -> bool:
    """Whether a move or restore is about to put the files of the volume on `node`."""
    moves = (service.volume_move for service in view.find(Service, moved_volume=name))
    return any(m is not None and (m.state, m.destination) == ("placing", node.id) for m in moves)


def _rejoined(
    view: View,
    record: VolumeRecord,
    node: Node,
    mark: VolumeCopyMetadata,
    connected: Container[str],
) -> VolumeRecord:
    """Give `node` the copy that it had under an earlier id. A clone of a machine gets none."""
    copy, old = record.find_copy(mark.node_id), view.get(Node, mark.node_id)
    if copy is None or mark.node_id == node.id or mark.node_id in connected:
        return record
    if (
        old
        and old.status.state is not NodeState.DOWN
        and copy.hostname != nodes.hostname_or_id(node)
    ):
        return record
    # The user has chosen it already.
    if any(one.node_id == node.id for one in record.copies_in_state(USED)):
        return records.without_copy(record, mark.node_id)
    copy = replace(copy, node_id=node.id, hostname=nodes.hostname_or_id(node))
    record = records.with_copy(records.without_copy(record, mark.node_id), copy)
    return replace(record, home=node.id) if record.home == mark.node_id else record


def _gone(view: View, record: VolumeRecord, copy: VolumeCopy, *, was_away: bool) -> VolumeRecord:
    if was_away and record.is_outdated and copy.generation == record.latest:
        copy = replace(copy, state=USED)  # it had the newest files, so their loss counts
    if copy.state is not USED:
        return records.without_copy(record, copy.node_id)
    if copy.is_missing:
        return record
    # Who stops the services first, and deletes the volume then, wants to start empty.
    services = consumers.services_mounting(view, record.id)
    is_needed = any(
        consumers.consumer_name(s) in copy.users and consumers.needs_volume(view, s, record.id)
        for s in services
    )
    if was_away or is_needed or copy.is_lost:
        return records.with_copy(record, replace(copy, is_missing=True, is_lost=True))
    if len(record.copies_in_state(USED)) > 1 and copy.node_id != record.home:
        return records.without_copy(record, copy.node_id)
    return records.with_copy(record, replace(copy, is_missing=True, generation=0))


def _present(
    record: VolumeRecord,
    node: Node,
    reported: ReportedVolume,
    mark: VolumeCopyMetadata,
    *,
    was_away: bool,
) -> VolumeRecord:
    copy = record.find_copy(node.id)
    if copy is None or (copy.state is MOUNTED) == reported.is_plain:
        state = OLD if mark.latest > mark.generation else FOUND
        if (
            state is FOUND
            and was_away
            and (mark.is_kept or mark.generation)
            and record.copies_in_state(USED)
        ):
            state = LEFT  # tasks have used it of which a restored cluster knows nothing
        state = state if reported.is_plain else MOUNTED
        copy = VolumeCopy(node_id=node.id, state=state)
    if copy.is_lost and copy.generation:
        copy = replace(copy, is_lost=mark.generation < copy.generation)
    elif copy.is_lost and copy.is_missing and was_away:  # its disk is back
        copy = replace(copy, is_lost=False)
    if copy.state is not USED or (mark.generation >= record.generation and not copy.is_lost):
        copy = replace(copy, generation=mark.generation)
    if copy.state is AWAY and was_away:
        # It may have been written since it was measured, and the user chooses by that time.
        copy = replace(copy, state=LEFT, size=-1, changed_at=0.0)
    copy = replace(
        copy, hostname=nodes.hostname_or_id(node), is_missing=False, stack=reported.stack
    )
    copy = replace(copy, backup=reported.backup)
    record = replace(records.with_copy(record, copy), key=record.key or mark.key)
    if mark.latest > record.generation:
        record = replace(record, latest=max(record.latest, mark.latest))
    return record


def _without_replaced_member(view: View, record: VolumeRecord, node: Node) -> VolumeRecord:
    """Keep a member from using its given-up files, if their machine was removed and joins again."""
    copy = record.find_copy(node.id)
    if copy is None or copy.state is not FOUND or not 0 < copy.generation < record.generation:
        return record
    if member_volumes.find(view, record.id) is None:
        return record
    return records.with_copy(record, replace(copy, state=OLD))


def _adopted(view: View, record: VolumeRecord) -> VolumeRecord:
    """Believe the marks of a volume that the cluster has not used, if its newest copy is there."""
    is_there = any(copy.generation == record.latest for copy in record.copies)
    if not record.is_outdated or record.copies_in_state(USED) or not is_there:
        return record
    # The loss of a copy that is only FOUND would not be reported.
    newest = USED if consumers.services_mounting(view, record.id) else FOUND
    for copy in record.copies_in_state(FOUND, OLD):
        if copy.generation:
            state = newest if copy.generation == record.latest else OLD
            record = records.with_copy(record, replace(copy, state=state))
            record = replace(record, home=copy.node_id) if state is USED else record
    return replace(record, generation=record.latest, latest=0)


def desired_copy_metadata(view: View, node: Node, reported: ReportedVolume) -> VolumeCopyMetadata:
    """Return the mark that `node` should store with a volume. An empty one is as good as none."""
    record, mark = records.get(view, reported.name), reported.mark or VolumeCopyMetadata()
    copy = record.find_copy(node.id)
    is_kept = copy is not None and is_copy_needed(view, record, copy)
    is_kept |= _is_chosen(view, record.id, node)
    if copy is None or copy.state in (FOUND, MOUNTED) or copy.is_lost or record.is_outdated:
        return replace(mark, is_kept=is_kept)
    return VolumeCopyMetadata(
        is_kept=is_kept,
        volume=record.id,
        key=record.key,
        node_id=node.id,
        generation=record.generation if copy.state is USED else copy.generation,
        latest=record.generation,
    )


def _is_chosen(view: View, name: str, node: Node) -> bool:
    """Whether a restore or its undoing is about to give the copy `name` the name of its volume."""
    moves = (
        service.volume_move
        for service in view.find(Service, moved_volume=original_volume_name(name))
    )
    return any(s.new_name == name for m in moves if m and m.destination == node.id for s in m.swaps)


def is_copy_needed(view: View, record: VolumeRecord, copy: VolumeCopy) -> bool:
    """Whether an existing service needs `copy`, or the user may still have to choose it."""
    services = consumers.services_mounting(view, record.id, view.get(Node, copy.node_id))
    if not services:
        return False
    # Keep a volume with driver options: after a prune, Shoal would create it again without them.
    if copy.state in (USED, LEFT, AWAY, MOUNTED) or record.is_outdated:
        return True
    if any(sharing.sharing_mode(view, service, record) is SharingMode.EACH for service in services):
        return True
    if any(sharing.policy_label(service) == PER_NODE for service in services):
        return True  # also while it has only one replica
    used = record.copies_in_state(USED)
    # `why` offers it in the place of a lost copy, or of that of the node's earlier id.
    return any(one.is_lost or one.hostname == copy.hostname for one in used) or (
        copy.state is FOUND and not used
    )
