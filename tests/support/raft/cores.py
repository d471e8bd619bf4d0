"""Runs several Raft cores without clocks or asyncio tasks. The test delivers their messages."""

import random
from collections.abc import Callable, Iterable

from manager.raft.config import RaftConfig
from manager.raft.core import Raft
from manager.raft.leader_state import SnapshotChunkRequest
from manager.raft.log import RaftLog
from manager.raft.message import (
    AnyMessage,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    SnapshotChunk,
    encode_configuration,
)
from manager.raft.pending_work import PendingWork, Role
from tests.support.raft.world import member

CONFIG = RaftConfig()


def core(
    member_id: str = "a",
    members: str = "abc",
    terms: Iterable[int] = (),
    *,
    hard_state: HardState | None = None,
    config: RaftConfig = CONFIG,
    learners: str = "",
) -> Raft:
    """Return a member whose log has the configuration, and then an entry of each of `terms`."""
    configuration = Configuration(tuple(member(m, learner=m in learners) for m in members))
    entries = [Entry(1, 1, EntryKind.CONFIGURATION, encode_configuration(configuration))]
    if not members:
        entries = []
    for term in terms:
        index = len(entries) + 1
        entries.append(Entry(index, term, EntryKind.DATA, b"%d/%d" % (index, term)))
    last_term = entries[-1].term if entries else 0
    state = hard_state or HardState(last_term, "", min(len(entries), 1))
    return Raft(
        member_id=member_id,
        config=config,
        rng=random.Random(member_id),
        log=RaftLog(entries=entries),
        hard_state=state,
    )


class Cores:
    """Several Raft cores, their messages, and the log entries that each core has applied."""

    def __init__(self, *rafts: Raft) -> None:
        self.rafts = {raft.id: raft for raft in rafts}
        self.messages: list[AnyMessage] = []
        self.chunks: list[SnapshotChunkRequest] = []
        self.applied: dict[str, list[Entry]] = {raft.id: [] for raft in rafts}
        self.reads: list[tuple[int, int]] = []
        self.snapshots: dict[str, bytes] = {}

    def __getitem__(self, member_id: str) -> Raft:
        return self.rafts[member_id]

    def work(self, *member_ids: str) -> None:
        """Do the pending work of all or some cores, except sending messages."""
        for member_id in member_ids or tuple(self.rafts):
            while self._do(member_id, self.rafts[member_id].take_pending_work()):
                pass

    def _do(self, member_id: str, ready: PendingWork) -> bool:
        self.messages.extend(ready.messages)
        self.applied[member_id].extend(ready.committed)
        self.reads.extend(ready.reads)
        for chunk in ready.chunks:
            data = self.snapshots[member_id][chunk.offset : chunk.offset + chunk.length]
            self.messages.append(
                SnapshotChunk(member_id, chunk.target, chunk.term, chunk.meta, chunk.offset, data)
            )
        if ready.write:
            for part in ready.write.parts:
                known = self.snapshots.get(member_id, b"")[: part.offset]
                self.snapshots[member_id] = known + part.data
            self.rafts[member_id].on_persisted(ready.write)
            if ready.write.install:
                self.rafts[member_id].on_snapshot_restored()
            self.messages.extend(ready.write.messages)
        return bool(ready.write or ready.committed)

    def deliver(self, keep: Callable[[AnyMessage], bool] = lambda message: True) -> int:
        """Deliver the waiting messages that `keep` accepts, and drop the rest.

        Return the number of both.
        """
        messages, self.messages = self.messages, []
        for message in messages:
            if keep(message) and message.target in self.rafts:
                self.rafts[message.target].step(message)
        self.work()
        return len(messages)

    def settle(self, keep: Callable[[AnyMessage], bool] = lambda message: True) -> None:
        """Deliver messages until no core sends another one."""
        self.work()
        for _ in range(1000):
            if not self.deliver(keep):
                return
        raise AssertionError("the members never stop talking")

    def tick(self, member_id: str, count: int = 1) -> None:
        for _ in range(count):
            self.rafts[member_id].tick()

    def elect(self, member_id: str, keep: Callable[[AnyMessage], bool] = lambda m: True) -> None:
        """Let the election time-out of `member_id` pass, and deliver all messages."""
        for raft in self.rafts.values():
            if raft.id != member_id and raft.role is Role.FOLLOWER:
                self.tick(raft.id, CONFIG.lease_ticks)
        self.tick(member_id, CONFIG.election_max_ticks)
        self.settle(keep)


def without(*member_ids: str) -> Callable[[AnyMessage], bool]:
    """Return a filter for messages that are neither from nor to `member_ids`."""
    return lambda m: m.source not in member_ids and m.target not in member_ids
