"""Readiness checks that a task with routes must pass before it is reported as running.

Until then, it gets no requests. `worker/proxy/proxy_gate.py` has the checks.
"""

from typing import Protocol

from common.model.task import Task
from common.reason_codes import Cause

AWAITING_RESPONSE = "waiting until its program answers without an error"


class RouteGate(Protocol):
    async def open_routed_ports(self, task: Task) -> str:
        """Let proxies reach the routed ports of the running task. Return why they cannot, or ""."""
        ...

    async def check_responses(
        self, task: Task, since_s: float, *, has_failed: bool, has_sidecars: bool = False
    ) -> Cause:
        """Try the task's routes. Return why it must get no requests, or NO_CAUSE.

        `since_s` is the event loop's time of the first try. Raises Unavailable without a proxy.
        """
        ...


def retry_delay_s(waited_s: float) -> float:
    """Return the time until the next request. Each one may add a stack trace to the task's log."""
    return min(max(waited_s / 10, 0.2), 10.0)
