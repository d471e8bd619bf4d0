"""Decides how long a new task may answer with errors before its update fails. Does no I/O.

The task stays in the state STARTING, and so gets no requests. Only the leader stops it, when it
gives up the update.
"""

from common.probes import http_probe
from common.reason_codes import NO_CAUSE, Cause, Reason
from worker.proxy.http_status_check import BadResponse

MAINTENANCE_S = 15.0  # a warm-up can look like maintenance


def not_ready_cause(bad: BadResponse | None, waited_s: float, *, has_failed: bool) -> Cause:
    """Return why the task gets no requests, or NO_CAUSE."""
    if bad is None or (bad.is_maintenance and waited_s >= MAINTENANCE_S and not has_failed):
        return NO_CAUSE
    text = f"{bad.text}, so the new task gets no requests"
    if waited_s < http_probe.grace_s(bad.status) and not has_failed:
        return Cause(Reason.AWAITING_RESPONSE, text)
    hint = http_probe.if_intended(bad.status, has_stack=bad.has_stack, group=bad.group)
    return Cause(Reason.BAD_RESPONSE, f"{text}; {hint}")
