"""Tests the Raft algorithm case by case.

Section and figure numbers are those of Ongaro's thesis.
"""

import copy
import random
import zlib

import msgspec
import pytest

from common.errors import Conflict, Invalid, NotFound, NotLeader, Unavailable
from manager.raft.config import RaftConfig
from manager.raft.follower_progress import ReplicationMode
from manager.raft.membership import AddLearner, PromoteLearner, RemoveMember, UpdateAddress
from manager.raft.message import (
    Append,
    AppendReply,
    Entry,
    EntryKind,
    HardState,
    Heartbeat,
    HeartbeatReply,
    Member,
    ProtocolError,
    Removed,
    SnapshotChunk,
    SnapshotMeta,
    SnapshotReply,
    TimeoutNow,
    Vote,
    VoteReply,
)
from manager.raft.pending_work import Role
from manager.raft.status import build_status
from tests.support.raft.cores import CONFIG, Cores, core, without
from tests.support.raft.world import member


def three(**logs: list[int]) -> Cores:
    return Cores(*(core(name, terms=logs.get(name, [])) for name in "abc"))


def led(**logs: list[int]) -> Cores:
    """Return three members, led by a."""
    cores = three(**logs)
    cores.elect("a")
    assert cores["a"].role is Role.LEADER
    return cores


def data(cores: Cores, member_id: str) -> list[bytes]:
    return [entry.data for entry in cores.applied[member_id] if entry.kind is EntryKind.DATA]


# Elections


def test_a_timeout_elects_a_leader_for_all_members() -> None:
    cores = led()
    assert [raft.leader_id for raft in cores.rafts.values()] == ["a", "a", "a"]
    assert {raft.term for raft in cores.rafts.values()} == {2}


def test_a_vote_is_on_disk_before_it_is_sent() -> None:
    voter = core("b")
    voter.step(Vote("a", "b", 2, False, 1, 1))
    ready = voter.take_pending_work()
    assert not ready.messages
    assert ready.write is not None
    assert ready.write.hard_state == HardState(2, "a", 1)
    assert ready.write.messages == (VoteReply("b", "a", 2, False, True),)


def test_a_candidate_stores_its_own_vote_before_it_asks_others() -> None:
    candidate = core("a")
    candidate.leader_id = "b"
    candidate.step(TimeoutNow("b", "a", 1))
    ready = candidate.take_pending_work()
    assert ready.write is not None
    assert ready.write.hard_state == HardState(2, "a", 1)
    assert not ready.messages
    assert all(isinstance(message, Vote) for message in ready.write.messages)


def test_a_new_term_is_on_disk_before_any_message_names_it() -> None:
    follower = core("b")
    follower.step(Heartbeat("a", "b", 2, commit=1, round=7))
    ready = follower.take_pending_work()
    assert not ready.messages
    assert ready.write is not None
    assert ready.write.hard_state == HardState(2, "", 1)
    assert ready.write.messages == (HeartbeatReply("b", "a", 2, round=7),)


@pytest.mark.parametrize(
    ("stored_term", "cause"),
    [
        pytest.param(1, Heartbeat("a", "b", 2, commit=1, round=6), id="a new term"),
        pytest.param(2, Vote("a", "b", 2, False, 1, 1), id="a vote in the same term"),
    ],
)
def test_messages_wait_while_a_term_or_a_vote_is_being_written(
    stored_term: int, cause: Heartbeat | Vote
) -> None:
    follower = core("b", hard_state=HardState(stored_term, "", 1))
    follower.step(cause)
    write = follower.take_pending_work().write
    assert write is not None
    follower.step(Heartbeat("a", "b", 2, commit=1, round=7))
    assert not follower.take_pending_work().messages
    follower.on_persisted(write)
    assert follower.take_pending_work().messages == (HeartbeatReply("b", "a", 2, round=7),)


def test_once_the_term_is_on_disk_only_promises_wait_for_other_writes() -> None:
    follower = core("b")
    follower.step(Heartbeat("a", "b", 2, commit=1, round=6))
    Cores(follower).work()
    entries = (Entry(2, 2, EntryKind.DATA, b"x"),)
    follower.step(Append("a", "b", 2, 1, 1, entries=entries, commit=1))
    follower.step(Heartbeat("a", "b", 2, commit=1, round=7))
    ready = follower.take_pending_work()
    assert ready.messages == (HeartbeatReply("b", "a", 2, round=7),)
    assert ready.write is not None
    assert [type(message) for message in ready.write.messages] == [AppendReply]


def test_a_member_votes_for_only_one_candidate_in_a_term() -> None:
    cores = Cores(core("c", hard_state=HardState(2, "a", 1)))
    cores["c"].step(Vote("b", "c", 2, False, 9, 2))
    cores["c"].step(Vote("a", "c", 2, False, 1, 1))
    cores.work()
    assert [(m.target, m.granted) for m in cores.messages if isinstance(m, VoteReply)] == [
        ("b", False),
        ("a", True),
    ]


