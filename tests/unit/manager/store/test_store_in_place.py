"""Checks that large tables are changed in place, but never while somebody reads them."""

import datetime as dt
import enum
import typing
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from common.errors import NotLeader
from common.model.base import Object
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskState
from manager.store.change import Put, UnreadableEntry, decode_entry, encode_entry, encode_put
from manager.store.persistent_map import MutationToken, PersistentMap
from manager.store.store import Store, Tx
from manager.store.tables import KINDS
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock, MemoryProposer, memory_store

STEPS = st.lists(st.tuples(st.integers(0, 3), st.integers(0, 200)), max_size=400)


@given(STEPS)
def test_changes_in_place_do_not_affect_earlier_readers(steps: list[tuple[int, int]]) -> None:
    """A 0 in the steps is a reader. After it, the writer must copy the parts that it changes."""
    trie, own, expected = PersistentMap[int, int](), MutationToken(), dict[int, int]()
    seen: list[tuple[PersistentMap[int, int], dict[int, int]]] = []
    for number, (step, key) in enumerate(steps):
        if step == 0:
            seen.append((trie, expected.copy()))
            own = {}
        elif step == 1:
            trie = trie.without(key * 1024, own)
            expected.pop(key * 1024, None)
        else:
            trie = trie.put(key * 1024, number, own)
            expected[key * 1024] = number
    for then, known in [*seen, (trie, expected)]:
        assert dict(then.items()) == known
        assert len(then) == len(known)


async def test_a_view_does_not_change_with_later_or_failed_transactions() -> None:
    store = memory_store()
    web = build.service("web")

    def fill(tx: Tx) -> None:
        tx.put(web)
        for number in range(300):
            tx.put(build.task(web, id=f"t{number}", slot=number + 1))

    await store.update(fill)
    before = store.view()
    known = {task.id: task for task in before.find(Task)}

    def change(tx: Tx, fail: bool) -> None:
        for number in range(0, 300, 3):
            task = tx.get(Task, f"t{number}")
            assert task is not None
            tx.put(replace(task, node_id="n1"))
            tx.delete(Task, f"t{number + 1}")
        if fail:
            raise RuntimeError("no")

    for fail in (True, False):
        try:
            await store.update(lambda tx, fail=fail: change(tx, fail))  # type: ignore[misc]
        except RuntimeError:
            assert store.view().find(Task, node_id="n1") == []
        assert {task.id: task for task in before.find(Task)} == known
    assert len(store.view().find(Task, node_id="n1")) == 100
    assert len(store.view().find(Task, service_id=web.id)) == 200


async def test_leader_and_follower_have_equal_objects_and_share_specs() -> None:
    """The leader does not decode its own entries."""
    leader, follower = Store(LoopClock()), Store(LoopClock())
    leader.become_leader(MemoryProposer(leader, (follower,)))

    def write(tx: Tx) -> None:
        service = tx.put(build.service("web", networks=["net"], constraints=["node.id==1"]))
        tx.put(build.node("n1"))
        for number in range(3):
            tx.put(replace(build.task(service, id=f"t{number}"), spec_version=service.spec_version))

    await leader.update(write)
    await leader.update(
        lambda tx: [
            tx.put(replace(task, node_id="n1", desired_state=TaskState.SHUTDOWN))
            for task in tx.find(Task)
        ]
    )
    for kind in (Service, Node, Task):
        assert leader.view().find(kind) == follower.view().find(kind) != []
    for store in (leader, follower):
        web = store.view().find(Service)[0]
        for task in store.view().find(Task):
            assert task.spec is web.spec.task_template
            assert task.spec_version == web.spec_version


async def test_a_changed_task_is_logged_without_its_unchanged_spec() -> None:
    leader, follower = Store(LoopClock()), Store(LoopClock())
    proposer = MemoryProposer(leader, (follower,))
    leader.become_leader(proposer)
    made = build.task(build.service("web", image="a-rather-long-name"), id="t1")
    await leader.update(lambda tx: tx.put(made))
    stored = leader.view().get(Task, "t1")
    assert stored is not None
    await leader.update(lambda tx: tx.put(replace(stored, node_id="n1")))
    other = replace(stored.spec, force_update=1)
    await leader.update(lambda tx: tx.put(replace(stored, spec=other)))
    assert [b"a-rather-long-name" in data for _, data in proposer.entries] == [True, False, True]
    assert leader.digest() == follower.digest()
    assert follower.view().get(Task, "t1") == leader.view().get(Task, "t1")
    late = Store(LoopClock())
    with pytest.raises(UnreadableEntry, match="changes the task t1, which does not exist"):
        late.apply(2, proposer.entries[1][1])


async def test_a_store_stops_writing_after_an_entry_of_another_leader() -> None:
    """A transaction's result becomes the new state only if nothing was written in between."""
    store, follower = Store(LoopClock()), Store(LoopClock())
    other = encode_entry([encode_put(build.node("other"))])

    class Overtaken:
        async def propose(self, data: bytes) -> int:
            for index, entry in ((1, other), (2, data)):
                store.apply(index, entry)
                follower.apply(index, entry)
            return 2

        async def confirm(self) -> None:
            """Do nothing, because this member always leads."""

    store.become_leader(Overtaken())
    await store.update(lambda tx: tx.put(build.node("own")))
    assert {node.id: node.version.index for node in store.view().find(Node)} == {
        "other": 1,
        "own": 2,
    }
    with pytest.raises(NotLeader):
        await store.update(lambda tx: tx.put(build.node("late")))
    assert store.digest() == follower.digest()


def test_objects_of_every_kind_are_decoded_as_they_were_encoded() -> None:
    """All fields of the objects are set."""
    for kind in KINDS:
        made = _full(kind.type)
        assert isinstance(made, Object)
        (change,) = decode_entry(encode_entry([encode_put(made)]))
        assert change == Put(made)


def _full(kind: Any, depth: int = 0) -> Any:
    """Return a value of the type `kind` in which, if possible, no field has its default."""
    info = typing.get_origin(kind)
    args = typing.get_args(kind)
    if args and type(None) in args:
        return _full(next(arg for arg in args if arg is not type(None)), depth)
    if info is tuple:
        return (_full(args[0], depth + 1),) if depth < 12 else ()
    if info is dict:
        return {"key": _full(args[1], depth + 1)}
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        hints = typing.get_type_hints(kind)
        return kind(**{name: _full(hints[name], depth + 1) for name in hints})
    return _plain(kind)


def _plain(kind: Any) -> Any:
    if isinstance(kind, type) and issubclass(kind, enum.Enum):
        return list(kind)[-1]
    known: dict[Any, Any] = {
        str: "text",
        int: 7,
        bool: True,
        float: 0.5,
        bytes: b"bytes",
        object: "anything",
        dt.datetime: dt.datetime(2024, 5, 6, 7, 8, 9, 10, tzinfo=dt.UTC),
    }
    return known[kind]
