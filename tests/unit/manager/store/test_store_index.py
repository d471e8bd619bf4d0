"""Tests an index that records changes first, and sorts them in when it is read."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from common.model.task import Task, TaskState
from manager.store import secondary_index
from manager.store.persistent_map import MutationToken, PersistentMap
from manager.store.secondary_index import Index
from manager.store.store import Tx
from tests.support import build
from tests.support.fakes.memory_proposer import memory_store

Model = dict[str, frozenset[int]]  # object id -> its keys in the index

STEPS = st.lists(
    st.tuples(st.integers(0, 3), st.integers(0, 30), st.frozensets(st.integers(0, 3), max_size=2)),
    max_size=120,
)


@given(STEPS, st.integers(1, 40), st.randoms(use_true_random=False))
def test_earlier_states_of_an_index_keep_their_content(
    steps: list[tuple[int, int, frozenset[int]]], noted_max: int, rng: random.Random
) -> None:
    """The states can be read in any order."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(secondary_index, "NOTED_MAX", noted_max)
        model: Model = {}
        now = Index(PersistentMap()).fork(MutationToken())
        seen: list[tuple[Index, Model]] = []
        for step, number, keys in steps:
            id = f"id{number}"
            if step == 0:
                seen.append((now, model.copy()))
                now = now.fork(MutationToken())
            elif step == 1:
                _check(now, model)
            else:
                now.update_keys(id, model.get(id, frozenset()), keys)
                model[id] = keys
        seen.append((now, model))
        rng.shuffle(seen)
        for then, known in seen:
            _check(then, known)


def _check(found: Index, model: Model) -> None:
    for key in range(4):
        ids = {id for id, keys in model.items() if key in keys}
        listed = list(found.get(key))
        assert set(listed) == ids
        assert len(listed) == len(found.get(key)) == len(ids)


def test_many_ids_can_be_added_to_a_key_and_removed() -> None:
    now, model = Index(PersistentMap()).fork(MutationToken()), Model()
    for keys in (frozenset({1}), frozenset({1, 2}), frozenset({2}), frozenset[int]()):
        for half in (0, 1):
            for number in range(half, 300, 2):
                id = f"id{number}"
                now.update_keys(id, model.get(id, frozenset()), keys)
                model[id] = keys
            _check(now, model)


async def test_a_view_finds_the_same_objects_after_later_writes() -> None:
    store = memory_store()
    tasks = [build.task(build.service("web"), id=f"t{n}", slot=n + 1) for n in range(3)]
    await store.update(lambda tx: [tx.put(task) for task in tasks])
    views = [store.view()]
    for task in tasks:
        await store.update(lambda tx, task=task: tx.change(task, node_id="n1"))  # type: ignore[misc]
        views.append(store.view())
    assert [len(view.find(Task, node_id="n1")) for view in views] == [0, 1, 2, 3]


async def test_a_change_sets_only_the_given_fields() -> None:
    store = memory_store()
    made = build.task(build.service("web"), id="t1", slot=1)
    await store.update(lambda tx: tx.put(made))

    def change(tx: Tx, **fields: object) -> Task:
        old = tx.get(Task, "t1")
        assert old is not None
        return tx.change(old, **fields)

    await store.update(lambda tx: change(tx, node_id="n1"))
    changed = await store.update(lambda tx: change(tx, desired_state=TaskState.SHUTDOWN))
    (found,) = store.view().find(Task, node_id="n1")
    assert found == changed
    assert (found.created_at, found.desired_state) != (made.created_at, made.desired_state)
    assert found.version.index == store.version