@pytest.mark.parametrize(
    ("last_index", "last_term", "granted"),
    [
        pytest.param(2, 3, False, id="an older last term"),
        pytest.param(1, 4, False, id="the same last term, a shorter log"),
        pytest.param(3, 4, True, id="the same log"),
        pytest.param(2, 5, True, id="a newer last term, a shorter log"),
    ],
)
def test_a_candidate_needs_a_log_as_complete_as_that_of_the_voter(
    last_index: int, last_term: int, granted: bool
) -> None:
    """See section 3.6.1."""
    cores = Cores(core("b", terms=[2, 4]))
    cores["b"].step(Vote("a", "b", 9, False, last_index, last_term))
    cores.work()
    assert cores.messages == [VoteReply("b", "a", 9, False, granted)]


def test_a_separated_member_does_not_raise_its_term() -> None:
    """Otherwise, it would disturb the others when it is back (section 9.6)."""
    cores = led()
    for _ in range(10):
        cores.tick("c", CONFIG.election_max_ticks)
        cores.settle(without("c"))
        cores.tick("a", 2)
        cores.settle(without("c"))
    assert cores["c"].term == cores["a"].term == 2
    cores.tick("a", 2)
    cores.settle()
    assert cores["c"].leader_id == "a"
    assert cores["a"].role is Role.LEADER


def test_a_member_that_has_a_leader_votes_for_no_candidate() -> None:
    """See section 4.2.3."""
    cores = led()
    cores["b"].step(Vote("c", "b", 7, False, 99, 7))
    cores["a"].step(Vote("c", "a", 7, False, 99, 7))
    cores.settle()
    assert cores["a"].role is Role.LEADER
    assert cores["b"].term == 2


def test_a_leader_without_a_majority_steps_down() -> None:
    cores = led()
    for _ in range(CONFIG.election_max_ticks + 1):
        cores.tick("a")
        cores.settle(without("b", "c"))
    assert cores["a"].role is Role.FOLLOWER
    assert cores["a"].leader_id == ""


def test_an_old_leader_follows_the_leader_of_the_new_term() -> None:
    cores = led()
    cores.elect("b", without("a"))
    assert cores["b"].role is Role.LEADER
    cores.tick("a", 2)
    cores.settle()
    assert cores["a"].role is Role.FOLLOWER
    cores.tick("b", 2)
    cores.settle()
    assert cores["a"].leader_id == "b"


def test_a_single_member_leads_and_commits_at_once() -> None:
    cores = Cores(core("a", "a"))
    cores.tick("a")
    cores.work()
    assert cores["a"].role is Role.LEADER
    index = cores["a"].propose(b"x")
    cores.work()
    assert cores["a"].log.applied == index
    assert data(cores, "a") == [b"x"]


def test_learners_and_non_members_start_no_election() -> None:
    learner = core("c", learners="c")
    stranger = core("d")
    for raft in (learner, stranger):
        for _ in range(100):
            raft.tick()
        assert raft.role is Role.FOLLOWER


# The log


def test_an_entry_is_committed_when_a_majority_has_it_on_disk() -> None:
    cores = led()
    cores["a"].propose(b"x")
    cores.work("a")
    cores.settle(without("c"))
    assert data(cores, "a") == data(cores, "b") == [b"x"]
    assert data(cores, "c") == []


def test_the_leader_counts_itself_only_after_its_own_disk_write() -> None:
    cores = Cores(core("a", "ab"), core("b", "ab"))
    cores.elect("a")
    leader = cores["a"]
    index = leader.propose(b"x")
    ready = leader.take_pending_work()
    cores.messages.extend(ready.messages)
    for _ in range(3):
        for message in cores.messages:
            cores["b" if message.target == "b" else "a"].step(message)
        cores.messages.clear()
        cores.work("b")
    assert leader.leadership is not None
    assert leader.leadership.progress["b"].match == index
    assert leader.log.commit == index - 1
    assert ready.write is not None
    leader.on_persisted(ready.write)
    assert leader.log.commit == index


def test_an_entry_is_acknowledged_only_when_it_is_on_disk() -> None:
    follower = core("b")
    entry = Entry(2, 1, EntryKind.DATA, b"x")
    follower.step(Append("a", "b", 1, 1, 1, 1, (entry,)))
    ready = follower.take_pending_work()
    assert not ready.messages
    assert ready.write is not None
    assert ready.write.entries == (entry,)
    assert ready.write.messages == (AppendReply("b", "a", 1, 2),)


