"""Shows the steps of a volume's move to another node, of a backup, or of a restore."""

import contextlib
import json
from collections.abc import Iterable, Iterator
from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import (
    ApiError,
    CliError,
    MalformedResponse,
    OutcomeUnknown,
    ServicesNotReady,
)
from cli.client.retry import ManagerRetry
from cli.output import format as fmt
from cli.waiting.manager_retry import is_interruption
from cli.waiting.status_line import StatusLine
from common.readiness_verdict import VerdictState

_FAILURES = (CliError, OSError, ValueError, MalformedResponse)


class VolumeMoveWatcher:
    """Follows the move or restore of the volume or service `name`, which runs in the cluster."""

    def __init__(
        self, client: Client, name: str, operation: str = "move or restore", title: str = ""
    ) -> None:
        self._client = client
        self._operation = operation  # a noun, for the last line
        self._name = name
        self._title = title or name  # for the last line, too
        self._id = ""  # id of the operation; empty until the leader's first progress message

    def start(self, method: str, path: str, query: dict[str, object], *, detach: bool) -> bool:
        """Ask for the change, and print its steps. Ctrl-C cancels it.

        With `detach`, return when it has begun. Return False if the daemon had no steps to report.
        Raises CliError if it fails, or if the connection is lost.
        """
        try:
            return self._show(method, path, {**query, "background": True}, detach=detach)
        except KeyboardInterrupt:
            click.echo(self._cancel(), err=True)
            raise

    def wait(self) -> None:
        """Print the steps of the running or last change. Raises CliError as `start` does."""
        self._show("GET", operation_api_path(self._name), {}, detach=False)

    def _show(self, method: str, path: str, query: dict[str, object], *, detach: bool) -> bool:
        body = None if method == "GET" else b""
        # Before it answers, the leader may have a large volume measured.
        with self._client.open(method, path, query=query, body=body, patient=True) as response:
            if response.status == 204:
                return False
            response.disable_timeout()
            try:
                last = _print(self._reports(response), detach=detach)
            except _FAILURES as cause:
                raise OutcomeUnknown(self._lost()) from cause
        if not _is_last(last):
            click.echo(f"it runs in the cluster; to see its result: shoal volume wait {self._name}")
        error = last.get("Error")
        if error and self._id:
            with contextlib.suppress(*_FAILURES):  # then `shoal why` reports the failure, too
                self._client.delete(operation_api_path(self._name), id=self._id)
        if error:
            raise ServicesNotReady(error, VerdictState(last.get("Verdict", VerdictState.FAILED)))
        if last.get("IsDone"):
            click.echo(f"The {self._operation} of {self._title} is complete.")
        return True

    def _reports(self, lines: Iterable[bytes]) -> Iterator[dict[str, Any]]:
        """Yield the reports in `lines`. If they break off, continue with the next leader's."""
        steps: set[str] = set()
        unread = [_decoded(lines)]

        def read() -> Iterator[dict[str, Any]]:
            path = operation_api_path(self._name)
            items = unread.pop() if unread else self._client.stream_json("GET", path)
            repeated = set(steps)
            with contextlib.suppress(ValueError):  # a line was cut off
                for item in items:
                    self._id = self._id or item.get("ID", "")
                    if item.get("ID", self._id) != self._id:  # that is another change
                        raise CliError(self._lost())
                    if item.get("Verdict") == VerdictState.WAITING:
                        break
                    if item.get("Step") not in repeated:
                        steps.add(item.get("Step", ""))
                        yield item
            raise MalformedResponse("the last report is missing")

        retry = ManagerRetry(self._client, lambda error: bool(self._id) and is_interruption(error))
        return retry.follow(read)

    def _lost(self) -> str:
        if self._id:
            return (
                "the connection to the leader is lost, but the cluster does not need it; to follow "
                f"again, or to see the result: shoal volume wait {self._name}"
            )
        return (
            "the connection to the leader was lost before its first report; to see whether the "
            f"change has begun: shoal volume wait {self._name}"
        )

    def _cancel(self) -> str:
        """Cancel the change, and return what has happened."""
        if not self._id:  # the leader may begin before it notices that the connection has ended
            return (
                "The cluster has not confirmed the stop. If the change continues, cancel it: "
                f"shoal volume cancel {self._name}"
            )
        try:
            return str(self._client.delete(operation_api_path(self._name), id=self._id)["Message"])
        except ApiError as error:
            if error.status == 409:  # too late
                return str(error)
            reason = str(error)
        except _FAILURES as error:
            reason = str(error)
        return f"It continues ({reason}); to cancel it: shoal volume cancel {self._name}"


def run_with_progress(
    client: Client, path: str, query: dict[str, object], body: bytes = b""
) -> None:
    """Post a request whose work ends with its connection, and print its steps. Raises CliError."""
    with client.open("POST", path, query=query, body=body) as response:
        response.disable_timeout()
        try:
            last = _print(_decoded(response), detach=False)
        except (OSError, ValueError, MalformedResponse) as cause:
            raise CliError(
                "the connection to the leader was lost before the end; repeat the command"
            ) from cause
    if error := last.get("Error"):
        raise ServicesNotReady(error, VerdictState(last.get("Verdict", VerdictState.FAILED)))


def _decoded(lines: Iterable[bytes]) -> Iterator[dict[str, Any]]:
    return (json.loads(line) for line in lines if line.strip())


def _is_last(report: dict[str, Any]) -> bool:
    return bool(report.get("Error") or report.get("IsDone"))


def _print(reports: Iterable[dict[str, Any]], *, detach: bool) -> dict[str, Any]:
    """Print `reports`, and return the last one, or with `detach`, the one that has `HasBegun`."""
    screen, step = StatusLine(), ""
    try:
        for item in reports:
            if _is_last(item) or (detach and item.get("HasBegun")):
                return item
            if text := item.get("Step"):
                if step:
                    screen.end()
                step = text
            screen.update(f"{step}{_amount(item)}")
        raise MalformedResponse("the last report is missing")
    finally:
        if step:
            screen.end()


def operation_api_path(name: str) -> str:
    return f"/shoal/volumes/{name}/change"


def _amount(item: dict[str, Any]) -> str:
    if "Copied" not in item or not item.get("Total"):
        return ""
    return f": {fmt.human_size(item['Copied'])} of {fmt.human_size(item['Total'])}"
