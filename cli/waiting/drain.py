"""Follows the tasks of a node and their successors, for `node drain --wait`."""

from __future__ import annotations

import datetime as dt
import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, TypeVar

import click

from cli.client.client import Client
from cli.client.errors import ApiError, CliError, OutcomeUnknown
from cli.client.retry import NOTICE_S
from cli.client.status_reasons import task_reason_code
from cli.output import format as fmt
from cli.output.views.local_volumes import is_unknown_api_path
from cli.waiting.manager_retry import INTERRUPTIONS, ask_leader, is_interruption, read_from_leader
from cli.waiting.status_line import StatusLine
from common.reason_codes import START_FAILED

if TYPE_CHECKING:
    from cli.client.api_types import Task

T = TypeVar("T")

POLL_S = 0.2
_ATTEMPTS = 3  # after so many failures, a successor is no longer awaited
GONE = ("complete", "shutdown", "failed", "rejected", "remove", "orphaned")
_STOPPED = ("shutdown", "remove")  # desired states

Slot = tuple[str, int]  # id of a service, and the number of one of its slots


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
    """Wait until the tasks have left the node and their successors run, and show the progress.

    `waiting` has the services that will wait according to the plan, which may not show yet.
    Raises DrainTimeout, OutcomeUnknown, or another CliError.
    """
    show = StatusLine()
    began_s = clock()
    successors = _Successors(client)
    told: set[str] = set()

    def check_deadline(state: str) -> None:
        if timeout_s is not None and clock() - began_s >= timeout_s:
            show.end()
            raise DrainTimeout(f"{state} after {timeout_s:g} s; the drain continues")

    def ask(read: Callable[[], T]) -> T:
        try:
            return read_from_leader(client, read, lambda: check_deadline("no manager answers"))
        except INTERRUPTIONS as error:
            if not is_interruption(error):
                raise
            show.end()
            raise OutcomeUnknown(
                f"{error}\nThe drain continues, but its result is not known; to see it, run: "
                f"shoal node ps {node_id}"
            ) from error

    def poll() -> list[Task]:
        tasks: list[Task] = client.get("/tasks", filters={"node": [node_id]})
        successors.refresh(tasks)
        left = _remaining_tasks(client, node_id, tasks)
        is_slow = bool(left or successors.starting) and clock() - began_s >= NOTICE_S
        for text in _obstacles(client, node_id, left, is_slow=is_slow):
            if text not in told:
                told.add(text)
                show.print_note(fmt.replace_control_chars(text))
        return left

    most = 0
    was_done = False
    while True:
        left = ask(poll)
        most = max(most, len(left))
        is_done = not left and not successors.starting
        # Poll once more, because a task starts shortly after its dependency, not with it.
        if is_done and (was_done or not successors.waiting):
            break
        was_done = is_done
        if doing := _what(left, successors):
            show.update(f"{most - len(left)} of {most} tasks have left: {doing}")
        if left:
            check_deadline(f"the node still has {fmt.pluralize(len(left), 'task')}")
        elif successors.starting:
            check_deadline(f"still starting: {_names(successors.starting)}")
        pause(POLL_S)
    names = sorted({*waiting, *ask(lambda: _services(client, successors.waiting))})
    verb = "waits" if len(names) == 1 else "wait"
    but = f", but {fmt.truncated_list(names)} {verb}; see: shoal why" if names else ""
    show.end(fmt.replace_control_chars(f"{most} of {most} tasks have left: drained{but}"))
    ask_leader(client, lambda: _warn_of_outages(client, node_id, names))


def _obstacles(client: Client, node_id: str, left: list[Task], *, is_slow: bool) -> list[str]:
    """Return why members of groups stay, and if the drain `is_slow`, which nodes are silent.

    Releases before 0.6.0 have no groups, and those before 0.8.0 name no silent nodes.
    """
    if not is_slow and all(task["DesiredState"] in _STOPPED for task in left):
        return []
    try:
        waits: list[str] = client.get(f"/shoal/nodes/{node_id}/drain", silent=is_slow or None)
    except ApiError as error:
        if is_unknown_api_path(error):
            return []
        raise
    return waits


def _warn_of_outages(client: Client, node_id: str, waiting: list[str]) -> None:
    """An error would end a script before it activates the node again, and prolong the outage."""
    tasks = client.get("/tasks") if waiting else ()
    running = [task for task in tasks if task["Status"]["State"] == "running"]
    up = _services(client, [task for task in running if task["DesiredState"] not in _STOPPED])
    for name in sorted(set(waiting) - up):
        text = f"{name} is down: none of its tasks runs. To undo the drain"
        click.echo(
            fmt.replace_control_chars(f"Warning: {text}: shoal node activate {node_id}"), err=True
        )