def test_entries_proposed_during_a_sync_share_the_next_sync() -> None:
    leader = led()["a"]
    leader.propose(b"1")
    first = leader.take_pending_work().write
    for number in range(50):
        leader.propose(b"%d" % number)
    assert leader.take_pending_work().write is None
    assert first is not None
    leader.on_persisted(first)
    second = leader.take_pending_work().write
    assert second is not None
    assert len(second.entries) == 50


def test_an_entry_of_an_old_term_is_committed_only_with_a_newer_entry() -> None:
    """An entry of term 2 on most members can still be replaced by one of term 3 (figure 3.7)."""
    cores = Cores(core("a", terms=[2]), core("b", terms=[2]), core("c", terms=[3]))
    cores["a"].term = 3
    cores.elect("a", without("c"))
    assert cores["a"].role is Role.LEADER
    leader = core("a", terms=[2], hard_state=HardState(4, "a", 1))
    leader.role = Role.CANDIDATE
    leader._votes = {"a": True}
    leader.step(VoteReply("b", "a", 4, False, True))
    write = leader.take_pending_work().write
    assert write is not None
    leader.on_persisted(write)
    leader.step(AppendReply("b", "a", 4, 2))
    assert leader.log.commit == 1
    leader.step(AppendReply("b", "a", 4, 3))
    assert leader.log.commit == 3


@pytest.mark.parametrize(
    "follower",
    [
        pytest.param([1, 1, 1, 4, 4, 5, 5, 6, 6], id="a: one missing"),
        pytest.param([1, 1, 1, 4], id="b: many missing"),
        pytest.param([1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6], id="c: one too many"),
        pytest.param([1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7], id="d: a later term too many"),
        pytest.param([1, 1, 1, 4, 4, 4, 4], id="e: both"),
        pytest.param([1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3], id="f: two terms nobody else has"),
    ],
)
def test_a_leader_repairs_all_kinds_of_different_logs(follower: list[int]) -> None:
    """The logs are those of the followers in figure 3.6."""
    good = [1, 1, 1, 4, 4, 5, 5, 6, 6, 6]
    state = HardState(7, "", 1)
    cores = Cores(
        core("a", terms=good, hard_state=state),
        core("b", terms=follower, hard_state=state),
        core("c", terms=good, hard_state=state),
    )
    cores.elect("a")
    assert cores["a"].role is Role.LEADER
    cores["a"].propose(b"x")
    cores.settle()
    terms = [cores["b"].log.term_at(index) for index in range(1, 14)]
    assert terms == [1, *good, 8, 8]
    assert data(cores, "b") == data(cores, "a")


def test_logs_that_differ_in_thousands_of_entries_agree_quickly() -> None:
    state = HardState(4, "", 1)
    cores = Cores(
        core("a", terms=[2] + [4] * 3000, hard_state=state),
        core("b", terms=[2] + [3] * 3000, hard_state=state),
        core("c", terms=[2] + [4] * 3000, hard_state=state),
    )
    rejections = []

    def count(message: object) -> bool:
        if isinstance(message, AppendReply) and message.rejected:
            rejections.append(message)
        return True

    cores.elect("a", count)
    assert cores["b"].log.last_term == cores["a"].term
    assert len(rejections) <= 3


def test_an_old_append_does_not_cut_off_newer_entries() -> None:
    cores = led()
    for number in range(5):
        cores["a"].propose(b"%d" % number)
    cores.settle()
    log = cores["a"].log
    late = Append("a", "b", 2, 2, 2, 0, log.slice(3, 4))
    cores["b"].step(late)
    cores.work()
    assert cores["b"].log.last_index == log.last_index


def test_lost_appends_are_sent_again_after_a_heartbeat() -> None:
    cores = led()
    for number in range(5):
        cores["a"].propose(b"%d" % number)
    cores.settle(without("b"))
    assert cores["b"].log.last_index < cores["a"].log.last_index
    cores.tick("a", 2)
    cores.settle()
    assert data(cores, "b") == data(cores, "a")


def test_a_follower_that_is_restored_from_a_snapshot_of_its_machine_catches_up() -> None:
    cores = led()
    then = copy.deepcopy(cores["b"])
    for number in range(5):
        cores["a"].propose(b"%d" % number)
    cores.settle()
    cores.rafts["b"], cores.applied["b"] = then, []
    cores["a"].propose(b"later")
    for _ in range(3):
        cores.tick("a", 2)
        cores.settle()
    assert data(cores, "b") == data(cores, "a")


def test_the_number_of_unconfirmed_appends_is_limited() -> None:
    config = RaftConfig(window=3, append_bytes=10)
    cores = Cores(*(core(name, config=config) for name in "abc"))
    cores.elect("a")
    for _ in range(20):
        cores["a"].propose(b"0123456789")
    cores.work("a")
    appends = [m for m in cores.messages if isinstance(m, Append) and m.target == "b"]
    assert len(appends) == 3
    cores.settle()
    assert len(data(cores, "b")) == 20


