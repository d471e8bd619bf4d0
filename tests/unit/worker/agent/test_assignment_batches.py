"""Tests that a batch of assignments has the effect of its parts."""

import asyncio

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from common.protocol.dispatcher import Assign
from common.protocol.endpoint_table import NetworkChange, Peer, entry_key
from worker.agent.assignment_batches import AssignmentBatch, batch_assignments
from worker.network.endpoint_table import EndpointTable


def peer(number: int, version: int = 0) -> Peer:
    return Peer(node_id=f"n{number}", index=number, address=f"192.0.2.{version}")


def put(sequence: int, **more: object) -> Assign:
    return replace(Assign(sequence=sequence, network=NetworkChange(puts=(peer(sequence),))), **more)


def spans(*items: object) -> list[object]:
    found = batch_assignments(items)
    return [
        (one.first, one.assign.sequence) if isinstance(one, AssignmentBatch) else one
        for one in found
    ]


def test_changes_of_the_table_join_the_next_assignment() -> None:
    [batch] = batch_assignments([put(1), put(2), put(3, removed_tasks=("t",), digest="last")])
    network = NetworkChange(puts=(peer(1), peer(2), peer(3)))
    assert batch == AssignmentBatch(1, put(3, removed_tasks=("t",), digest="last", network=network))


def test_nothing_but_changes_of_the_table_is_postponed() -> None:
    assert spans(put(1, removed_tasks=("t",)), put(2)) == [(1, 1), (2, 2)]
    assert spans(put(1, missing_secrets={"s": "gone"}), put(2)) == [(1, 1), (2, 2)]
    request = asyncio.Event()
    assert spans(put(1), request, put(2), put(3)) == [(1, 1), request, (2, 3)]


def test_a_gap_and_complete_assignments_stay_visible() -> None:
    assert spans(put(1), put(3), put(4)) == [(1, 1), (3, 4)]
    assert spans(put(1), put(2, complete=True), put(3)) == [(1, 1), (2, 2), (3, 3)]


STEPS = st.dictionaries(st.integers(0, 4), st.none() | st.integers(0, 2))


@given(st.lists(STEPS, max_size=8), st.integers(0, 8))
def test_batches_give_the_same_table(steps: list[dict[int, int | None]], applied: int) -> None:
    singly, together, assigns = EndpointTable(), EndpointTable(), []
    for sequence, step in enumerate(steps):
        present = set(map(entry_key, singly.items()))
        puts = tuple(peer(at, version) for at, version in step.items() if version is not None)
        gone = {entry_key(peer(at)) for at, version in step.items() if version is None} & present
        assigns.append(
            Assign(sequence=sequence, network=NetworkChange(puts=puts, removes=tuple(gone)))
        )
        singly.apply(assigns[-1].network)
    for assign in assigns[:applied]:
        together.apply(assign.network)
    for batch in batch_assignments(assigns[applied:]):
        assert set(batch.assign.network.removes) <= set(map(entry_key, together.items()))
        together.apply(batch.assign.network)
    assert together.digest() == singly.digest()
