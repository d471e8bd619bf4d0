"""Compares the calculation of majorities with their definition."""

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from manager.raft import quorum
from manager.raft.quorum import VoteResult


@pytest.mark.parametrize(("voters", "needed"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (6, 4)])
def test_a_majority_is_more_than_half(voters: int, needed: int) -> None:
    assert quorum.quorum_size(voters) == needed


@given(st.lists(st.integers(0, 9), min_size=1, max_size=7))
def test_highest_returns_the_highest_number_that_a_majority_has(numbers: list[int]) -> None:
    voters = [str(place) for place in range(len(numbers))]
    found = quorum.highest_quorum_value(voters, lambda voter: numbers[int(voter)])
    assert sum(number >= found for number in numbers) * 2 > len(numbers)
    assert sum(number > found for number in numbers) * 2 <= len(numbers)


def test_without_voters_there_is_no_majority() -> None:
    assert quorum.highest_quorum_value((), lambda voter: 5) == 0
    assert not quorum.has_majority((), lambda voter: True)


@pytest.mark.parametrize("size", range(1, 6))
def test_an_election_ends_as_soon_as_its_result_is_certain(size: int) -> None:
    voters = [str(place) for place in range(size)]
    for votes in itertools.product((True, False, None), repeat=size):
        cast = {v: vote for v, vote in zip(voters, votes, strict=True) if vote is not None}
        outcome = quorum.tally(voters, cast | {"stranger": True})
        can_win = sum(vote is not False for vote in votes) * 2 > size
        has_won = sum(vote is True for vote in votes) * 2 > size
        expected = VoteResult.WON if has_won else VoteResult.OPEN if can_win else VoteResult.LOST
        assert outcome is expected
