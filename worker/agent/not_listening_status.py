"""The status of a task whose program does not listen at its routed ports yet.

Without a health check, such a task stays in the state STARTING. After `LIMIT_S`, its node reports
`Reason.NOT_LISTENING`, and updates and deployments give up. The task is not stopped for that, so a
slower program still gets requests in the end.
"""

from collections.abc import Iterable

LIMIT_S = 120.0
WAITING = "waiting until its program listens"
OVERDUE = "its program does not listen"


def not_listening_message(port: int, listening: Iterable[str]) -> str:
    """Return the text for the task's `err`. `listening` are the addresses that the program uses."""
    others = ", ".join(sorted(listening)[:5])
    text = f"the proxy cannot connect to port {port} after {LIMIT_S:g} s"
    return f"{text}; the program listens " + (f"only at {others}" if others else "at no port")
