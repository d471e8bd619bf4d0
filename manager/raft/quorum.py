"""Calculates majorities of members. Does no I/O."""

import enum
from collections.abc import Callable, Collection, Mapping


class VoteResult(enum.Enum):
    """The current result of an election."""

    WON = "won"
    LOST = "lost"
    OPEN = "open"


def quorum_size(voters: int) -> int:
    """Return the lowest number that is more than half of `voters`."""
    return voters // 2 + 1


def has_majority(voters: Collection[str], agrees: Callable[[str], bool]) -> bool:
    """Whether a majority of `voters` agrees. `agrees` is called with the id of each voter."""
    return sum(map(agrees, voters)) >= quorum_size(len(voters))


def highest_quorum_value(voters: Collection[str], number: Callable[[str], int]) -> int:
    """Return the highest number that a majority of `voters` has reached, or 0 without voters."""
    if not voters:
        return 0
    return sorted(map(number, voters), reverse=True)[quorum_size(len(voters)) - 1]


def tally(voters: Collection[str], votes: Mapping[str, bool]) -> VoteResult:
    """Return the current result of an election. Only the votes of `voters` count."""
    needed = quorum_size(len(voters))
    granted = sum(votes.get(voter, False) for voter in voters)
    refused = sum(not votes.get(voter, True) for voter in voters)
    if granted >= needed:
        return VoteResult.WON
    return VoteResult.LOST if refused > len(voters) - needed else VoteResult.OPEN
