"""Shows which tasks are still on a node, for `node drain --wait`."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from cli.daemon.client import Client
from cli.daemon.errors import ApiError, CliError
from cli.output import format as fmt
from cli.output.progress.live_line import LiveLine
from cli.output.progress.manager_wait import ManagerWait

if TYPE_CHECKING:
    from cli.daemon.answers import Task

POLL_S = 0.2
GONE = ("complete", "shutdown", "failed", "rejected", "remove", "orphaned")


class DrainTimeout(CliError):
    """`node drain --wait` has reached its time limit."""


def wait_drained(
    client: Client,
    node_id: str,
    timeout_s: float | None,
    clock: Callable[[], float] = time.monotonic,
    pause: Callable[[float], None] = time.sleep,
    waiting: Iterable[str] = (),
) -> None:
    """Wait until no task is left on the node, and show the progress.

    `waiting` has the services that will wait according to the plan, which may not show yet.
    Raises DrainTimeout, or another CliError.
    """
    show = LiveLine()
    deadline = None if timeout_s is None else clock() + timeout_s
    most, managers = 0, ManagerWait(clock)
    while True:
        left = _left(client, node_id, managers)
        if left is not None:
            most = max(most, len(left))
            if not left:
                names = sorted({*waiting, *_waiting(client, node_id)})
                verb = "waits" if len(names) == 1 else "wait"
                but = f", but {fmt.listed(names)} {verb}; see: shoal why" if names else ""
                show.end(fmt.printable(f"{most} of {most} tasks have left: drained{but}"))
                return
            show.line(f"{most - len(left)} of {most} tasks have left: {_what(left)}")
        if deadline is not None and clock() >= deadline:
            show.end()
            what = (
                "no manager answers"
                if left is None
                else f"the node still has {fmt.counted(len(left), 'task')}"
            )
            raise DrainTimeout(f"{what} after {timeout_s:g} s; the drain continues")
        pause(POLL_S)


def _left(client: Client, node_id: str, managers: ManagerWait) -> list[Task] | None:
    """Return the tasks that are still on the node, or None if no manager can answer now.

    Raises CliError, also if the node is down, or no manager has answered for a long time.
    """
    try:
        tasks: list[Task] = client.get("/tasks", filters={"node": [node_id]})
        left = [task for task in tasks if task["Status"]["State"] not in GONE]
        is_down = left and client.get(f"/nodes/{node_id}")["Status"]["State"] == "down"
    except ApiError as error:
        managers.check(error)
        return None
    managers.answered()
    if is_down:
        raise CliError(
            f"the node is down, so {fmt.counted(len(left), 'task')} may still run there; it stays "
            "drained, and stops its tasks when it returns; see: shoal why"
        )
    return left


def _waiting(client: Client, node_id: str) -> set[str]:
    """Return the services that had tasks on the node, and have one that no other node takes."""
    had = {task.get("ServiceID") for task in client.get("/tasks", filters={"node": [node_id]})}
    wanted: list[Task] = client.get("/tasks", filters={"desired-state": ["running", "ready"]})
    ids = {
        task["ServiceID"]
        for task in wanted
        if task["Status"]["State"] == "pending" and task["Status"].get("Err")
        if task["ServiceID"] in had
    }
    services = client.get("/services") if ids else ()
    return {service["Spec"]["Name"] for service in services if service["ID"] in ids}


def _what(left: list[Task]) -> str:
    names = sorted(task.get("Name", "").rpartition(".")[0] or task["ID"] for task in left)
    stopping = sum(task["DesiredState"] in ("shutdown", "remove") for task in left)
    return f"{stopping} stopping; {fmt.listed(names, 3)}"
