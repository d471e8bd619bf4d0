"""Tests watches and snapshots, and that all managers have the same state."""

import asyncio
import gc
import random
from collections.abc import Iterable, Iterator

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from common.model.base import Version
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task
from manager.store.change import UnreadableEntry
from manager.store.persistent_map import PersistentMap
from manager.store.snapshot_codec import MAGIC, PIECE_BYTES
from manager.store.store import Store, Tx, WatchLagged
from manager.store.tables import KINDS
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock, MemoryProposer, memory_store


def actions_and_ids(events: list[object]) -> list[tuple[str, str]]:
    return [(event.action, event.object.id) for event in events]  # type: ignore[attr-defined]


def restore(store: Store, index: int, pieces: Iterable[bytes]) -> None:
    restoring = store.begin_restore(index)
    for piece in pieces:
        restoring.add_chunk(piece)
    for _ in restoring.end():
        pass
    restoring.activate()


async def test_a_watcher_gets_each_change_with_the_old_object() -> None:
    store = memory_store()
    with store.watch() as watcher:
        await store.update(lambda tx: tx.put(build.node("a")))
        await store.update(lambda tx: tx.put(build.node("a", index=3)))
        await store.update(lambda tx: tx.delete(Node, "a"))
        created, updated, removed = await watcher.next()
    assert (created.action, created.old) == ("create", None)
    assert (updated.action, updated.old) == ("update", created.object)
    assert removed.action == "remove"
    assert removed.object == updated.object


async def test_a_watcher_waits_for_the_next_commit() -> None:
    store = memory_store()
    with store.watch() as watcher:
        async with asyncio.TaskGroup() as group:
            waiting = group.create_task(watcher.next())
            await asyncio.sleep(100)
            assert not waiting.done()
            await store.update(lambda tx: tx.put(build.node("a")))
        assert actions_and_ids(list(waiting.result())) == [("create", "a")]


async def test_a_watch_from_an_earlier_version_replays_the_changes() -> None:
    store = Store(LoopClock(), commits_max=3)
    store.become_leader(MemoryProposer(store))
    for number in range(1, 6):
        await store.update(lambda tx, n=number: tx.put(build.node(f"n{n}")))
    with store.watch(since=3) as watcher:
        assert actions_and_ids(list(watcher.take_events())) == [("create", "n4"), ("create", "n5")]
    with store.watch(since=2) as watcher:
        assert len(watcher.take_events()) == 3
    with store.watch(since=1) as watcher:
        with pytest.raises(WatchLagged):
            await watcher.next()
        await store.update(lambda tx: tx.put(build.node("later")))
        assert actions_and_ids(list(await watcher.next())) == [("create", "later")]
    with store.watch(since=store.version) as watcher:
        assert watcher.take_events() == []


async def test_a_watch_cannot_start_at_a_version_that_a_snapshot_skipped() -> None:
    """A snapshot gives only the difference to the version before it, not to those in between."""
    ahead = Store(LoopClock())
    behind = Store(LoopClock())
    ahead.become_leader(MemoryProposer(ahead))
    await ahead.update(lambda tx: tx.put(build.node("a")))
    restore(behind, ahead.version, ahead.snapshot())
    await ahead.update(lambda tx: tx.put(build.node("b")))
    await ahead.update(lambda tx: tx.put(build.node("c")))
    seen = ahead.version
    await ahead.update(lambda tx: tx.delete(Node, "b"))
    with behind.watch() as watching:
        restore(behind, ahead.version, ahead.snapshot())
        assert actions_and_ids(list(watching.take_events())) == [("create", "c")]
    with behind.watch(since=seen) as watcher, pytest.raises(WatchLagged):
        watcher.take_events()
    with behind.watch(since=ahead.version) as watcher:
        assert watcher.take_events() == []


async def test_a_watch_cannot_start_at_a_future_version() -> None:
    """Otherwise, a watcher that comes from another manager would get the same changes again."""
    store = memory_store()
    await store.update(lambda tx: tx.put(build.node("a")))
    with store.watch(since=store.version + 1) as watcher:
        with pytest.raises(WatchLagged):
            watcher.take_events()
        await store.update(lambda tx: tx.put(build.node("b")))
        assert actions_and_ids(list(watcher.take_events())) == [("create", "b")]