def test_invalid_proposals_and_too_many_proposals_are_refused() -> None:
    config = RaftConfig(entry_bytes_max=100, uncommitted_bytes_max=150)
    cores = Cores(*(core(name, config=config) for name in "abc"))
    with pytest.raises(NotLeader, match="no leader"):
        cores["a"].propose(b"x")
    cores.elect("a")
    with pytest.raises(NotLeader) as refused:
        cores["b"].propose(b"x")
    assert refused.value.leader_address == "a.example:2377"
    with pytest.raises(Invalid, match="larger than 100"):
        cores["a"].propose(bytes(101))
    with pytest.raises(Invalid, match="must not be empty"):
        cores["a"].propose(b"")
    cores["a"].propose(bytes(100))
    with pytest.raises(Unavailable, match="too many writes"):
        cores["a"].propose(bytes(100))
    cores.settle()
    cores["a"].propose(bytes(100))


# Snapshots


def take_snapshot(cores: Cores, member_id: str, content: bytes) -> SnapshotMeta:
    """Let `member_id` take a snapshot, and remove all entries before it."""
    raft = cores[member_id]
    index = raft.log.applied
    meta = SnapshotMeta(
        index, raft.log.term_at(index) or 0, raft.log.configuration_at(index),
        len(content), zlib.crc32(content),
    )  # fmt: skip
    cores.snapshots[member_id] = content
    raft.on_snapshot_saved(meta)
    return meta


def far_behind(chunk_bytes: int = 7, content: bytes = b"state of the cluster") -> Cores:
    """Return a cluster in which c lacks entries that a, the leader, has already removed."""
    config = RaftConfig(keep_entries=0, chunk_bytes=chunk_bytes)
    cores = Cores(*(core(name, config=config) for name in "abc"))
    cores.elect("a", without("c"))
    for number in range(10):
        cores["a"].propose(b"%d" % number)
    cores.settle(without("c"))
    take_snapshot(cores, "a", content)
    return cores


def reconnect(cores: Cores) -> None:
    cores.tick("c", CONFIG.election_max_ticks)
    for _ in range(4):
        cores.tick("a", 2)
        cores.settle()


def test_a_follower_that_is_far_behind_gets_a_snapshot_and_entries() -> None:
    cores = far_behind()
    reconnect(cores)
    assert cores.snapshots["c"] == b"state of the cluster"
    assert cores["c"].log.commit == cores["a"].log.commit
    cores["a"].propose(b"after")
    cores.settle()
    assert data(cores, "c") == [b"after"]
    leadership = cores["a"].leadership
    assert leadership is not None
    assert leadership.progress["c"].mode is ReplicationMode.REPLICATE


def test_an_empty_snapshot_can_be_sent() -> None:
    cores = far_behind(content=b"")
    reconnect(cores)
    assert cores.snapshots["c"] == b""
    assert cores["c"].log.commit == cores["a"].log.commit


def test_a_follower_asks_again_for_missing_snapshot_chunks() -> None:
    follower = core("c")
    content = b"0123456789"
    meta = SnapshotMeta(9, 2, follower.log.configuration, 10, zlib.crc32(content))
    cores = Cores(follower)
    offsets = [0, 8, 4, 0, 4, 8]
    for offset in offsets:
        follower.step(SnapshotChunk("a", "c", 2, meta, offset, content[offset : offset + 4]))
    cores.work()
    assert [m.offset for m in cores.messages if isinstance(m, SnapshotReply)] == [4, 4, 8, 8, 8]
    assert cores.snapshots["c"] == content
    assert isinstance(cores.messages[-1], AppendReply)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        pytest.param({"crc": 1}, "damaged", id="other bytes than announced"),
        pytest.param({"size": 5}, "longer", id="more bytes than announced"),
        pytest.param({"size": 1 << 40}, "larger than this manager accepts", id="too many bytes"),
    ],
)
def test_a_snapshot_with_a_wrong_size_or_checksum_is_refused(
    change: dict[str, int], message: str
) -> None:
    follower = core("c")
    content = b"0123456789"
    good = SnapshotMeta(9, 2, follower.log.configuration, 10, zlib.crc32(content))
    meta = msgspec.structs.replace(good, **change)
    with pytest.raises(ProtocolError, match=message):
        follower.step(SnapshotChunk("a", "c", 2, meta, 0, content))
    assert follower.log.last_index == 1
    follower.step(SnapshotChunk("a", "c", 2, good, 0, content))
    assert follower.log.last_index == 9


