"""Creates a new cluster from the disk of one manager, which is then its only member.

Raft cannot continue safely without a majority. By starting a recovery, the operator confirms that
the other managers will not come back.

The surviving manager keeps its id, its state and all readable log entries, even if they are perhaps
not committed. A lost manager may have confirmed such an entry to a client, and losing a confirmed
write is worse than keeping an unconfirmed one.

The ids of the other managers are marked as removed. If such a manager comes back after all, it is
told that it was removed, and does no harm (Raft thesis 4.2.3, 6.4).

The result is a single snapshot with the state and the members. Its index is higher than the last
index in the log. The snapshot is saved completely or not at all. So after a crash in
`force_single_member`, the disk has either the old cluster or the new one.
"""

import contextlib
from collections.abc import Callable

import msgspec

from common.errors import Conflict
from manager.raft.errors import CleanupFailed
from manager.raft.log import RaftLog
from manager.raft.message import Configuration, Entry, EntryKind, HardState, Member, SnapshotMeta
from manager.raft.state_machine import StateMachine
from manager.raft.storage import FileStorage, PersistedState, Storage

# Number of log indexes that `salvage_log` skips, because the last entries of a corrupt log may be
# missing. Clients may have seen these indexes as version numbers, so they must not be used again.
_SKIPPED = 1 << 20


class LogSummary(msgspec.Struct, frozen=True):
    """A summary of a surviving manager's log.

    If several managers survived, the one with the highest (last_term, last_index) has the newest
    log.
    """

    term: int
    last_index: int
    last_term: int
    commit: int  # index of the last entry that is known to be committed
    tail: tuple[Entry, ...]  # all entries after `commit`
    members: tuple[Member, ...]  # members in the newest configuration, even if it is not committed


def summarize_log(log: RaftLog, term: int) -> LogSummary:
    """Return a summary of a log. `term` is the newest term that the member has seen."""
    return LogSummary(
        term=term,
        last_index=log.last_index,
        last_term=log.last_term,
        commit=log.commit,
        tail=log.slice(log.commit + 1, log.last_index),
        members=log.configuration.members,
    )


def single_member_config(configuration: Configuration, survivor: Member) -> Configuration:
    """Return `configuration` with `survivor` as its only member.

    All other members are marked as removed. Raises Conflict if `survivor` is not a member.
    """
    if configuration.find(survivor.id) is None:
        raise Conflict(
            "by its own log, this manager is not a member of the cluster, so it cannot continue "
            "alone: use another manager"
        )
    others = (member.id for member in configuration.members if member.id != survivor.id)
    alone = msgspec.structs.replace(survivor, learner=False)
    return Configuration((alone,), (*configuration.removed, *others))


async def force_single_member(
    disk: Storage, survivor: Member, machine: StateMachine, change: Callable[[], bytes]
) -> None:
    """Change the data on `disk` into a new cluster with `survivor` as the only member.

    No RaftNode may use the disk at the same time. `machine` must be empty, and has the new state
    afterwards. `change` is called when `machine` has the old state, and returns one more entry to
    apply, or b"".

    Raises ShoalError. After StorageFailed, the disk has either the old cluster or the new one.
    After any other error, it has the old one.
    """
    stored = await disk.load()
    log = _log(stored)
    configuration = single_member_config(log.configuration, survivor)
    await replay_log(disk, stored, machine)
    index = log.last_index + 1
    if data := change():
        machine.apply(index, data)
    term = max(stored.hard_state.term, log.last_term)
    meta = SnapshotMeta(index, term, configuration, 0, 0)
    # The next snapshot deletes old files that remain.
    with contextlib.suppress(CleanupFailed):
        await disk.save_snapshot(meta, machine.snapshot())


async def load_state(disk: Storage, machine: StateMachine) -> Configuration:
    """Load the state on `disk` into the empty `machine`. Return the newest configuration."""
    stored = await disk.load()
    await replay_log(disk, stored, machine)
    return _log(stored).configuration


async def salvage_log(
    damaged: FileStorage,
    fresh: Storage,
    survivor: Member,
    machine: StateMachine,
    change: Callable[[], bytes],
) -> int:
    """Copy the readable part of a `damaged` log to the empty disk `fresh`.

    The new cluster has `survivor` as its only member. Return the index of the last copied entry.
    The corrupt log is not changed. `change` is as for `force_single_member`. Raises ShoalError.
    """
    stored = await damaged.load_intact_prefix()
    log = _log(stored)
    configuration = single_member_config(log.configuration, survivor)
    await replay_log(damaged, stored, machine)
    term = max(stored.hard_state.term, log.last_term) + 1
    await fresh.load()
    await fresh.write(HardState(term, "", 0), ())
    meta = SnapshotMeta(log.last_index + _SKIPPED, term, configuration, 0, 0)
    if data := change():
        machine.apply(meta.index, data)
    await fresh.save_snapshot(meta, machine.snapshot())
    return log.last_index


def _log(stored: PersistedState) -> RaftLog:
    meta = stored.snapshot
    if meta is None:
        return RaftLog(entries=stored.entries)
    return RaftLog(meta.index, meta.term, meta.configuration, stored.entries)


async def replay_log(disk: Storage, stored: PersistedState, machine: StateMachine) -> None:
    """Load the state on `disk` into the empty `machine`, including uncommitted entries."""
    if stored.snapshot is not None:
        restoring = machine.begin_restore(stored.snapshot.index)
        await disk.load_snapshot_into(stored.snapshot, restoring)
        restoring.activate()
    for entry in stored.entries:
        if entry.kind is EntryKind.DATA:
            machine.apply(entry.index, entry.data)
