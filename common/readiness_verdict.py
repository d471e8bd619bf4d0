"""The leader's answer to the question whether services run, and its exit code."""

import enum
from typing import NamedTuple


class VerdictState(enum.StrEnum):
    READY = "ready"
    WAITING = "waiting"
    FAILED = "failed"
    UNVERIFIED = "unverified"  # the change is made, but waiting will not show whether it works


class Verdict(NamedTuple):
    state: VerdictState
    reason: str = ""


# A command ends with WAITING if it loses the leader: it cannot know the outcome.
EXIT_CODES = {
    VerdictState.READY: 0,
    VerdictState.WAITING: 3,
    VerdictState.FAILED: 1,
    VerdictState.UNVERIFIED: 3,
}
