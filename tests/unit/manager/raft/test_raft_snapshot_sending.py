"""Tests when snapshots are taken, how a follower gets them, and how long they are kept for it."""

import zlib
from collections.abc import Callable

import pytest

from manager.raft.config import RaftConfig
from manager.raft.follower_progress import FollowerProgress, ReplicationMode
from manager.raft.message import (
    AnyMessage,
    Configuration,
    Heartbeat,
    SnapshotChunk,
    SnapshotMeta,
)
from manager.raft.snapshot_policy import is_snapshot_due
from tests.support.raft.cores import Cores, core, without

MIB = 1 << 20
META = SnapshotMeta(9, 2, Configuration(), 100, 0)
DUE = RaftConfig(snapshot_entries=1000, snapshot_log_bytes=32 * MIB, snapshot_stretch_max=4)


@pytest.mark.parametrize(
    ("last_size", "entries", "size"),
    [
        pytest.param(0, 1000, 0, id="the first, by entries"),
        pytest.param(0, 1, 4 * MIB, id="the first, by bytes"),
        pytest.param(MIB, 1, 4 * MIB, id="a small cluster has a short log"),
        pytest.param(5 * MIB, 1, 10 * MIB, id="twice the size of the last"),
        pytest.param(20 * MIB, 1, 32 * MIB, id="no more than the usual size"),
        pytest.param(64 * MIB, 1000, 0, id="a state that is cheap to write"),
        pytest.param(128 * MIB, 2000, 0, id="twice as many after a larger one"),
        pytest.param(200 * MIB, 1, 100 * MIB, id="half the size of the last"),
        pytest.param(4096 * MIB, 1, 128 * MIB, id="no more than four times"),
        pytest.param(4096 * MIB, 4000, 0, id="nor entries"),
    ],
)
def test_after_a_large_snapshot_the_next_snapshot_is_taken_later(
    last_size: int, entries: int, size: int
) -> None:
    assert is_snapshot_due(DUE, entries, size, last_size)
    assert not is_snapshot_due(DUE, max(entries - 1, 0), max(size - 1, 0), last_size)


def sending() -> FollowerProgress:
    """Start to send a snapshot of 100 bytes, with at most 30 unconfirmed bytes."""
    progress = FollowerProgress(next_index=10, now=0, window=4, window_bytes=100, chunks_bytes=30)
    progress.enter_snapshot_mode(META, 0)
    return progress


def sent(progress: FollowerProgress, now: int = 0) -> list[int]:
    """Return the positions of the parts (10 bytes each) that can be sent now."""
    offsets = []
    while progress.can_send:
        offsets.append(progress.offset)
        progress.on_chunk_sent(min(10, META.size - progress.offset), now)
    return offsets


def test_the_number_of_unconfirmed_chunks_is_limited() -> None:
    progress = sending()
    assert sent(progress) == [0, 10, 20]
    assert not sent(progress)
    progress.on_chunk_requested(9, 10, 1)
    assert sent(progress) == [30]
    progress.on_chunk_requested(9, 40, 1)
    assert sent(progress) == [40, 50, 60]
    progress.on_chunk_requested(8, 70, 1)  # this answer is about another snapshot
    assert not sent(progress)
    progress.on_chunk_requested(9, 70, 1)
    progress.on_chunk_requested(9, 100, 1)
    assert not sent(progress)
    progress.on_accepted(9)
    assert progress.mode is ReplicationMode.REPLICATE


def test_a_lost_chunk_and_the_chunks_after_it_are_sent_again_once() -> None:
    progress = sending()
    sent(progress)
    progress.on_chunk_requested(9, 10, 1)
    sent(progress)
    for _ in range(3):  # answers to the chunks after the lost one
        progress.on_chunk_requested(9, 10, 2)
    assert sent(progress) == [10, 20, 30]
    progress.on_chunk_requested(9, 10, 3)
    assert not sent(progress)


