"""The deadlines and the retry policy that agents and managers share. All times are in seconds."""

import random

from common.backoff import Backoff

CONNECT_S = 2.0  # for a peer that may be gone; short, because others wait to be tried
ANSWER_S = 10.0  # for a peer to read a message, or to send one that takes no work
WORK_S = 30.0  # for an answer that takes work, such as a commit or a read from disk
MISSED_BEATS = 3  # a peer counts as lost after this many heartbeat periods without a message
# Managers end the session of an agent that requests its complete assignments twice in this time.
RESYNC_S = 1.0
# On its node and at the leader, a status waits at most this long for the other tasks of its service
# that are starting or stopping.
GATHER_S = 0.2
RETRY_S = 0.1  # the wait after a first failure; it doubles with each further one
RETRY_MAX_S = 8.0


def retry_backoff(rng: random.Random | None = None) -> Backoff:
    """Return the waits between attempts. Pass `rng` if many nodes may fail at the same moment."""
    return Backoff(RETRY_S, RETRY_MAX_S, rng)
