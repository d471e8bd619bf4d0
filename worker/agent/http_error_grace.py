"""Decides how long a new task may answer with errors before its update fails. Does no I/O.

The task stays in the state STARTING, and so gets no requests. Only the leader stops it, when it
gives up the update.
"""

from common.model.extension_labels import ROUTE_CHECK
from common.reason_codes import NO_CAUSE, Cause, Reason
from worker.proxy.http_status_check import BadResponse

MESSAGE = "waiting until its program answers without an error"
WARM_UP_S = 60.0
ERROR_S = 30.0  # status 500 is rarely a warm-up
MAINTENANCE_S = 15.0  # a warm-up can look like maintenance


def not_ready_cause(bad: BadResponse | None, waited_s: float, *, has_failed: bool) -> Cause:
    """Return why the task gets no requests, or NO_CAUSE."""
    if bad is None or (bad.is_maintenance and waited_s >= MAINTENANCE_S and not has_failed):
        return NO_CAUSE
    text = f"{bad.text}, so the new task gets no requests"
    if waited_s < (ERROR_S if bad.status == 500 else WARM_UP_S) and not has_failed:
        return Cause(Reason.AWAITING_RESPONSE, text)
    hint = f"if that is intended, set the label {ROUTE_CHECK} to another path or to off"
    return Cause(Reason.BAD_RESPONSE, f"{text}; {hint}")


def retry_delay_s(waited_s: float) -> float:
    """Return the time until the next request. Each one may add a stack trace to the task's log."""
    return min(max(waited_s / 10, 0.2), 10.0)