def test_chunks_without_an_answer_are_sent_again_after_a_timeout() -> None:
    progress = sending()
    sent(progress)
    progress.on_chunk_requested(9, 30, 1)
    assert sent(progress, 1) == [30, 40, 50]
    progress.resend_overdue_chunks(10, 10)
    assert not sent(progress)
    progress.on_chunk_requested(9, 0, 10)  # the follower has restarted, or this is an old answer
    assert not sent(progress)
    progress.resend_overdue_chunks(11, 10)
    assert sent(progress, 11) == [0, 10, 20]


Keep = Callable[[AnyMessage], bool]


def everything(message: AnyMessage) -> bool:
    return True


def no_chunks(message: AnyMessage) -> bool:
    return not isinstance(message, SnapshotChunk)


def take_snapshot(cores: Cores) -> SnapshotMeta:
    """Let member a take a snapshot of its applied entries."""
    raft = cores["a"]
    index = raft.log.applied
    content = b"the state after %d" % index
    meta = SnapshotMeta(
        index,
        raft.log.term_at(index) or 0,
        raft.log.configuration_at(index),
        len(content),
        zlib.crc32(content),
    )
    cores.snapshots["a"] = content
    raft.on_snapshot_saved(meta)
    return meta


def write(cores: Cores, count: int) -> None:
    for _ in range(count):
        cores["a"].propose(bytes(10))
        cores.settle(no_chunks)


def with_slow_follower(**config: int) -> tuple[Cores, SnapshotMeta]:
    """Return a cluster in which c needs a snapshot from its leader a. All its parts get lost."""
    settings = RaftConfig(keep_entries=0, chunk_bytes=4, chunk_window=2, **config)
    cores = Cores(*(core(name, config=settings) for name in "abc"))
    cores.elect("a", without("c"))
    for _ in range(5):
        cores["a"].propose(bytes(10))
    cores.settle(without("c"))
    meta = take_snapshot(cores)
    cores.tick("c", settings.election_max_ticks)
    for _ in range(4):
        pass_time(cores, 2)
    assert cores["a"].pinned_snapshots == (meta,)
    return cores, meta


def pass_time(cores: Cores, ticks: int, keep: Keep = no_chunks) -> None:
    for _ in range(ticks):
        cores.tick("a")
        cores.settle(keep)


def mode_of_c(cores: Cores) -> ReplicationMode:
    leadership = cores["a"].leadership
    assert leadership
    return leadership.progress["c"].mode


def test_a_newer_snapshot_does_not_restart_a_slow_transfer() -> None:
    cores, meta = with_slow_follower()
    content = cores.snapshots["a"]
    for _ in range(3):
        write(cores, 5)
        take_snapshot(cores)
        assert cores["a"].pinned_snapshots == (meta,)
    cores.snapshots["a"] = content  # the disk has both snapshots, and this one is requested
    pass_time(cores, 30, everything)
    assert cores.snapshots["c"] == content
    assert mode_of_c(cores) is ReplicationMode.REPLICATE
    assert cores["c"].log.base_index == meta.index
    assert cores["c"].log.commit == cores["a"].log.commit
    assert cores["a"].pinned_snapshots == ()
    write(cores, 1)
    assert take_snapshot(cores).index == cores["a"].log.base_index


def test_the_log_that_is_kept_for_a_slow_follower_is_limited() -> None:
    cores, meta = with_slow_follower(transfer_log_bytes=65)
    write(cores, 3)
    take_snapshot(cores)
    assert cores["a"].log.base_index == meta.index
    write(cores, 20)
    last = take_snapshot(cores)
    assert cores["a"].log.base_index == last.index - 6


def test_no_old_snapshot_is_kept_for_a_follower_that_does_not_answer() -> None:
    cores, meta = with_slow_follower(snapshot_stall_ms=3000)
    write(cores, 5)
    newer = take_snapshot(cores)
    pass_time(cores, 40)
    assert cores["a"].pinned_snapshots == (meta,)
    pass_time(cores, 40)
    assert cores["a"].pinned_snapshots == (newer,)
    pass_time(cores, 30, everything)
    assert cores.snapshots["c"] == cores.snapshots["a"]


def test_a_former_leader_keeps_no_snapshot_for_followers() -> None:
    cores, _ = with_slow_follower()
    cores["a"].step(Heartbeat("b", "a", 9, 0, 0))
    assert cores["a"].pinned_snapshots == ()