@pytest.mark.parametrize(
    "bounds", [{"commits_max": 2}, {"events_max": 5}, {"bytes_max": 1000}], ids=lambda b: min(b)
)
async def test_a_slow_watcher_gets_an_error_and_other_watchers_continue(
    bounds: dict[str, int],
) -> None:
    store = Store(LoopClock(), **bounds)
    store.become_leader(MemoryProposer(store))
    with store.watch() as slow, store.watch() as quick:
        for number in range(6):
            await store.update(
                lambda tx, n=number: [tx.put(build.node(f"n{n}-{i}")) for i in range(2)]
            )
            assert len(quick.take_events()) == 2
        with pytest.raises(WatchLagged):
            slow.take_events()
        assert slow.take_events() == []


async def test_a_watcher_of_some_kinds_ignores_changes_of_other_kinds() -> None:
    store = Store(LoopClock(), commits_max=4)
    store.become_leader(MemoryProposer(store))
    with store.watch(kinds=frozenset({Service})) as some:
        for number in range(10):
            await store.update(lambda tx, n=number: tx.put(build.node(f"n{n}")))
        assert not await some.wait(0.1)
        await store.update(lambda tx: [tx.put(build.node("x")), tx.put(build.service("a"))])
        await store.update(lambda tx: tx.put(build.node("y")))
        assert await some.wait(0.1)
        assert actions_and_ids(some.take_events()) == [("create", "service-a")]
        for number in range(10):
            await store.update(lambda tx, n=number: tx.put(build.service(f"b{n}")))
        with pytest.raises(WatchLagged):
            some.take_events()
        await store.update(lambda tx: tx.put(build.node("z")))
        assert some.take_events() == []


async def test_no_change_is_missed_between_view_and_watch() -> None:
    store = memory_store()
    await store.update(lambda tx: tx.put(build.node("a")))
    view, watcher = store.view(), store.watch()
    with watcher:
        await store.update(lambda tx: tx.put(build.node("b")))
        assert [node.id for node in view.find(Node)] == ["a"]
        assert actions_and_ids(list(watcher.take_events())) == [("create", "b")]


async def test_watchers_get_only_the_differences_of_a_restored_snapshot() -> None:
    source, target = memory_store(), memory_store()
    for store in (source, target):
        await store.update(lambda tx: [tx.put(build.node(name)) for name in "abc"])
    await source.update(lambda tx: tx.put(build.node("b", index=9)))
    await source.update(lambda tx: tx.delete(Node, "c"))
    await source.update(lambda tx: tx.put(build.service("web")))
    with target.watch() as watcher:
        restore(target, 10, source.snapshot())
        expected = [("remove", "c"), ("update", "b"), ("create", "service-web")]
        assert sorted(actions_and_ids(list(watcher.take_events()))) == sorted(expected)
        restore(target, 11, source.snapshot())
        assert watcher.take_events() == []
    assert target.digest() == source.digest()
    assert target.view().find(Service, name="web")
    assert target.version == 11


async def test_restored_objects_are_found_by_every_index() -> None:
    source, target = memory_store(), memory_store()
    for number in range(300):
        await source.update(
            lambda tx, n=number: [
                tx.put(build.node(f"n{n}")),
                tx.put(build.service(f"s{n}")),
                tx.put(build.network(f"net{n}")),
                tx.put(build.task(build.service(f"s{n}"), slot=1 + n % 3, node=f"n{n % 7}")),
            ]
        )
    restore(target, source.version, source.snapshot())
    for kind in KINDS:
        assert target.view().find(kind.type) == source.view().find(kind.type)
        for index, keys in kind.indexes.items():
            for key in {key for object in source.view().find(kind.type) for key in keys(object)}:
                by = {index: key}
                assert target.view().find(kind.type, **by) == source.view().find(kind.type, **by)
    target.become_leader(MemoryProposer(target))
    await target.update(lambda tx: tx.delete(Service, "service-s7"))
    assert not target.view().find(Service, name="s7")