class _Successors:
    """The tasks that take over the slots of a node, as far as they do not run yet."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._failed: dict[Slot, dict[str, Task]] = {}  # the managers keep only a few ended tasks
        self._slots: set[Slot] = set()
        self._was_stuck = False
        self.starting: list[Task] = []
        self.waiting: list[Task] = []  # for a node, another service, or a repair

    def refresh(self, own: list[Task]) -> None:
        """`own` are the tasks of the node. Raises CliError if one of them waits in vain."""
        last = {_slot(task): task for task in sorted(own, key=_age) if task.get("Slot")}
        later: dict[Slot, list[Task]] = {slot: [] for slot in last}
        for task in sorted(self._client.get("/tasks") if last else (), key=_age):
            if (old := last.get(_slot(task))) is not None and _age(task) > _age(old):
                later[_slot(task)].append(task)
        for slot, old in last.items():
            # If a successor was replaced in turn, the slot left this node long ago.
            is_history = any(task["Status"]["State"] == "shutdown" for task in later[slot])
            if not (is_history and _is_gone(old)):
                self._slots.add(slot)
        self.starting, self.waiting = [], []
        failures: list[Task] = []
        for slot in self._slots:
            tasks = later.get(slot)
            if not tasks or tasks[-1]["Status"]["State"] in ("running", "complete"):
                continue
            newest = tasks[-1]
            # A job's failure is its own result.
            if "JobIteration" not in newest and (cause := self._failure(slot, tasks)):
                failures.append(cause)
                self.waiting.append(newest)
            elif newest["DesiredState"] not in _STOPPED:
                is_blocked = not newest.get("NodeID") and newest["Status"].get("Err")
                (self.waiting if is_blocked else self.starting).append(newest)
        self._check_stuck(own, failures)

    def _check_stuck(self, own: list[Task], failures: list[Task]) -> None:
        """Raise CliError if `failures` keep tasks on the node: their own, or dependent ones."""
        serving = {task.get("ServiceID") for task in own if task["DesiredState"] == "running"}
        causes = [task for task in failures if task["ServiceID"] in serving]
        if not self.starting and any(task["ServiceID"] in serving for task in self.waiting):
            causes += failures
        # At the first look, the leader may not have created or released the next task yet.
        if causes and self._was_stuck:
            raise CliError(
                f"{_names(causes[:1])} does not start on another node: "
                f"{causes[0]['Status'].get('Err', '')}; the drain continues; see: shoal why"
            )
        self._was_stuck = bool(causes)

    def _failure(self, slot: Slot, tasks: list[Task]) -> Task | None:
        """Return the task that shows why it is useless to wait for `slot`, if it is."""
        newest = tasks[-1]
        seen = self._failed.setdefault(slot, {})
        seen |= {t["ID"]: t for t in tasks if t["Status"]["State"] in ("failed", "rejected")}
        # Those with another spec are left from an update that failed while the old task served.
        failed = [task for task in seen.values() if task["Spec"] == newest["Spec"]]
        if task_reason_code(newest) in START_FAILED:
            return newest
        is_final = len(failed) >= _ATTEMPTS or newest["DesiredState"] == "shutdown"
        return failed[-1] if failed and is_final else None


def _remaining_tasks(client: Client, node_id: str, tasks: list[Task]) -> list[Task]:
    """Return those of the node's `tasks` that are still there. Raises CliError if they stay."""
    left = [task for task in tasks if not _is_gone(task)]
    if not left:
        return left
    node = client.get(f"/nodes/{node_id}")
    availability = node["Spec"]["Availability"]
    staying = [task for task in left if task["DesiredState"] not in _STOPPED]
    if availability != "drain" and staying:
        raise CliError(
            f"the drain was ended meanwhile: the node's availability is {availability}, so it "
            f"keeps {_names(staying)}. To begin again: shoal node drain --wait {node_id}"
        )
    if node["Status"]["State"] == "down":
        raise CliError(
            f"the node is down, so {fmt.pluralize(len(left), 'task')} may still run there; it "
            "stays drained, and stops its tasks when it returns; see: shoal why"
        )
    return left


def _is_gone(task: Task) -> bool:
    return task["Status"]["State"] in GONE


def _slot(task: Task) -> Slot:
    return task.get("ServiceID", ""), task.get("Slot", 0)


def _age(task: Task) -> dt.datetime:
    return dt.datetime.fromisoformat(task["CreatedAt"])


def _services(client: Client, tasks: list[Task]) -> set[str]:
    ids = {task.get("ServiceID") for task in tasks}
    services = client.get("/services") if ids else ()
    return {service["Spec"]["Name"] for service in services if service["ID"] in ids}


def _names(tasks: list[Task]) -> str:
    names = (task.get("Name", "").rpartition(".")[0] or task["ID"] for task in tasks)
    return fmt.truncated_list(sorted(names), 3)


def _what(left: list[Task], successors: _Successors) -> str:
    groups = {
        "starting elsewhere": successors.starting,
        "still running": [task for task in left if task["DesiredState"] not in _STOPPED],
        "stopping": [task for task in left if task["DesiredState"] in _STOPPED],
    }
    return "; ".join(f"{_names(tasks)} {doing}" for doing, tasks in groups.items() if tasks)
