"""Remembers for which services this node's containers have asked DNS for the list of tasks.

Such a container may be a proxy, and needs time to notice that a task stops
(`manager/dispatcher/assignments/proxy_detection.py`). Does no I/O. Times are in seconds.
"""

import math

from common.protocol.dispatcher import LISTED_MAX

# For so long after a query. A stop waits only for programs that ask much more often.
RECENT_S = 10.0


class RecentTaskLookups:
    """The recent queries of all containers."""

    def __init__(self) -> None:
        self._asked_at: dict[str, float] = {}  # by service id
        self._missed_at = -math.inf

    def record(self, service_id: str, now: float) -> None:
        self._asked_at[service_id] = now

    def mark_incomplete(self, now: float) -> None:
        """Record that an earlier daemon may have answered queries until now."""
        self._missed_at = now

    def service_ids(self, now: float) -> tuple[str, ...] | None:
        """Return the ids of the services, or None if any service may be among them."""
        since = now - RECENT_S
        self._asked_at = {id: at for id, at in self._asked_at.items() if at > since}
        if self._missed_at > since or len(self._asked_at) > LISTED_MAX:
            return None
        return tuple(self._asked_at)
