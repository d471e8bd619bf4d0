"""Tests a new cluster made from the only manager that is left of three.

The power fails before each write and sync that the creation of the new cluster needs. Afterwards,
there must be either the old cluster or the new one.
"""

import asyncio
import contextlib
import random

import pytest

from common.errors import Conflict, Unavailable
from manager.raft.errors import StorageFailed
from manager.raft.log import RaftLog
from manager.raft.message import Configuration, Entry, EntryKind, Member
from manager.raft.recover_cluster import force_single_member, single_member_config, summarize_log
from tests.support.raft.file_disk import FaultyFileDisk
from tests.support.raft.runs import in_new_loop, real_files
from tests.support.raft.world import SIM_CONFIG, World, member
from tests.support.waiting import until

TAIL = [b"tail %d" % number for number in range(3)]


async def _play(step: int, writes: int) -> int:
    """Run the scenario, and return the number of disk steps that the last manager needed.

    The power fails before disk step number `step` (0: never).
    """
    async with asyncio.TaskGroup() as group:
        with real_files() as files:
            world = World(f"survivor {step}", group, files=files)
            try:
                return await _scenario(world, step, writes)
            finally:
                for process in world.alive:
                    process.crash()


async def _scenario(world: World, step: int, writes: int) -> int:
    survivor = await world.found(3)
    for number in range(writes):
        await _write(world, b"before %d" % number)
    world.crash("m2")
    world.crash("m3")
    await _leave_a_tail(survivor.driver.propose)
    world.crash("m1")

    steps = await _force(world, step)
    disk = world.make_disk("m1", random.Random(1))
    stored = await disk.load()
    disk.crash()
    alone = stored.snapshot is not None and len(stored.snapshot.configuration.members) == 1
    if not alone:
        assert step, "nothing had failed"
        assert _tail(stored.entries) == TAIL
        await _force(world, 0)

    world.start("m1")
    first = await world.await_leader()
    for value in TAIL:
        world.checker.acknowledged[value] = next(
            index for index, data in first.machine.values if data == value
        )
    await _write(world, b"alone")
    await world.add("m4")
    await world.add("m5")
    term = first.driver.status.term
    for lost in ("m2", "m3"):
        process = world.start(lost)
        async with asyncio.timeout(60):
            await until(lambda process=process: process.driver.status.removed)
    await _write(world, b"together")
    assert first.driver.status.term == term, "they disturb nobody"
    await world.await_applied(("m1", "m4", "m5"), max(world.checker.acknowledged.values()))
    world.compare(("m1", "m4", "m5"))
    if world.checker.violation:
        raise world.checker.violation
    return steps


async def _leave_a_tail(propose) -> None:  # type: ignore[no-untyped-def]
    """Add log entries that no other member has. The leader does not know yet that it is alone."""
    async with asyncio.TaskGroup() as group:
        for value in TAIL:
            group.create_task(_uncertain(propose, value))


async def _uncertain(propose, value: bytes) -> None:  # type: ignore[no-untyped-def]
    with contextlib.suppress(Unavailable):
        await propose(value)


async def _force(world: World, step: int) -> int:
    disk = world.make_disk("m1", random.Random(f"{step}"))
    assert isinstance(disk, FaultyFileDisk)
    if step:
        disk.fail_at(step)
    with contextlib.suppress(StorageFailed):
        await force_single_member(disk, member("m1"), world.make_machine("m1"), lambda: b"forced")
    steps = disk.directory.steps
    disk.crash()
    return steps


def _tail(entries) -> list[bytes]:  # type: ignore[no-untyped-def]
    return [entry.data for entry in entries if entry.data.startswith(b"tail")]


async def _write(world: World, value: bytes) -> None:
    leader = await world.await_leader()
    world.checker.acknowledged[value] = await leader.driver.propose(value)


@pytest.mark.long_matrix
@pytest.mark.parametrize("writes", [5, SIM_CONFIG.snapshot_entries + 10])
def test_a_forced_new_cluster_survives_a_power_failure_at_any_step(writes: int) -> None:
    steps = in_new_loop(lambda: _play(0, writes))
    assert steps > 5
    for step in range(1, steps + 1):
        in_new_loop(lambda step=step: _play(step, writes))


def test_a_forced_new_cluster_has_only_the_last_manager() -> None:
    old = Configuration((member("m1"), member("m2", learner=True), member("m3")), ("m0",))
    moved = Member("m2", "node-m2", "m2.example:99", learner=True)
    assert single_member_config(old, moved) == Configuration(
        (Member("m2", "node-m2", "m2.example:99"),), ("m0", "m1", "m3")
    )
    with pytest.raises(Conflict, match="not a member"):
        single_member_config(old, member("m4"))


def test_a_survey_separates_committed_from_uncertain_entries() -> None:
    texts = enumerate((b"a", b"b", b"c"), 1)
    log = RaftLog(entries=[Entry(index, 1, EntryKind.DATA, data) for index, data in texts])
    log.commit = 1
    found = summarize_log(log, 4)
    assert (found.term, found.last_index, found.last_term, found.commit) == (4, 3, 1, 1)
    assert [entry.data for entry in found.tail] == [b"b", b"c"]