async def test_tasks_of_a_restored_snapshot_share_their_specs() -> None:
    source, target = memory_store(), memory_store()

    def write(tx: Tx) -> None:
        web = tx.put(build.service("web"))
        newer = replace(web.spec.task_template, force_update=1)
        for number in range(4):  # two tasks have the service's present spec, and two an earlier one
            version = (web.spec_version, Version(index=7))[number % 2]
            spec = (web.spec.task_template, newer)[number % 2]
            task = build.task(web, id=f"t{number}")
            tx.put(replace(task, spec=spec, spec_version=version))

    await source.update(write)
    restore(target, source.version, source.snapshot())
    assert target.digest() == source.digest()
    assert len({id(task.spec) for task in target.view().find(Task)}) == 2


async def test_a_snapshot_that_is_restored_at_the_start_causes_no_events() -> None:
    source, target = memory_store(), memory_store()
    await source.update(lambda tx: tx.put(build.node("a")))
    restore(target, 5, source.snapshot())
    with target.watch(since=5) as watcher:
        assert watcher.take_events() == []
    with target.watch(since=4) as watcher, pytest.raises(WatchLagged):
        watcher.take_events()


async def test_the_garbage_collector_does_not_track_stored_objects() -> None:
    """In a large cluster, the garbage collector would stop the event loop for a second."""
    store = memory_store()
    for number in range(100):
        await store.update(lambda tx, n=number: tx.put(build.service(f"s{n}")))
    stored = store.view().find(Service)
    assert not any(map(gc.is_tracked, stored))
    assert not any(gc.is_tracked(service.spec) for service in stored)


async def test_a_watcher_that_starts_during_a_restore_gets_an_error() -> None:
    """It must read the whole state again.

    The differences were not calculated, because there was no watcher at the beginning.
    """
    source, target = memory_store(), memory_store()
    await source.update(lambda tx: tx.put(build.node("a")))
    restoring = target.begin_restore(5)
    for piece in source.snapshot():
        restoring.add_chunk(piece)
    for _ in restoring.end():
        pass
    with target.watch() as watcher:
        restoring.activate()
        with pytest.raises(WatchLagged):
            watcher.take_events()
        assert watcher.take_events() == []
    with target.watch(since=4) as watcher, pytest.raises(WatchLagged):
        watcher.take_events()
    with target.watch(since=5) as watcher:
        assert watcher.take_events() == []


async def test_a_snapshot_contains_no_later_writes() -> None:
    source, target = memory_store(), memory_store()
    await source.update(lambda tx: [tx.put(build.node(f"n{n}")) for n in range(50)])
    before = source.digest()
    pieces = source.snapshot()
    await source.update(lambda tx: tx.delete(Node, "n7"))
    await source.update(lambda tx: tx.put(build.service("web")))
    restore(target, 9, pieces)
    assert target.digest() == before


async def many_objects() -> Store:
    store = memory_store()
    web = build.service("web", networks=["net"])
    tasks = [build.task(web, slot=n % 90, id=f"t{n}") for n in range(700)]
    await store.update(lambda tx: [tx.put(one) for one in (web, build.node("a"), *tasks)])
    return store