def test_no_entry_is_applied_or_confirmed_before_a_snapshot_is_on_disk() -> None:
    follower = core("c")
    content = b"state"
    meta = SnapshotMeta(9, 2, follower.log.configuration, 5, zlib.crc32(content))
    follower.step(SnapshotChunk("a", "c", 2, meta, 0, content))
    ready = follower.take_pending_work()
    assert ready.write is not None
    assert ready.write.install is not None
    follower.step(Append("a", "c", 2, 9, 2, 10, (Entry(10, 2, EntryKind.DATA, b"x"),)))
    during = follower.take_pending_work()
    assert not during.committed
    assert not any(isinstance(m, AppendReply) for m in (*ready.messages, *during.messages))
    follower.on_persisted(ready.write)
    cores = Cores(follower)
    cores.work()
    assert data(cores, "c") == []  # the snapshot's state is not restored yet
    assert cores.messages  # the entries on the disk are confirmed already
    follower.on_snapshot_restored()
    cores.work()
    assert data(cores, "c") == [b"x"]


def test_a_complete_snapshot_is_kept_if_the_leader_changes() -> None:
    """The snapshot was received, but is not on disk yet."""
    follower = core("c")
    content = b"0123456789"
    meta = SnapshotMeta(9, 2, follower.log.configuration, 10, zlib.crc32(content))
    follower.step(SnapshotChunk("a", "c", 2, meta, 0, content[:5]))
    first = follower.take_pending_work().write
    assert first
    follower.step(SnapshotChunk("a", "c", 2, meta, 5, content[5:]))
    follower.step(Heartbeat("b", "c", 3, 0, 0))
    follower.on_persisted(first)
    second = follower.take_pending_work().write
    assert second
    assert second.install == meta
    assert not second.discard
    assert [part.data for part in (*first.parts, *second.parts)] == [b"01234", b"56789"]


@pytest.mark.parametrize("why", ["another leader", "a newer snapshot", "a damaged chunk"])
def test_the_parts_of_an_abandoned_snapshot_are_removed(why: str) -> None:
    follower = core("c")
    meta = SnapshotMeta(9, 2, follower.log.configuration, 10, zlib.crc32(b"0123456789"))
    newer = msgspec.structs.replace(meta, index=12)
    follower.step(SnapshotChunk("a", "c", 2, meta, 0, b"01234"))
    first = follower.take_pending_work().write
    assert first
    follower.on_persisted(first)
    match why:
        case "another leader":
            follower.step(Heartbeat("b", "c", 3, 0, 0))
        case "a newer snapshot":
            follower.step(SnapshotChunk("a", "c", 2, newer, 0, b"abc"))
        case _:
            with pytest.raises(ProtocolError):
                follower.step(SnapshotChunk("a", "c", 2, meta, 5, b"99999"))
    write = follower.take_pending_work().write
    assert write
    assert write.discard
    assert write.install is None
    assert [part.meta for part in write.parts] == [newer] * (why == "a newer snapshot")


def test_the_snapshot_data_that_waits_for_the_disk_is_limited() -> None:
    follower = core("c", config=RaftConfig(receive_bytes_max=10))
    meta = SnapshotMeta(9, 2, follower.log.configuration, 100, 0)
    for offset in range(0, 100, 5):
        follower.step(SnapshotChunk("a", "c", 2, meta, offset, bytes(5)))
    follower.step(SnapshotChunk("a", "c", 2, meta, 10, b""))
    write = follower.take_pending_work().write
    assert write
    assert [part.offset for part in write.parts] == [0, 5]
    assert write.messages[-1] == SnapshotReply("c", "a", 2, 9, 10)


def test_a_transfer_starts_again_if_its_snapshot_was_replaced() -> None:
    cores = far_behind()
    cores.tick("c", CONFIG.election_max_ticks)
    cores.tick("a", 2)
    cores.work()
    while not any(isinstance(message, SnapshotChunk) for message in cores.messages):
        cores.deliver()
    cores.messages.clear()
    old = cores["a"].snapshot
    assert old
    cores["a"].propose(b"more")
    cores.settle(without("c"))
    take_snapshot(cores, "a", b"a newer state")
    cores["a"].on_snapshot_missing("c", old)
    reconnect(cores)
    assert cores.snapshots["c"] == b"a newer state"


# Reading


def test_a_read_waits_until_a_majority_confirms_the_leader() -> None:
    """See section 6.4."""
    cores = led()
    cores["a"].propose(b"x")
    cores.settle()
    cores["a"].read_index(1)
    cores.work()
    assert cores.reads == []
    cores.settle(without("c"))
    assert cores.reads == [(1, cores["a"].log.commit)]


def test_a_read_is_answered_if_the_only_other_voter_is_removed_meanwhile() -> None:
    cores = Cores(core("a", "ab"), core("b", "ab"))
    cores.elect("a")
    cores["a"].read_index(1)
    cores.settle(without("b"))
    cores["a"].propose_member_change(RemoveMember("b"))
    cores.settle(without("b"))
    assert [token for token, _ in cores.reads] == [1]


