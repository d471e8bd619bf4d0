"""Asks the leader for its verdict on changed services, and shows their progress until then."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

import click

from cli.daemon.client import Client
from cli.daemon.errors import ApiError, CliError, HttpError, NoAnswer, NotReady
from cli.output import format as fmt
from cli.output.progress import older_leader
from cli.output.progress.live_line import LiveLine
from cli.output.progress.manager_wait import INTERRUPTIONS, ManagerWait
from cli.output.service_logs import last_lines
from common.reasons import Reason
from common.verdict import State

if TYPE_CHECKING:
    from cli.daemon.answers import Report, Task

LOG_LINES = 40  # number of log lines in the error about a failed task
HINT = "Ctrl-C stops waiting and leaves the {} in place."


def wait_converged(
    client: Client, service_id: str, *, quiet: bool, rollback: bool = False, forced: bool = False
) -> None:
    """Wait until a service is ready, or until a job is done. Raises NotReady, or another CliError.

    `rollback`: the user has asked for one. `forced`: a job runs now, even if it has a schedule.
    """
    shown, has_hinted = LiveLine(quiet=quiet), quiet
    with interruptible("service"):
        for report in reports(client, [service_id], rollback=rollback, forced=forced):
            if report.get("IsTroubled") and not has_hinted:
                has_hinted = True
                shown.note(HINT.format("service"))
            [service] = report["Services"]
            if report["Verdict"] == service["Verdict"] == State.WAITING:
                shown.line(fmt.printable(service["Status"]))
    shown.end(fmt.printable(service["Status"]) if report["Verdict"] == State.READY else "")
    check(client, report)


def reports(
    client: Client, ids: Sequence[str], *, rollback: bool = False, forced: bool = False
) -> Iterator[Report]:
    """Yield reports up to the verdict. If they end before it, ask again, maybe a new leader."""
    managers = ManagerWait()
    while True:
        try:
            for report in _ask(client, ids, rollback=rollback, forced=forced):
                managers.answered()
                yield report
                if report["Verdict"] != State.WAITING:
                    return
            raise HttpError("the connection to the leader has ended")
        except INTERRUPTIONS as error:
            managers.prepare_retry(client, error)


def _ask(client: Client, ids: Sequence[str], **flags: bool) -> Iterator[Report]:
    body = json.dumps({"Services": ids}).encode()
    try:
        response = client.open("POST", "/shoal/verdict", query={**flags}, body=body)
    except ApiError as error:
        # A role is refused the routes that a daemon lacks.
        if error.status not in (403, 404) and error.reason is not Reason.UNKNOWN_ROUTE:
            raise
        yield from older_leader.reports(client, ids, **flags)
    else:
        with response:
            yield from (json.loads(line) for line in response if line.endswith(b"}\n"))


def check(client: Client, report: Report) -> None:
    """Raise NotReady, with the end of the failed task's log, unless the verdict is READY."""
    if report["Verdict"] == State.READY:
        return
    lines = [fmt.printable(report["Reason"])]
    with contextlib.suppress(CliError, OSError, HttpError):  # the task may be deleted by now
        if id := report.get("FailedTask"):
            lines += log_excerpt(client, client.get(f"/tasks/{id}"))
    lines.append("For what to do, run: shoal why")
    raise NotReady("\n".join(lines), State(report["Verdict"]))


@contextlib.contextmanager
def interruptible(what: str) -> Iterator[None]:
    """After Ctrl-C or a lost connection, tell the user that this has not undone anything."""
    try:
        yield
    except KeyboardInterrupt:
        click.echo(f"\nStopped waiting, and left the {what} in place.", err=True, nl=False)
        raise
    except (NoAnswer, HttpError, TimeoutError, ConnectionResetError) as error:
        raise CliError(
            f"{error}\nThe cluster has accepted the change, but its result is not known; to see "
            "it, run: shoal why"
        ) from error


def log_excerpt(client: Client, task: Task) -> list[str]:
    """Return the end of a failed task's log under a heading, or [] if it has none."""
    if not (log := task["Status"].get("ContainerStatus") and last_lines(client, task, LOG_LINES)):
        return []
    name = fmt.printable(task.get("Name") or task["ID"])
    return [f"Last log lines of task {name}:", *(f"  {line}" for line in log)]
