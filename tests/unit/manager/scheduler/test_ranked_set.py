"""Tests a sorted set whose order changes all the time."""

from hypothesis import given
from hypothesis import strategies as st

from manager.scheduler.ranked_set import RankedSet


class Thing:
    def __init__(self, id: str) -> None:
        self.id = id


STEPS = st.lists(
    st.tuples(st.sampled_from(["put", "remove", "pop"]), st.integers(0, 9), st.integers(0, 5)),
    max_size=300,
)


@given(STEPS)
def test_items_are_sorted_by_rank_and_then_by_the_time_they_were_added(
    steps: list[tuple[str, int, int]],
) -> None:
    order, things = RankedSet[Thing](), [Thing(str(number)) for number in range(10)]
    known: dict[str, tuple[int, int]] = {}  # key -> its rank, and the step in which it was added
    for now, (what, number, rank) in enumerate(steps):
        id = str(number)
        if what == "put":
            order.put(things[number], (rank,))
            if id not in known or known[id][0] != rank:
                known[id] = rank, now
        elif what == "remove":
            order.remove(id)
            known.pop(id, None)
        else:
            first = min(known, key=lambda id: known[id], default=None)
            popped = order.pop()
            assert (popped.id if popped is not None else None) == first
            known.pop(str(first), None)
        assert len(order) == len(known)
        assert [thing.id for thing in order.items()] == sorted(known, key=lambda id: known[id])
        backwards = sorted(known, key=lambda id: (-known[id][0], known[id][1]))
        assert [thing.id for thing in order.items(last=True)] == backwards


def test_repeated_changes_of_a_rank_do_not_fill_the_memory() -> None:
    order, thing = RankedSet[Thing](), Thing("a")
    for rank in range(10_000):
        order.put(thing, (rank,))
    assert len(order._heap) < 200
    assert order.pop() is thing
