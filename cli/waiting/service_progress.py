"""Asks the leader for its verdict on changed services, and shows their progress until then."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

import click

from cli.client.client import Client
from cli.client.errors import (
    ApiError,
    CliError,
    MalformedResponse,
    OutcomeUnknown,
    ServicesNotReady,
)
from cli.output import format as fmt
from cli.waiting.failure_logs import log_excerpts
from cli.waiting.manager_retry import INTERRUPTIONS, follow_leader
from cli.waiting.status_line import StatusLine
from common.readiness_verdict import VerdictState
from common.reason_codes import Reason

if TYPE_CHECKING:
    from cli.client.api_types import VerdictReport
    from cli.client.connection import Response

HINT = "Ctrl-C stops waiting and leaves the {} in place."


def wait_converged(
    client: Client,
    service_id: str,
    *,
    quiet: bool,
    rollback: bool = False,
    forced: bool = False,
    revision: int | None = None,
) -> None:
    """Wait until a service is ready, or until a job is done.

    Raises ServicesNotReady, or another CliError.

    `rollback`: the user has asked for one. `forced`: a job runs now, even if it has a schedule.
    `revision`: the one whose tasks the user has asked for, so that no other release will do.
    """
    shown, has_hinted = StatusLine(quiet=quiet), quiet
    with explain_interruption("service"):
        for report in stream_progress(
            client, [service_id], rollback=rollback, forced=forced, revision=revision
        ):
            if report.get("IsTroubled") and not has_hinted:
                has_hinted = True
                shown.print_note(HINT.format("service"))
            [service] = report["Services"]
            if report["Verdict"] == service["Verdict"] == VerdictState.WAITING:
                shown.update(fmt.replace_control_chars(service["Status"]))
    shown.end(
        fmt.replace_control_chars(service["Status"])
        if report["Verdict"] == VerdictState.READY
        else ""
    )
    raise_unless_ready(client, report)


def stream_progress(
    client: Client,
    ids: Sequence[str],
    *,
    rollback: bool = False,
    forced: bool = False,
    revision: int | None = None,
) -> Iterator[VerdictReport]:
    """Yield reports up to the verdict. If they end before it, ask again, maybe a new leader."""
    return follow_leader(
        client,
        lambda: _request_verdict(client, ids, rollback=rollback, forced=forced, revision=revision),
        lambda report: report["Verdict"] != VerdictState.WAITING,
    )


def _request_verdict(
    client: Client, ids: Sequence[str], **query: object
) -> Iterator[VerdictReport]:
    body = json.dumps({"Services": ids}).encode()
    return read_reports(client.open("POST", "/shoal/verdict", query=query, body=body))


def read_reports(response: Response) -> Iterator[Any]:
    """Yield the JSON object in each line, and close `response`. Raises one of `INTERRUPTIONS`."""
    with response:
        for line in response:
            try:
                yield json.loads(line)
            except ValueError as error:
                raise MalformedResponse("the connection to the leader has ended") from error


def raise_unless_ready(client: Client, report: VerdictReport) -> None:
    """Raise ServicesNotReady with the end of the failed task's log, unless the verdict is READY."""
    if report["Verdict"] == VerdictState.READY:
        return
    lines = [fmt.replace_control_chars(report["Reason"])]
    with contextlib.suppress(
        CliError, OSError, MalformedResponse
    ):  # the task may be deleted by now
        if id := report.get("FailedTask"):
            lines += log_excerpts(client, [client.get(f"/tasks/{id}")])
    lines.append("For what to do, run: shoal why")
    raise ServicesNotReady("\n".join(lines), VerdictState(report["Verdict"]))


@contextlib.contextmanager
def explain_interruption(what: str, command: str = "shoal why") -> Iterator[None]:
    """After Ctrl-C or a lost connection, tell the user that this has not undone anything.

    `command` shows the result later.
    """
    try:
        yield
    except KeyboardInterrupt:
        click.echo(f"\nStopped waiting, and left the {what} in place.", err=True, nl=False)
        raise
    except INTERRUPTIONS as error:
        # A leader that is too old for a verdict has still made the change.
        if (
            isinstance(error, ApiError)
            and error.status != 503
            and error.reason is not Reason.UNKNOWN_ROUTE
        ):
            raise
        raise OutcomeUnknown(
            f"{error}\nThe cluster has accepted the change, but its result is not known; to see "
            f"it, run: {command}"
        ) from error
