"""Decides how long changes add up before they are sent to the agents. Does no I/O.

A single change is sent at once. But each batch costs each agent work that grows with the cluster,
however few changes it has. So while changes keep coming, the batches of a large cluster grow.
"""

# Seconds to wait at least for each agent that got changes. This is twice the time to send a change
# to one agent and to receive the confirmation.
EACH_S = 0.0003
# The pause grows up to this many seconds times the square of the number of agents: 2 ms for 3
# agents, and 20 ms for 10.
_SQUARE_S = 0.0002
GROWN_MAX_S = 0.5


def next_pause(last_s: float, quiet_s: float, agents: int) -> float:
    """Return the seconds to wait after changes were sent to this many agents.

    `last_s` is the pause before. `quiet_s` is the time from its end until there were changes.
    """
    grown_s = min(2 * last_s - quiet_s, agents**2 * _SQUARE_S, GROWN_MAX_S)
    return max(agents * EACH_S, grown_s)
