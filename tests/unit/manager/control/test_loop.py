"""Tests the code that runs the leader's loops."""

import asyncio
import contextlib
import datetime as dt
from collections.abc import Iterable, Iterator

import pytest

from common.errors import NotLeader
from common.model.node import Node
from manager.control import loop as control
from manager.leader_loops import run_leader_loops
from manager.store.store import Event, Store, Tx, View
from tests.support import build
from tests.support.fakes.memory_proposer import START, LoopClock, MemoryProposer, memory_store


class IndexLoop:
    """A loop that gives each node an index, and counts its calls."""

    def __init__(self, wake_at: dt.datetime | None = None) -> None:
        self.nodes: dict[str, None] = {}
        self.restored = 0
        self.passes: list[dt.datetime] = []
        self.wake_at = wake_at

    def load_state(self, view: View) -> Iterable[None]:
        self.restored += 1
        self.nodes = {node.id: None for node in view.find(Node) if not node.index}
        return ()

    def on_event(self, event: Event) -> None:
        if isinstance(event.object, Node) and not event.object.index:
            self.nodes[event.object.id] = None

    @property
    def is_dirty(self) -> bool:
        return bool(self.nodes)

    def reconcile(self, tx: Tx, now: dt.datetime) -> None:
        self.passes.append(now)
        if self.wake_at is not None and self.wake_at <= now:
            self.wake_at = None
        for id in list(self.nodes)[:10]:
            del self.nodes[id]
            tx.put(build.node(id, index=7))


@contextlib.asynccontextmanager
async def running(store: Store, *loops: control.Loop):  # type: ignore[no-untyped-def]
    async with asyncio.TaskGroup() as group:
        task = group.create_task(run_leader_loops(store, loops, LoopClock()))
        yield
        task.cancel()


def nodes_without_index(store: Store) -> list[Node]:
    return [node for node in store.view().find(Node) if not node.index]


async def test_a_loop_handles_existing_and_new_objects() -> None:
    store, loop = memory_store(), IndexLoop()
    await store.update(lambda tx: [tx.put(build.node(f"old{n}")) for n in range(25)])
    async with running(store, loop):
        await asyncio.sleep(1)
        assert not nodes_without_index(store)
        await store.update(lambda tx: tx.put(build.node("new")))
        await asyncio.sleep(control.QUIET_S * 2)
        assert not nodes_without_index(store)


async def test_a_short_burst_of_commits_causes_a_single_pass() -> None:
    store, loop = memory_store(), IndexLoop()
    async with running(store, loop):
        await asyncio.sleep(1)
        for number in range(9):
            await store.update(lambda tx, n=number: tx.put(build.node(f"n{n}")))
            await asyncio.sleep(control.QUIET_S / 2)
        await asyncio.sleep(1)
        assert len(loop.passes) == 1
        for number in range(100):
            await store.update(lambda tx, n=number: tx.put(build.node(f"m{n}")))
            await asyncio.sleep(control.QUIET_S / 2)
        assert 2 <= len(loop.passes) <= 30
        assert loop.passes[1] - loop.passes[0] < dt.timedelta(seconds=2)


async def test_a_loop_runs_at_its_wake_time() -> None:
    store = memory_store()
    when = START + dt.timedelta(seconds=30)
    loop = IndexLoop(wake_at=when)
    async with running(store, loop):
        await asyncio.sleep(29)
        assert loop.passes == []
        await asyncio.sleep(2)
        assert loop.passes == [when]


async def test_a_loop_that_always_wants_to_run_does_not_block_the_others() -> None:
    class Stubborn(IndexLoop):
        def reconcile(self, tx: Tx, now: dt.datetime) -> None:
            self.passes.append(now)

    store, stubborn, loop = memory_store(), Stubborn(wake_at=START), IndexLoop()
    async with running(store, stubborn, loop):
        await store.update(lambda tx: tx.put(build.node("a")))
        await asyncio.sleep(1)
        assert not nodes_without_index(store)
        assert len(stubborn.passes) <= 1.1 / control.PAUSE_S


async def test_a_loop_that_missed_changes_reads_the_whole_state_again() -> None:
    store = Store(LoopClock(), commits_max=2)
    store.become_leader(MemoryProposer(store))
    loop = IndexLoop()
    async with running(store, loop):
        await asyncio.sleep(1)
        for number in range(20):
            await store.update(lambda tx, n=number: tx.put(build.node(f"n{n}")))
        await asyncio.sleep(1)
        assert loop.restored > 1
        assert not nodes_without_index(store)


async def test_a_loop_changes_nothing_before_it_has_read_the_whole_state() -> None:
    """Changes in the meantime are not missed. Other loops run in between."""
    turn, turns = [0], list[int]()

    class Slow(IndexLoop):
        knows = False

        def load_state(self, view: View) -> Iterator[None]:
            self.knows = False
            for _ in range(100):
                turns.append(turn[0])
                yield
            yield from super().load_state(view)
            self.knows = True

        def on_event(self, event: Event) -> None:
            assert self.knows
            super().on_event(event)

        def reconcile(self, tx: Tx, now: dt.datetime) -> None:
            assert self.knows
            super().reconcile(tx, now)

    async def count() -> None:
        while len(turns) < 200:
            turn[0] += 1
            await asyncio.sleep(0)

    store = Store(LoopClock(), commits_max=20)
    store.become_leader(MemoryProposer(store))
    async with running(store, Slow(), Slow()), asyncio.TaskGroup() as group:
        group.create_task(count())
        for number in range(30):
            await store.update(lambda tx, n=number: tx.put(build.node(f"n{n}")))
        assert len(turns) < 200
        await asyncio.sleep(1)
        assert not nodes_without_index(store)
    assert len(set(turns[:200])) == 200


async def test_a_loop_that_fails_ends_the_leader_s_term() -> None:
    class Broken(IndexLoop):
        def reconcile(self, tx: Tx, now: dt.datetime) -> None:
            raise RuntimeError("broken")

    store, loop = memory_store(), IndexLoop()
    await store.update(lambda tx: tx.put(build.node("a")))
    with pytest.raises(ExceptionGroup) as failed:
        await run_leader_loops(store, [loop, Broken()], LoopClock())
    assert failed.group_contains(RuntimeError, match="broken")


async def test_a_failed_write_of_a_loop_ends_the_leader_s_term() -> None:
    store = Store(LoopClock())
    proposer = MemoryProposer(store)
    store.become_leader(proposer)
    await store.update(lambda tx: tx.put(build.node("a")))
    proposer.refuse()
    with pytest.raises(ExceptionGroup) as failed:
        await run_leader_loops(store, [IndexLoop()], LoopClock())
    assert failed.group_contains(NotLeader)
