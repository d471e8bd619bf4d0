"""Decides how long changes add up before they are sent to the agents. Does no I/O.

A single change is sent at once. But each batch costs each agent work that grows with the cluster,
however few changes it has. So the longer the agents needed for a batch, the later comes the next.
"""

# Seconds to wait at least for each agent that got changes. This is twice the time to send a change
# to one agent and to receive the confirmation.
EACH_S = 0.0003
# The pause is at most this many seconds times the square of the number of agents: 3 ms for 3
# agents, and 30 ms for 10.
_SQUARE_S = 0.0003
LONGEST_S = 3.0
SHARE = 0.2  # of an agent's time that batches may take


def pause_s(agents: int, took_s: float) -> float:
    """Return the seconds from a batch for this many agents until the next one.

    `took_s` is the time until half of these agents had applied the batch.
    """
    return max(agents * EACH_S, min(took_s / SHARE, agents**2 * _SQUARE_S, LONGEST_S))
