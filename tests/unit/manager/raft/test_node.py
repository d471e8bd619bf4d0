"""Tests the class that runs a Raft member: what its callers can rely on."""

import asyncio
import contextlib
import logging
import random
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from common.errors import Conflict, NotLeader, ProposalUncertain
from manager.raft.config import RaftConfig
from manager.raft.errors import LogCorrupted, StorageFailed
from manager.raft.membership import AddLearner, PromoteLearner, RemoveMember, UpdateAddress
from manager.raft.message import Append, Heartbeat, Member, SnapshotMeta, encode
from manager.raft.node import RaftNode, bootstrap
from manager.raft.storage import FileStorage
from tests.support.raft.disk import FakeDisk, Platter
from tests.support.raft.world import SIM_CONFIG, Checker, Machine, Process, World, member
from tests.support.waiting import until

QUIET = RaftConfig()


@contextlib.asynccontextmanager
async def world(size: int, config: RaftConfig = QUIET) -> AsyncIterator[World]:
    """Create a cluster of `size` members without failures, led by m1."""
    async with asyncio.TaskGroup() as group:
        made = World("driver", group, config=config)
        await made.found(size)
        try:
            yield made
            if made.checker.violation:
                raise made.checker.violation
        finally:
            for process in made.alive:
                process.crash()


def now() -> float:
    return asyncio.get_running_loop().time()


async def write(process: Process, *values: bytes) -> int:
    return max(await asyncio.gather(*map(process.driver.propose, values)))


async def test_a_write_returns_after_it_was_committed_and_applied_locally() -> None:
    async with world(3) as w:
        leader = w.processes["m1"]
        index = await leader.driver.propose(b"x")
        assert leader.machine.values == [(index, b"x")]
        assert leader.driver.status.applied == index


async def test_concurrent_writes_share_disk_syncs() -> None:
    async with world(3) as w:
        leader = w.processes["m1"]
        syncs = 0
        real_write = leader.disk.write

        async def count(*args: object) -> None:
            nonlocal syncs
            syncs += 1
            await real_write(*args)  # type: ignore[arg-type]

        leader.disk.write = count  # type: ignore[method-assign, assignment]
        await write(leader, *(b"%d" % number for number in range(1000)))
        assert [value for _, value in leader.machine.values] == [b"%d" % n for n in range(1000)]
        assert syncs < 5


async def test_a_new_leader_accepts_writes_within_1_5_seconds() -> None:
    """The time begins when the old leader fails."""
    waits = []
    for _ in range(10):
        async with world(3) as w:
            await w.processes["m1"].driver.propose(b"before")
            w.crash("m1")
            died = now()
            leader = await w.await_leader()
            await leader.driver.propose(b"after")
            waits.append(now() - died)
    assert max(waits) < 1.5
    assert sum(waits) / len(waits) < 1.0


async def test_writes_continue_as_long_as_a_majority_of_members_runs() -> None:
    async with world(5) as w:
        leader = w.processes["m1"]
        w.crash("m2")
        w.crash("m3")
        began = now()
        await write(leader, b"1", b"2")
        assert now() - began < 0.2
        w.crash("m4")
        with pytest.raises(ProposalUncertain):
            await leader.driver.propose(b"3")
        assert now() - began < 2
        with pytest.raises(NotLeader, match="no leader"):
            await leader.driver.propose(b"4")
        w.start("m2")
        leader = await w.await_leader()
        await leader.driver.propose(b"5")


async def test_the_leader_s_status_names_silent_members() -> None:
    async with world(3) as w:
        leader = w.processes["m1"].driver
        w.crash("m3")
        nodes = {member.id: member.node_id for member in leader.status.members}
        # the leader has just received a message from m3
        assert not leader.status.is_peer_unreachable(nodes["m3"])
        await until(lambda: leader.status.is_peer_unreachable(nodes["m3"]))
        assert not leader.status.is_peer_unreachable(nodes["m2"])
        assert not leader.status.is_peer_unreachable(nodes["m1"])
        assert not leader.status.is_peer_unreachable("a worker")


async def test_a_write_for_an_old_term_is_refused() -> None:
    async with world(3) as w:
        driver = w.processes["m1"].driver
        term = driver.status.term
        await driver.propose(b"x", term=term)
        with pytest.raises(NotLeader, match="no longer leads in term"):
            await driver.propose(b"y", term=term - 1)


async def test_a_follower_refuses_requests_and_names_the_leader() -> None:
    async with world(3) as w:
        follower = w.processes["m2"].driver
        for call in (
            follower.propose(b"x"),
            follower.read_barrier(),
            follower.transfer_leadership(),
        ):
            with pytest.raises(NotLeader) as refused:
                await call
            assert refused.value.leader_address == "m1.example:2377"
        leader = follower.status.leader
        assert leader
        assert leader.id == "m1"


