"""The leader's answer to the question whether services run, and its exit code."""

import enum
from typing import NamedTuple


class State(enum.StrEnum):
    READY = "ready"
    WAITING = "waiting"
    FAILED = "failed"
    UNVERIFIED = "unverified"  # the change is made, but waiting will not show whether it works


class Verdict(NamedTuple):
    state: State
    reason: str = ""


# A command ends with WAITING when its time limit is reached.
EXIT_CODES = {State.READY: 0, State.WAITING: 1, State.FAILED: 1, State.UNVERIFIED: 3}