def test_a_replaced_leader_answers_no_read() -> None:
    cores = led()
    cores.elect("b", without("a"))
    cores["b"].propose(b"newer")
    cores.settle(without("a"))
    assert cores["a"].role is Role.LEADER  # a does not know yet that it was replaced
    cores["a"].read_index(1)
    cores.settle()
    assert cores.reads == []


def test_a_heartbeat_reply_from_before_the_read_does_not_count() -> None:
    leader = led()["a"]
    leader.read_index(1)
    leader.take_pending_work()
    leader.step(HeartbeatReply("b", "a", 2, 0))
    assert leader.take_pending_work().reads == ()
    leader.step(HeartbeatReply("b", "a", 2, 1))
    assert leader.take_pending_work().reads == ((1, 2),)


def test_a_new_leader_reads_only_after_its_first_commit() -> None:
    cores = three()
    cores.elect("a", lambda message: not isinstance(message, Append))
    assert cores["a"].role is Role.LEADER
    cores["a"].read_index(1)
    cores.tick("a", 2)
    cores.settle(lambda message: not isinstance(message, Append))
    assert cores.reads == []
    cores.tick("a", 2)
    cores.settle()
    assert cores.reads == [(1, 2)]


# Membership


def test_a_new_member_gets_all_entries_before_it_can_vote() -> None:
    """See section 4.2.1."""
    cores = led(a=[1] * 5, b=[1] * 5, c=[1] * 5)
    cores.rafts["d"] = core("d", "")
    cores.applied["d"] = []
    cores["a"].propose_member_change(AddLearner(member("d")))
    cores.settle()
    assert data(cores, "d") == data(cores, "a")
    assert "d" not in cores["a"].log.configuration.voters
    cores["a"].propose_member_change(PromoteLearner("d"))
    cores.settle()
    assert cores["d"].log.configuration.voters == ("a", "b", "c", "d")


def test_a_learner_that_lacks_many_entries_gets_no_vote() -> None:
    cores = led()
    cores["a"].propose_member_change(AddLearner(member("d")))
    cores.settle()
    for _ in range(CONFIG.promote_lag_max + 1):
        cores["a"].propose(b"x")
    cores.settle()
    with pytest.raises(Conflict, match="not caught up"):
        cores["a"].propose_member_change(PromoteLearner("d"))