async def test_a_write_to_a_separated_leader_fails_and_is_not_kept() -> None:
    """When the old leader is back, an entry of the new leader has the place of its own entry."""
    async with world(3) as w:
        old = w.processes["m1"]
        w.partition(["m1"])
        task = asyncio.ensure_future(old.driver.propose(b"lost"))  # noqa: TID251 - awaited below
        await until(lambda: any(p is not old and p.driver.status.is_leader for p in w.alive))
        w.heal()
        with pytest.raises((NotLeader, ProposalUncertain)):
            await task
        await w.await_applied(["m1", "m2", "m3"], old.driver.status.commit)
        assert b"lost" not in [value for _, value in w.processes["m2"].machine.values]


async def test_a_read_barrier_covers_all_confirmed_writes() -> None:
    async with world(3) as w:
        leader = w.processes["m1"].driver
        index = await leader.propose(b"x")
        assert await leader.read_barrier() >= index
        w.partition(["m1"])
        with pytest.raises(NotLeader):
            await leader.read_barrier()


async def test_wait_change_reports_each_new_leader_and_address() -> None:
    async with world(3) as w:
        driver = w.processes["m2"].driver
        seen = driver.status
        w.crash("m1")
        roles = []
        while not (seen.leader_id and seen.leader_id != "m1"):
            seen = await driver.wait_change(seen)
            roles.append(seen.role)
        assert roles
        members = seen.members
        leader = await w.await_leader()
        await leader.driver.change_members(UpdateAddress("m1", "elsewhere:1"))
        while seen.members == members:
            seen = await driver.wait_change(seen)
        found = next(m for m in seen.members if m.id == "m1")
        assert found.address == "elsewhere:1"


async def test_the_address_of_a_stopped_member_can_be_changed() -> None:
    async with world(3) as w:
        w.crash("m3")
        await w.processes["m1"].driver.change_members(UpdateAddress("m3", "m3.new:2377"))
        w.start("m3")
        await until(lambda: Member("m3", "node-m3", "m3.new:2377") in w.processes[
            "m3"].driver.status.members)  # fmt: skip


async def test_members_can_be_added_and_removed_between_writes() -> None:
    async with world(1) as w:
        leader = w.processes["m1"]
        for number in range(2, 6):
            await w.add(f"m{number}")
            await leader.driver.propose(b"%d" % number)
        for number in range(2, 5):
            await leader.driver.change_members(RemoveMember(f"m{number}"))
            await leader.driver.propose(b"-%d" % number)
        await until(lambda: all(w.processes[f"m{n}"].driver.status.removed for n in (2, 3, 4)))
        await w.await_applied(["m5"], leader.driver.status.commit)
        assert w.processes["m5"].machine.values == leader.machine.values


async def test_concurrent_membership_changes_wait_for_each_other() -> None:
    async with world(3) as w:
        driver = w.processes["m1"].driver
        for name in ("m4", "m5"):
            w.start(name)
        await asyncio.gather(
            driver.change_members(AddLearner(member("m4"))),
            driver.change_members(AddLearner(member("m5"))),
        )
        await until(lambda: all(f.match > 0 for f in driver.status.followers))
        await driver.change_members(PromoteLearner("m4"))
        learners = [m.id for m in driver.status.members if m.learner]
        assert learners == ["m5"]


async def test_a_membership_change_fails_if_the_leader_stops_before_the_change_begins() -> None:
    async with world(3) as w:
        leader = w.processes["m1"]
        w.crash("m2")
        w.crash("m3")
        with pytest.raises(TimeoutError):  # this change is in the log, but cannot be committed
            async with asyncio.timeout(0.01):
                await leader.driver.change_members(UpdateAddress("m1", "first:1"))
        asyncio.get_running_loop().call_later(0.01, leader.crash)
        with pytest.raises(NotLeader):
            async with asyncio.timeout(10):
                await leader.driver.change_members(UpdateAddress("m1", "second:1"))


async def test_a_leader_hands_over_before_it_stops() -> None:
    async with world(3) as w:
        await w.processes["m1"].driver.propose(b"x")
        began = now()
        await w.processes["m1"].driver.stop()
        leader = await w.await_leader()
        assert leader.member.id != "m1"
        await leader.driver.propose(b"y")
        assert now() - began < 0.3
        await until(lambda: not w.processes["m1"].alive)


async def test_leadership_can_be_transferred_to_a_chosen_member() -> None:
    async with world(3) as w:
        await w.processes["m1"].driver.transfer_leadership("m3")
        leader = await w.await_leader()
        assert leader.member.id == "m3"