async def test_a_snapshot_can_be_restored_from_pieces_of_any_size(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("manager.store.snapshot_codec.RECORD_MAX", 50_000)
    source = await many_objects()
    pieces = list(source.snapshot())
    assert len(pieces) > 5
    assert max(map(len, pieces)) < 2 * PIECE_BYTES
    whole, rng = b"".join(pieces), random.Random(5)
    for most in (1, 100, len(whole)):
        target = memory_store()
        cut, place = [], 0
        while place < len(whole):
            cut.append(whole[place : place + rng.randint(1, most)])
            place += len(cut[-1])
        restore(target, 100, cut)
        assert target.digest() == source.digest()
        assert b"".join(target.snapshot()) == whole
        for by in ({"service_id": "service-web"}, {}):
            found = [sorted(t.id for t in s.view().find(Task, **by)) for s in (source, target)]
            assert found[0] == found[1] != []
        target.become_leader(MemoryProposer(target))
        await target.update(lambda tx: [tx.delete(Task, f"t{n}") for n in range(0, 700, 3)])
        assert len(target.view().find(Task)) == 700 - 234


async def test_a_snapshot_of_an_earlier_release_is_read() -> None:
    source, target = await many_objects(), memory_store()
    objects = [("task", task) for task in source.view().find(Task)]
    whole = msgspec.msgpack.encode((1, objects))
    restore(target, 1, [whole[:1], whole[1:2000], whole[2000:]])
    assert target.view().find(Task, service_id="service-web")
    assert len(target.view().find(Task)) == 700
    with pytest.raises(UnreadableEntry, match="format 3"):
        restore(target, 1, [msgspec.msgpack.encode((3, objects))])


async def test_an_incomplete_or_invalid_snapshot_is_refused() -> None:
    store = memory_store()
    await store.update(lambda tx: [tx.put(build.node(name)) for name in "ab"])
    whole = b"".join(store.snapshot())
    target = memory_store()
    for length in range(len(whole)):
        with pytest.raises(UnreadableEntry):
            restore(target, 1, [whole[:length]])
    record = whole[len(MAGIC) : len(MAGIC) + 4 + int.from_bytes(whole[len(MAGIC) :][:4], "big")]
    twice = MAGIC + record * 2 + bytes(4) + bytes((0, 0, 0, 2))
    web = build.service("web")
    await store.update(lambda tx: (tx.put(web), tx.put(build.task(web, id="t1"))))
    alone = b"".join(store.snapshot()).replace(b"service-web", b"service-app", 1)
    for wrong, why in (
        (whole + b"x", "follows its end"),
        (twice, "twice"),
        (alone, "no service for the task t1"),
        (MAGIC + record + whole[-8:], "1 of 2"),
        (MAGIC + b"\xff" * 9, "too long"),
        (b"SHOALSTATE 3\n", "does not know"),
    ):
        with pytest.raises(UnreadableEntry, match=why):
            restore(target, 1, [wrong])
    assert target.version == 0


async def test_followers_have_the_same_state_as_the_leader() -> None:
    """Followers get the leader's state from the log, or from a snapshot and the rest of the log."""
    leader, follower, late = (Store(LoopClock()) for _ in range(3))
    proposer = MemoryProposer(leader, (follower,), delay_s=0.1)
    leader.become_leader(proposer)
    web = build.service("web")
    await leader.update(lambda tx: tx.put(web))

    async def churn(number: int) -> None:
        for slot in range(20):
            task = build.task(web, slot=slot, id=f"t{number}-{slot}")
            await leader.update(lambda tx, task=task: tx.put(task))
            if slot == 10 and number == 0:
                restore(late, leader.version, leader.snapshot())
            if slot % 3 == 0:
                await leader.update(lambda tx, task=task: tx.delete(Task, task.id))
            found = leader.view().get(Service, web.id)
            assert found is not None
            spec = replace(found.spec, labels={"n": str(slot)})
            await leader.update(
                lambda tx, found=found, spec=spec: tx.put(replace(found, spec=spec))
            )

    await asyncio.gather(*(churn(number) for number in range(5)))
    for index, data in proposer.entries:
        if index > late.version:
            late.apply(index, data)
    assert leader.digest() == follower.digest() == late.digest()
    assert len(leader.view().find(Task)) == 5 * 13


async def test_errors_describe_damaged_log_entries_and_snapshots() -> None:
    store = memory_store()
    with pytest.raises(UnreadableEntry, match="cannot be read"):
        store.apply(1, b"\x91\x93\x01\xa5thing\x80")
    with pytest.raises(UnreadableEntry, match="cannot be read"):
        restore(store, 1, [b"\x00"])
    with pytest.raises(UnreadableEntry, match="unknown action 7"):
        store.apply(1, b"\x91\x93\x07\xa4node\x80")
    store.apply(1, b"\x90")
    with pytest.raises(ValueError, match="entry 1 after entry 1"):
        store.apply(1, b"\x90")


@given(st.lists(st.tuples(st.booleans(), st.integers(0, 300)), max_size=600))
def test_a_persistent_map_works_like_a_dict_that_never_changes(
    steps: list[tuple[bool, int]],
) -> None:
    trie, expected = PersistentMap[int, int](), dict[int, int]()
    history = []
    for number, (put, key) in enumerate(steps):
        trie = trie.put(key, number) if put else trie.without(key)
        expected = expected | {key: number} if put else expected.copy()
        if not put:
            expected.pop(key, None)
        if number % 50 == 0:
            history.append((trie, expected))
        assert len(trie) == len(expected)
    for then, known in [*history, (trie, expected)]:
        assert dict(then.items()) == known
        assert sorted(then.values()) == sorted(known.values())
        assert all(then.get(key) == value for key, value in known.items())
        assert then.get(-1) is None


def built_at_once(items: dict[int, int]) -> PersistentMap[int, int]:
    steps = PersistentMap.build_incrementally(items)
    while True:
        try:
            next(steps)
        except StopIteration as done:
            made: PersistentMap[int, int] = done.value
            return made


@given(st.dictionaries(st.integers(0, 5000), st.integers(), max_size=2000))
def test_a_persistent_map_can_be_built_at_once(items: dict[int, int]) -> None:
    trie = built_at_once(items.copy())
    assert dict(trie.items()) == items
    assert len(trie) == len(items)
    assert all(trie.get(key) == value for key, value in items.items())
    changed = trie.put(-1, 0)
    for key in items:
        changed = changed.without(key)
    assert dict(changed.items()) == {-1: 0}
    assert dict(trie.items()) == items


def test_a_change_copies_only_a_small_part_of_a_persistent_map() -> None:
    before = PersistentMap[int, int]()
    for number in range(20_000):
        before = before.put(number, number)
    after = before.put(77, 0)
    shared = {id(node) for node in _all_nodes(before._root)}
    assert len([node for node in _all_nodes(after._root) if id(node) not in shared]) <= 4
    assert before.get(77) == 77


def _all_nodes(node: object) -> Iterator[object]:
    yield node
    if isinstance(node, list):
        for child in node:
            yield from _all_nodes(child)


def test_a_persistent_map_does_not_grow_because_of_removed_keys() -> None:
    trie = PersistentMap[int, int]()
    for number in range(20_000):
        trie = trie.put(number * 7919, number)
        if number >= 300:
            trie = trie.without((number - 300) * 7919)
    assert len(trie) == 300
    assert _nodes(trie._root) < 3 * _nodes(built_at_once(dict(trie.items()))._root)
    for number in range(20_000 - 300, 20_000):
        trie = trie.without(number * 7919)
    assert trie._root == {}


def _nodes(node: object) -> int:
    return 1 + sum(map(_nodes, filter(None, node))) if isinstance(node, list) else 1


def test_a_persistent_map_can_have_keys_with_the_same_hash() -> None:
    # all have the same hash, which is the number modulo 2**61 - 1
    keys = [number << 61 for number in range(100)]
    same = [(2**61 - 1) * number for number in range(100)]
    trie = PersistentMap[int, int]()
    for key in keys + same:
        trie = trie.put(key, key)
    at_once = built_at_once({key: key for key in keys + same})
    for made in (trie, at_once):
        assert all(made.get(key) == key for key in keys + same)
        assert len(made) == len(set(keys + same))


async def test_an_observer_gets_all_objects_and_then_the_changed_ones() -> None:
    store = Store(LoopClock())
    store.become_leader(MemoryProposer(store))
    await store.update(lambda tx: tx.put(build.node("a")))
    seen: asyncio.Queue[Node] = asyncio.Queue()
    async with asyncio.TaskGroup() as group:
        observing = group.create_task(store.observe(Node, seen.put_nowait))
        waiting = group.create_task(store.wait_until(lambda view: view.count(Node) == 2, Node))
        assert (await seen.get()).id == "a"
        await store.update(lambda tx: tx.put(build.service("web")))
        assert not waiting.done()
        await store.update(lambda tx: tx.put(build.node("b")))
        assert (await seen.get()).id == "b"
        observing.cancel()