def test_a_learner_that_lacks_large_entries_gets_no_vote() -> None:
    cores = led()
    cores["a"].propose_member_change(AddLearner(member("d")))
    cores.settle()
    for _ in range(2):
        cores["a"].propose(bytes(CONFIG.promote_lag_bytes // 2 + 1))
    cores.settle()
    with pytest.raises(Conflict, match="not caught up"):
        cores["a"].propose_member_change(PromoteLearner("d"))


def test_a_learner_that_never_answered_gets_no_vote() -> None:
    cores = led()
    cores["a"].propose_member_change(AddLearner(member("d")))
    cores.settle()
    assert cores["a"].log.last_index < CONFIG.promote_lag_max
    with pytest.raises(Conflict, match="not caught up"):
        cores["a"].propose_member_change(PromoteLearner("d"))


def test_a_second_membership_change_at_the_same_time_is_refused() -> None:
    cores = led()
    cores["a"].propose_member_change(AddLearner(member("d")))
    with pytest.raises(Conflict, match="in progress"):
        cores["a"].propose_member_change(AddLearner(member("e")))


def test_no_membership_change_before_the_first_commit_of_a_term() -> None:
    cores = three()
    cores.elect("a", lambda message: not isinstance(message, Append))
    with pytest.raises(Conflict, match="in progress"):
        cores["a"].propose_member_change(RemoveMember("c"))


def test_a_membership_change_is_undone_if_its_entry_is_replaced() -> None:
    """A configuration is valid while it is in the log, committed or not (section 4.1)."""
    cores = led()
    cores["a"].propose_member_change(RemoveMember("c"))
    cores.work("a")
    assert cores["a"].log.configuration.voters == ("a", "b")
    cores.messages.clear()
    cores.elect("b", without("a"))
    cores.settle()
    cores.tick("b", 2)
    cores.settle()
    assert list(cores["a"].log.configuration.voters) == ["a", "b", "c"]
    assert cores["b"].role is Role.LEADER


def test_of_two_members_a_stopped_member_can_be_removed() -> None:
    cores = Cores(core("a", "ab"), core("b", "ab"))
    cores.elect("a")
    cores["a"].propose_member_change(RemoveMember("b"))
    cores.settle(without("b"))
    assert cores["a"].log.configuration.voters == ("a",)
    cores["a"].propose(b"x")
    cores.work()
    assert data(cores, "a") == [b"x"]


def let_timeout_pass_without(cores: Cores, *member_ids: str) -> None:
    """Let an election time-out pass in which `member_ids` send nothing."""
    for _ in range(CONFIG.election_max_ticks + 1):
        cores.tick("a")
        cores.settle(without(*member_ids))


def test_a_new_leader_does_not_count_on_a_member_that_has_never_answered() -> None:
    cores = three()
    cores.elect("a", without("c"))
    with pytest.raises(Conflict, match="not a majority"):
        cores["a"].propose_member_change(RemoveMember("b"))
    assert cores["a"].propose_member_change(RemoveMember("c"))


def test_a_removal_that_would_leave_no_majority_is_refused() -> None:
    cores = led()
    let_timeout_pass_without(cores, "c")
    with pytest.raises(Conflict, match="not a majority"):
        cores["a"].propose_member_change(RemoveMember("b"))
    cores["a"].propose_member_change(RemoveMember("c"))


@pytest.mark.parametrize(
    ("change", "error"),
    [
        pytest.param(RemoveMember("a"), Conflict, id="the leader itself"),
        pytest.param(RemoveMember("x"), NotFound, id="an unknown member"),
        pytest.param(PromoteLearner("x"), NotFound, id="promoting an unknown member"),
        pytest.param(AddLearner(Member("x", "node-b", "x:1")), Conflict, id="a node twice"),
        pytest.param(AddLearner(Member("x", "n", "c.example:2377")), Conflict, id="one address"),
        pytest.param(AddLearner(Member("", "n", "x:1")), Invalid, id="no raft id"),
        pytest.param(AddLearner(Member("x", "n", "x")), Invalid, id="no port"),
        pytest.param(UpdateAddress("b", "b:0"), Invalid, id="port 0"),
        pytest.param(UpdateAddress("b", ":2377"), Invalid, id="no host"),
        pytest.param(UpdateAddress("b", "a:b:c:1"), Invalid, id="not an IPv6 address"),
    ],
)  # fmt: skip
def test_invalid_membership_changes_are_refused(change: object, error: type[Exception]) -> None:
    cores = led()
    before = cores["a"].log.last_index
    with pytest.raises(error):
        cores["a"].propose_member_change(change)  # type: ignore[arg-type]
    assert cores["a"].log.last_index == before


def test_two_members_can_exchange_their_addresses() -> None:
    cores = led()
    for one, other in ("bc", "cb"):
        cores["a"].propose_member_change(UpdateAddress(one, member(other).address))
        cores.settle()
    found = [one.address for one in cores["c"].log.configuration.members]
    assert found == [member(name).address for name in "acb"]


def test_joining_again_updates_the_address_and_keeps_the_vote() -> None:
    cores = led()
    cores["a"].propose_member_change(AddLearner(Member("b", "node-b", "[fd00::2]:2377")))
    cores.settle()
    assert cores["c"].log.configuration.find("b") == Member("b", "node-b", "[fd00::2]:2377")
    assert cores["a"].propose_member_change(UpdateAddress("b", "[fd00::2]:2377")) == 0


def test_a_removed_member_starts_no_election_and_cannot_join_again() -> None:
    cores = led()
    cores["a"].propose_member_change(RemoveMember("c"))
    cores.settle()
    assert cores["c"].removed
    for _ in range(100):
        cores["c"].tick()
    assert cores["c"].role is Role.FOLLOWER
    with pytest.raises(Conflict, match="cannot come back"):
        cores["a"].propose_member_change(AddLearner(member("c")))


def test_a_member_that_missed_its_removal_does_not_disturb_others() -> None:
    cores = led()
    cores["a"].propose_member_change(RemoveMember("c"))
    cores.settle(without("c"))
    assert not cores["c"].removed
    cores.tick("c", CONFIG.election_max_ticks)
    cores.settle()
    assert cores["c"].removed
    assert cores["a"].role is Role.LEADER
    assert cores["a"].term == cores["b"].term == 2


def test_a_non_member_cannot_remove_members() -> None:
    raft = core("b")
    raft.step(Removed("x", "b", 1))
    assert not raft.removed


# Transfer of leadership


def test_a_transfer_of_leadership_loses_no_entry() -> None:
    """See section 3.10."""
    cores = led()
    cores["a"].propose(b"x")
    cores["a"].transfer_leadership("b")
    with pytest.raises(NotLeader, match="transferring leadership"):
        cores["a"].propose(b"y")
    cores.settle()
    assert cores["b"].role is Role.LEADER
    assert data(cores, "b") == [b"x"]


def test_a_transfer_to_a_silent_member_is_given_up() -> None:
    cores = led()
    cores["a"].transfer_leadership("c")
    let_timeout_pass_without(cores, "c")
    assert cores["a"].role is Role.LEADER
    cores["a"].propose(b"x")
    with pytest.raises(Conflict, match="cannot lead"):
        cores["a"].transfer_leadership("c")


def test_a_transfer_chooses_a_member_that_answers() -> None:
    cores = led()
    let_timeout_pass_without(cores, "b")
    assert cores["a"].transfer_leadership() == "c"
    alone = Cores(core("a", "a"))
    alone.tick("a")
    alone.work()
    with pytest.raises(Conflict, match="no other manager"):
        alone["a"].transfer_leadership()


def test_only_the_leader_can_start_a_transfer() -> None:
    cores = led()
    cores["b"].step(TimeoutNow("c", "b", 2))
    assert cores["b"].role is Role.FOLLOWER


# Messages that no correct member sends


def test_a_second_leader_in_the_same_term_is_refused() -> None:
    cores = led()
    with pytest.raises(ProtocolError, match="also claims to lead"):
        cores["a"].step(Heartbeat("b", "a", 2, 0, 0))
    assert cores["a"].role is Role.LEADER


def test_committed_entries_are_never_replaced() -> None:
    cores = led()
    cores["a"].propose(b"x")
    cores.settle()
    follower = cores["b"]
    before = follower.log.last_index
    evil = Append("a", "b", 2, 1, 1, 0, (Entry(2, 1, EntryKind.DATA, b"evil"),))
    follower.step(evil)  # entries up to the commit index are not compared again
    assert follower.log.last_index == before
    assert follower.log.term_at(2) == 2


def test_a_commit_index_beyond_the_log_is_ignored() -> None:
    """A member whose disk was erased does not crash if it gets a larger commit index."""
    empty = core("c", "")
    empty.step(Heartbeat("a", "c", 2, 1_000_000, 0))
    cores = Cores(empty)
    cores.work()
    assert empty.log.commit == 0


def test_a_member_with_an_erased_disk_does_not_stop_others() -> None:
    cores = led(a=[1] * 9, b=[1] * 9, c=[1] * 9)
    cores.rafts["c"] = core("c", "")
    for _ in range(5):
        cores["a"].propose(b"x")
        cores.tick("a", 2)
        cores.settle()
    assert data(cores, "b") == data(cores, "a")


def test_messages_for_other_members_and_from_itself_are_ignored() -> None:
    raft = core("a")
    raft.step(Vote("b", "c", 9, False, 9, 9))
    raft.step(Vote("a", "a", 9, False, 9, 9))
    assert raft.term == 1
    assert raft.take_pending_work().messages == ()


def test_the_same_inputs_give_the_same_outputs() -> None:
    def run() -> list[object]:
        cores = three()
        rng = random.Random(5)
        seen: list[object] = []
        for _ in range(300):
            cores.tick(rng.choice("abc"), rng.randrange(4))
            cores.work()
            seen.extend(cores.messages)
            cores.deliver(lambda message: rng.random() < 0.9)
        return seen

    assert run() == run()


def run_with_hung_disks(cores: Cores, hung: str, seconds: int) -> None:
    """Let time pass after a proposal of a. The members in `hung` never finish writing it."""
    cores["a"].propose(b"x")
    ready = cores["a"].take_pending_work()
    assert ready.write
    if "a" not in hung:
        cores["a"].on_persisted(ready.write)
    for message in ready.messages:
        cores[message.target].step(message)
    for name in hung.replace("a", ""):
        assert cores[name].take_pending_work().write
    for _ in range(seconds * 1000 // CONFIG.tick_ms):
        for name in cores.rafts:
            cores.tick(name)
        cores.settle()


def test_a_leader_whose_disk_hangs_hands_over() -> None:
    cores = led()
    term = cores["a"].term
    run_with_hung_disks(cores, "a", 20)
    assert {(raft.leader_id, raft.term) for raft in cores.rafts.values()} == {("b", term + 1)}
    cores["b"].propose(b"y")
    cores.settle()
    assert data(cores, "b") == [b"x", b"y"]


@pytest.mark.parametrize(("hung", "seconds"), [("a", 4), ("ab", 60), ("abc", 60), ("b", 60)])
def test_a_leader_stays_if_another_would_not_help(hung: str, seconds: int) -> None:
    cores = led()
    run_with_hung_disks(cores, hung, seconds)
    assert cores["a"].propose(b"y")


def test_a_follower_whose_disk_hangs_does_not_count_as_reachable() -> None:
    cores = led()
    run_with_hung_disks(cores, "b", 40)
    followers = build_status(cores["a"], 0).followers
    assert {one.id: one.recently_active for one in followers} == {"b": False, "c": True}
    assert [one.id for one in followers if one.disk_hangs] == ["b"]
    with pytest.raises(Conflict):
        cores["a"].propose_member_change(RemoveMember("c"))