async def test_a_leader_stays_if_the_next_leader_is_unreachable() -> None:
    async with world(3) as w:
        leader = w.processes["m1"].driver
        w.partition(["m2"])
        with pytest.raises(Conflict, match="did not take over"):
            await leader.transfer_leadership("m2")
        await leader.propose(b"x")


async def test_no_write_is_lost_if_all_members_restart_at_once() -> None:
    """They restore their state from snapshots and logs."""
    async with world(3, SIM_CONFIG) as w:
        await write(w.processes["m1"], *(b"%d" % number for number in range(200)))
        before = list(w.processes["m1"].machine.values)
        await until(lambda: all(w.platters[name].snapshots for name in ("m1", "m2", "m3")))
        for name in ("m1", "m2", "m3"):
            w.crash(name)
        for name in ("m1", "m2", "m3"):
            w.start(name)
        leader = await w.await_leader()
        index = await leader.driver.propose(b"after")
        await w.await_applied(["m1", "m2", "m3"], index)
        for name in ("m1", "m2", "m3"):
            assert w.processes[name].machine.values == [*before, (index, b"after")]


async def test_logs_stay_short_under_steady_writes() -> None:
    async with world(3, SIM_CONFIG) as w:
        for _ in range(50):
            await write(w.processes["m1"], *(b"%d" % number for number in range(20)))
        for process in w.alive:
            log = process.driver.raft.log
            assert log.last_index - log.base_index < 3 * SIM_CONFIG.snapshot_entries


async def test_log_limits_can_be_changed_while_a_member_runs() -> None:
    """A limit that is set to 0 stays as it was."""
    async with world(1) as w:
        driver = w.processes["m1"].driver
        driver.set_log_limits(snapshot_entries=20, keep_entries=5)
        await write(w.processes["m1"], *(b"%d" % number for number in range(30)))
        await until(lambda: driver.raft.snapshot is not None)
        log = driver.raft.log
        assert driver.raft.snapshot
        assert log.base_index == driver.raft.snapshot.index - 5
        driver.set_log_limits(snapshot_entries=0, keep_entries=1)
        driver.snapshot_soon()
        written = log.last_index
        await until(lambda: log.base_index == written - 1)


