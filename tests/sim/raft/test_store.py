"""Tests the stores of several managers in a simulation with random failures.

Clients read, write, compare and set, create and delete objects. Each member has a watcher, and one
more watcher moves between members. At the same time, connections fail, members stop, and other
members join or leave (`raft_chaos`).

Afterwards, the history of each object must be linearizable. Stores with the same version must be
equal, watchers must have seen each change, and the cluster must accept writes again. `make sim
TEST=test_stores SEED=17` repeats one run, `SEEDS=5000` makes more runs.
"""

import asyncio
import os

import pytest

from common.errors import Unavailable
from manager.store.store import Store
from tests.support.raft.clients import create_node
from tests.support.raft.runs import run_store_in_new_loop
from tests.support.raft.store_chaos import StoreChaos
from tests.support.raft.store_defects import restore_without_events
from tests.support.raft.store_world import StoreWorld, store_of
from tests.support.raft.world import Violation
from tests.support.waiting import until

SEEDS = int(os.environ.get("SEEDS", "20"))
GROUPS = max(SEEDS // 20, 1)
ONLY = os.environ.get("SEED")


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("part", [0] if ONLY else range(GROUPS))
def test_stores_are_linearizable_under_random_failures(part: int) -> None:
    seeds = [int(ONLY)] if ONLY else range(part, SEEDS, GROUPS)
    answered = terms = compared = resynced = moved = 0
    for seed in seeds:
        run = run_store_in_new_loop(seed)
        seen = run.stores.seen
        answered += run.history.count
        terms += len(seen.leaders)
        compared += seen.compared
        resynced += seen.resynced
        moved += seen.moved
    # With too many or too few faults, there are no results to check.
    if not ONLY:
        assert answered >= 100 * len(seeds)
        assert terms >= 2 * len(seeds)
        assert compared >= 20 * len(seeds)
        assert resynced >= len(seeds)
        assert moved >= 10 * len(seeds)


def test_a_failing_run_prints_the_command_that_repeats_it(monkeypatch: pytest.MonkeyPatch) -> None:
    restore_without_events(monkeypatch)
    with pytest.raises(
        Violation, match="TEST=test_stores_are_linearizable_under_random_failures make sim"
    ) as e:
        _run(range(20))
    assert "the last events:" in str(e.value)
    assert " -> m" in str(e.value)


async def test_a_leader_with_a_failed_disk_is_restarted_after_a_partition() -> None:
    """A leader with a failed disk hands over as soon as its network works again."""
    async with asyncio.TaskGroup() as group:
        world = StoreWorld("a full disk", group)
        old = await world.found(3)
        world.partition([old.member.id])
        old.disk.broken = True
        group.create_task(_write_fails(store_of(old)))
        await until(lambda: old.driver.disk_failed)
        assert old.alive
        await StoreChaos(world, "a full disk", 3).recover()
        assert not old.alive
        assert len(world.alive) == 3
        for process in world.alive:
            process.crash()


async def _write_fails(store: Store) -> None:
    with pytest.raises(Unavailable):
        await store.update(create_node("a", "lost"))


def _run(seeds: range) -> None:
    for seed in seeds:
        run_store_in_new_loop(seed)