async def test_a_leader_whose_disk_fails_hands_over_and_stops(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The other members do not have to wait until they miss its heartbeats."""
    async with world(3) as w:
        old = w.processes["m1"]
        await old.driver.propose(b"w")
        old.disk.broken = True
        began = asyncio.get_running_loop().time()
        with pytest.raises(ProposalUncertain):
            await old.driver.propose(b"x")
        leader = await w.await_leader()
        assert leader is not old
        assert asyncio.get_running_loop().time() - began < QUIET.election_min_ms / 2000
        await leader.driver.propose(b"y")
        [record] = [record for record in caplog.records if record.levelno == logging.ERROR]
        assert record.getMessage() == "the disk of the Raft log has failed"
        with pytest.raises(NotLeader, match="starting or stopping"):
            await old.driver.propose(b"z")


def single_member(disk: FakeDisk | FileStorage) -> RaftNode:
    class Nowhere:
        def send(self, member: Member, message: bytes) -> None: ...

    return RaftNode(
        member_id="m1",
        config=QUIET,
        disk=disk,
        network=Nowhere(),
        machine=Machine("m1", Checker()),
        rng=random.Random(1),
    )


async def test_a_disk_failure_ends_run_with_the_disks_error() -> None:
    disk = FakeDisk(Platter(), random.Random(1))
    await bootstrap(disk, member("m1"))
    disk.broken = True
    with pytest.raises(StorageFailed, match="no space left"):
        await single_member(disk).run()


async def test_a_leader_replaces_a_damaged_snapshot_and_continues(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The damage is found while a new member gets the snapshot.

    The state in memory is still good.
    """
    async with world(1, SIM_CONFIG) as w:
        leader = w.processes["m1"]
        for number in range(3 * SIM_CONFIG.snapshot_entries):
            await leader.driver.propose(b"%d" % number)
        damaged = leader.driver.raft.snapshot
        assert damaged
        asked = 0
        read = leader.disk.read_snapshot

        async def read_snapshot(meta: SnapshotMeta, offset: int, length: int) -> bytes:
            nonlocal asked
            if meta == damaged:
                asked += 1
                raise LogCorrupted("snapshot", offset, "a frame is not what was written")
            return await read(meta, offset, length)

        monkeypatch.setattr(leader.disk, "read_snapshot", read_snapshot)
        await leader.driver.propose(b"so that the next is of another entry")
        await w.add("m2")
        await w.await_applied(["m2"], leader.driver.status.commit)
        assert leader.alive
        assert 0 < asked < 20
        assert w.processes["m2"].machine.values == leader.machine.values
        assert "a snapshot on disk cannot be used" in caplog.text


async def test_a_requested_snapshot_contains_all_earlier_writes() -> None:
    """The request can also come before the member has started."""
    async with world(1) as w:
        driver = w.processes["m1"].driver
        await driver.propose(b"x")
        written = driver.raft.log.last_index
        driver.snapshot_soon()
        await until(lambda: driver.raft.snapshot is not None)
        taken = driver.raft.snapshot
        assert taken
        assert taken.index == written
        w.crash("m1")
        again = w.start("m1").driver
        again.snapshot_soon()
        await until(lambda: bool(again.raft.snapshot) and again.raft.snapshot is not taken)


async def test_a_damaged_log_ends_run_with_the_name_of_the_file(tmp_path: Path) -> None:
    disk = FileStorage(tmp_path, "m1")
    await bootstrap(disk, member("m1"))
    await disk.close()
    path = tmp_path / "log-0000000000000001.wal"
    content = bytearray(path.read_bytes())
    content[200] ^= 1
    path.write_bytes(content)
    with pytest.raises(LogCorrupted, match=path.name):
        await single_member(FileStorage(tmp_path, "m1")).run()


async def test_bootstrap_does_not_replace_an_existing_cluster(tmp_path: Path) -> None:
    disk = FileStorage(tmp_path, "m1")
    await bootstrap(disk, member("m1"))
    with pytest.raises(Conflict, match="already"):
        await bootstrap(disk, member("m1"))
    await disk.close()


@pytest.mark.real_time
async def test_a_single_member_finds_its_writes_in_real_files_after_a_restart(
    tmp_path: Path,
) -> None:
    disk = FileStorage(tmp_path, "m1")
    await bootstrap(disk, member("m1"))
    await disk.close()
    for start in range(3):
        driver = single_member(FileStorage(tmp_path, "m1"))
        async with asyncio.timeout(10), asyncio.TaskGroup() as group:
            group.create_task(driver.run())
            seen = driver.status
            while not seen.is_leader:
                seen = await driver.wait_change(seen)
            await asyncio.gather(*(driver.propose(b"%d" % n) for n in range(100)))
            machine = driver._machine
            assert isinstance(machine, Machine)
            await driver.read_barrier()
            assert len(machine.values) == 100 * (start + 1)
            await driver.stop()


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(b"", id="nothing"),
        pytest.param(b"\xff" * 50, id="no MessagePack"),
        pytest.param(msgspec.msgpack.encode(["n", "a:1", ["?", "m2", "m1", 1]]), id="no kind"),
        pytest.param(encode("n", "a:1", Heartbeat("m2", "m1", -1, 0, 0)), id="a negative term"),
        pytest.param(encode("n", "a:1", Heartbeat("m2", "m1", 1 << 63, 0, 0)), id="a huge term"),
        pytest.param(
            encode("n", "a:1", Heartbeat("m2", "m1", (1 << 62) - 1, 0, 0)), id="no terms left"
        ),
        pytest.param(encode("n", "a:1", Append("m2", "m1", 99, -5, 0, 0)), id="a negative index"),
    ],
)
async def test_invalid_messages_are_ignored(data: bytes) -> None:
    async with world(1) as w:
        driver = w.processes["m1"].driver
        term = driver.status.term
        driver.receive(data)
        await driver.propose(b"x")
        assert driver.status.term == term


async def test_random_messages_never_stop_a_member() -> None:
    rng = random.Random(11)
    good = encode("n", "a:1", Append("m2", "m1", 1, 1, 1, 1))
    async with world(1) as w:
        driver = w.processes["m1"].driver
        for _ in range(3000):
            data = bytearray(good)
            for _ in range(rng.randint(1, 4)):
                data[rng.randrange(len(data))] = rng.randrange(256)
            driver.receive(bytes(data))
            driver.receive(rng.randbytes(rng.randrange(40)))
        await asyncio.sleep(5)
        assert w.processes["m1"].alive


async def test_messages_in_the_name_of_another_manager_are_ignored() -> None:
    """With votes in the name of other managers, any manager could become the leader."""
    async with world(3) as w:
        leader = w.processes["m1"]
        term = leader.driver.raft.term
        forged = encode("n", "a:1", Heartbeat("m2", "m1", term + 1, 0, 0))
        leader.driver.receive(forged, member("m3").node_id)
        assert leader.driver.raft.term == term
        leader.driver.receive(forged, member("m2").node_id)
        assert leader.driver.raft.term == term + 1
