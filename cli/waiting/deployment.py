"""Starts a deployment of a stack, watches it, and reports the outcome that the leader stores."""

from __future__ import annotations

import contextlib
import datetime as dt
import re
import secrets
import signal
import sys
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

import click

from cli.client.client import Client
from cli.client.errors import (
    ApiError,
    CliError,
    MalformedResponse,
    OutcomeUnknown,
    ServicesNotReady,
    ignore_not_found,
)
from cli.client.retry import NOTICE_S
from cli.output import format as fmt
from cli.output.fit_table import strip_internal_registry
from cli.output.sanitize_terminal import print_wrapped
from cli.waiting.failure_logs import failed_task_excerpts, log_excerpts
from cli.waiting.manager_retry import INTERRUPTIONS, ask_leader, follow_leader
from cli.waiting.service_progress import explain_interruption, read_reports
from cli.waiting.stack_progress import (
    DeployTimeout,
    ProgressDisplay,
    ProgressLine,
    describe_pending,
)
from cli.waiting.status_line import REMINDER_S
from common import legacy_messages
from common.model.extension_labels import ROUTE, SOURCES, STACK
from common.readiness_verdict import VerdictState
from common.release_versions import OLDEST_DAEMON

if TYPE_CHECKING:
    from cli.client.api_types import (
        DeployedService,
        Deployment,
        DeploymentHistory,
        DeploymentStarted,
        StackObjectChange,
        Task,
    )

_ROUTES_NOTE_S = 3.0  # routes usually answer at once, so a shorter wait needs no line
_SIGNS = {"create": "+", "update": "~", "remove": "-"}
_DIGEST = re.compile(r"@sha256:[0-9a-f]+")


def fetch_history(client: Client, stack: str, **query: object) -> DeploymentHistory:
    """Return the deployment history of a stack; it is empty for a new stack. Raises CliError.

    A stack outside of the user's role is not found.
    """
    path = f"/shoal/stacks/{stack}/deployments"
    try:
        history: DeploymentHistory = ask_leader(
            client, lambda: client.get(path, **query), has_answered=False
        )
    except ApiError as error:
        if error.status == HTTPStatus.NOT_FOUND:
            client.require_shoal_daemon()
        raise
    # An older leader has this route, too, and so has one whose upgrade is not finalized.
    if not history.get("TakesProjectFiles"):
        raise CliError(
            client.release_refusal()
            or f"the cluster still works as a release before {OLDEST_DAEMON}; once all nodes have "
            f"{OLDEST_DAEMON}, run: shoal swarm update --upgrade finish"
        )
    return history


def fetch_history_to_deploy(client: Client, stack: str) -> DeploymentHistory:
    """Like `fetch_history`, but a stack outside of the user's role gives a permission error."""
    try:
        return fetch_history(client, stack)
    except ApiError as error:
        if error.is_not_found:
            check_role(client, stack)
        raise


def check_role(client: Client, stack: str) -> None:
    """Raise ApiError if the stack seems to be missing only because it is outside of the role."""
    try:
        client.post(f"/shoal/stacks/{stack}", {"Name": stack}, dryRun=True, prune=False)
    except ApiError as error:
        if error.status == HTTPStatus.FORBIDDEN:
            raise


def last_deployment_number(history: Mapping[str, Any]) -> int:
    return int(history["Deployments"][0]["Number"]) if history["Deployments"] else 0


def start_deployment(client: Client, path: str, request: dict[str, Any]) -> DeploymentStarted:
    """Send a request for a deployment, again if its answer is lost. Raises CliError."""
    body = request | {"RequestID": secrets.token_hex(16)}
    try:
        answer: DeploymentStarted = ask_leader(client, lambda: client.post(path, body))
    except INTERRUPTIONS as error:
        if isinstance(error, ApiError) and error.status != 503:
            raise
        advice = "to see whether it has begun, run: shoal stack history STACK"
        raise OutcomeUnknown(f"{error}; {advice}") from error
    return answer


def wait_for_deployment(
    client: Client,
    stack: str,
    number: int,
    *,
    timeout_s: float,
    quiet: bool,
    verbose: bool,
    held: Sequence[StackObjectChange] = (),
) -> Deployment:
    """Return a deployment when it has ended. Raises OutcomeUnknown, or another CliError.

    `held` are updates of services that are not printed yet. Each gets one line with its result,
    and the progress is printed only if the deployment takes long or does not succeed.
    """
    start_s = time.monotonic()
    display = _DeploymentDisplay(client.created_s, start_s, quiet=quiet, verbose=verbose, held=held)
    reports = follow_leader(
        client,
        lambda: _request_reports(client, stack, number),
        lambda report: report["State"] != "running",
    )
    with (
        explain_interruption("deployment", f"shoal stack history {stack}"),
        _exiting_on_signals() if held else contextlib.nullcontext(),
        contextlib.closing(display),
    ):
        for deployment in reports:
            now_s = time.monotonic()
            display.show(deployment, now_s)
            if deployment["State"] == "running" and 0 < timeout_s <= now_s - start_s:
                raise DeployTimeout(timeout_s, _pending_services(deployment))
    return deployment


@contextlib.contextmanager
def _exiting_on_signals() -> Iterator[None]:
    """Let the signals that cancel a CI job unwind the stack, so that held lines are printed."""
    numbers = []
    if threading.current_thread() is threading.main_thread():
        ending = signal.SIGTERM, signal.SIGHUP
        numbers = [one for one in ending if signal.getsignal(one) == signal.SIG_DFL]  # see nohup
    for number in numbers:
        signal.signal(number, lambda caught, _: sys.exit(128 + caught))
    try:
        yield
    finally:
        for number in numbers:
            signal.signal(number, signal.SIG_DFL)


def _request_reports(client: Client, stack: str, number: int) -> Iterator[Deployment]:
    """A leader before release 0.6.0 ignores `follow`, so it is asked again after each report."""
    path = f"/shoal/stacks/{stack}/deployments/{number}"
    response = ignore_not_found(lambda: client.open("GET", path, query={"follow": True}))
    if response is None:
        raise CliError(f"stack {stack} was removed during deployment {number}")
    return read_reports(response)


class _DeploymentDisplay:
    """Shows the services of a deployment, and says once what it does as a whole."""

    def __init__(
        self,
        command_start_s: float,
        start_s: float,
        *,
        quiet: bool,
        verbose: bool,
        held: Sequence[StackObjectChange],
    ) -> None:
        self._command_start_s = command_start_s
        self._quiet = quiet
        self._verbose = verbose
        self._held_updates = {
            part["Name"]: fmt.replace_control_chars(_describe_change(part, verbose=False))
            for part in held
        }
        self._services = ProgressDisplay(quiet=quiet, hold=bool(held))
        for line in self._held_updates.values():
            self._services.print_note(line)
        self._start_s = self._reminded_s = start_s
        self._has_announced = False
        self._has_named_routes = False
        self._named_waits: set[str] = set()  # names of services
        self._ready_since_s: float | None = None

    def show(self, deployment: Deployment, now_s: float) -> None:
        if self._quiet:
            return
        if not self._has_announced and _is_live(deployment):
            self._has_announced = True
            what = "rollback" if deployment["RollbackTo"] else "release"
            taken_s = now_s - self._command_start_s
            self._services.print_note(
                f"The {what} is live after {taken_s:.1f} s; watching it for failures"
            )
        if deployment["State"] != "running" or _pending_services(deployment):
            self._ready_since_s = None
        elif self._ready_since_s is None:
            self._ready_since_s = now_s
        elif not self._has_named_routes and now_s - self._ready_since_s >= _ROUTES_NOTE_S:
            self._has_named_routes = True
            self._services.print_note("Waiting for the routes and published ports to answer")
        self._services.show(_lines(deployment, verbose=self._verbose))
        if deployment["State"] == "running":
            self._name_node_waits(deployment, now_s)
            self._remind(deployment, now_s)
        elif self._held_updates and deployment_outcome(deployment) == "succeeded":
            self._show_results(deployment)

    def close(self) -> None:
        self._services.print_held()

    def _show_results(self, deployment: Deployment) -> None:
        """Print one line for each service, in place of the held ones."""
        self._services = ProgressDisplay(quiet=False)
        results = _lines(deployment, verbose=False)
        for name, line in self._held_updates.items():
            result = results.pop(name, None)
            click.echo(f"{line}: {result.text}" if result else line)
        self._services.show(results)

    def _name_node_waits(self, deployment: Deployment, now_s: float) -> None:
        """A wait for a node can take hours, so its remedy is not held back with the progress."""
        if not self._held_updates or now_s - self._start_s < NOTICE_S:
            return
        for one in deployment["Services"]:
            if one.get("WaitsForNode") and one["Name"] not in self._named_waits:
                self._named_waits.add(one["Name"])
                click.echo(fmt.replace_control_chars(f"{one['Name']}: {one['Status']}"), err=True)

    def _remind(self, deployment: Deployment, now_s: float) -> None:
        if now_s - self._reminded_s < REMINDER_S or sys.stdout.isatty():
            return
        self._reminded_s = now_s
        self._held_updates = {}
        self._services.print_held()
        what = fmt.replace_control_chars(describe_pending(_pending_services(deployment)))
        self._services.print_note(f"Still waiting after {now_s - self._start_s:.0f} s: {what}")


def _is_live(deployment: Deployment) -> bool:
    """Whether only the new tasks run, and the leader still watches some of them."""
    watched = [one for one in deployment["Services"] if not one["IsReady"]]
    is_new = deployment["State"] == "running" and any(one["IsChanged"] for one in watched)
    return is_new and all(one.get("IsLive") for one in watched)


def _pending_services(deployment: Deployment) -> list[str]:
    left = (one for one in deployment["Services"] if not one["IsReady"])
    return [f"{one['Name']} ({one['Status']})" for one in left]


def _lines(deployment: Deployment, *, verbose: bool) -> dict[str, ProgressLine]:
    """Return the services to show. In a pipe, each change is a line, so most are left out."""

    def is_shown(service: DeployedService) -> bool:
        if verbose or (not service["IsReady"] and _has_cause(service)):
            return True
        is_part = service["IsChanged"] or service["IsOneTime"] or service.get("Starts")
        return bool(is_part and (service["IsReady"] or sys.stdout.isatty()))

    return {
        one["Name"]: ProgressLine(fmt.replace_control_chars(one["Status"]), over=one["IsReady"])
        for one in filter(is_shown, deployment["Services"])
    }


def _has_cause(service: DeployedService) -> bool:
    """Whether the status of `service` says what it waits for, or what has gone wrong."""
    if "HasCause" in service:
        return service["HasCause"]
    return legacy_messages.has_cause(service["Status"])


def deployment_author(deployment: Deployment) -> str:
    """Return the login that has made a deployment, with the user's name in git."""
    login = deployment["By"]
    author = deployment.get("Author")
    return f"{login} ({author})" if author and author != login else login


def deployment_outcome(deployment: Deployment) -> str:
    """Return the state of a deployment. An unverified one is stored as "succeeded"."""
    is_unverified = deployment.get("Verdict") == VerdictState.UNVERIFIED
    return VerdictState.UNVERIFIED.value if is_unverified else deployment["State"]


def describe_success(stack: str, deployment: Deployment) -> str:
    """Return the last line of a deployment, which names the services that do not run."""
    title = f"Deployment {deployment['Number']} of {stack}"
    back = f" with the specs of {deployment['RollbackTo']}" if deployment["RollbackTo"] else ""
    services = deployment["Services"]
    stopped = sorted(deployment.get("Stopped", ()))
    if services and all(service["Name"] in stopped for service in services):
        return f"{title} is stored{back}, and runs after: shoal stack start {stack}"
    line = f"{title} runs{back}."
    if stopped:
        line += f" Stopped: {', '.join(stopped)}."
    if empty := sorted(deployment.get("ScaledToZero", ())):
        line += f" Scaled to 0: {', '.join(empty)}."
    return line


def deployment_error(
    client: Client, stack: str, deployment: Deployment, *, is_automatic: bool = False
) -> CliError:
    """Return the error for a deployment that has not succeeded, with the failed task's log.

    `is_automatic`: it is the rollback of a failed deployment, so there is no other way back.
    """
    if deployment_outcome(deployment) == VerdictState.UNVERIFIED:
        text = f"deployment {deployment['Number']} of {stack} is done, but {deployment['Error']}"
        return ServicesNotReady(fmt.replace_control_chars(text), VerdictState.UNVERIFIED)
    verb = "failed" if deployment["State"] == "failed" else "was overtaken"
    lines = [f"deployment {deployment['Number']} of {stack} {verb}: {deployment['Error']}"]
    with contextlib.suppress(
        CliError, OSError, MalformedResponse
    ):  # the task may be deleted by now
        if id := deployment["FailedTask"]:
            fronts = _route_suspects(client, stack, deployment, changed=set())
            lines += failed_task_excerpts(client, client.get(f"/tasks/{id}"), fronts)
        elif verb == "failed" and all(one["IsReady"] for one in deployment["Services"]):
            changed = {one["Name"] for one in deployment["Services"] if one["IsChanged"]}
            lines += log_excerpts(client, _route_suspects(client, stack, deployment, changed))
    if deployment["State"] == "failed" and not deployment["RolledBackBy"]:
        lines += describe_service_states(deployment)
        is_back = is_automatic or _has_rolled_itself_back(deployment)
        if not is_back:
            lines += _way_back(client, stack)
        lines.append("For what to do, run: shoal why")
    return ServicesNotReady("\n".join(map(fmt.replace_control_chars, lines)), VerdictState.FAILED)


def _route_suspects(
    client: Client, stack: str, deployment: Deployment, changed: set[str]
) -> Iterator[Task]:
    """Yield the newest task of each changed service, and then those of other routed ones.

    The errors of php-fpm, for example, are often in the log of the nginx in front of it.
    """
    services = client.get("/services", filters={"label": [f"{STACK}={stack}"]})
    routed = {one["Spec"]["Name"] for one in services if ROUTE in one["Spec"]["Labels"]}
    at = dt.datetime.fromisoformat
    end = at(deployment["FinishedAt"] or deployment["CreatedAt"])  # later tasks are a rollback's
    for name in (*sorted(changed & routed), *sorted(changed - routed), *sorted(routed - changed)):
        tasks = client.get("/tasks", filters={"service": [name]})
        own = (task for task in tasks if at(task["CreatedAt"]) < end and "JobIteration" not in task)
        task = max(own, key=lambda task: at(task["CreatedAt"]), default=None)
        if task is not None:
            yield task


def _has_rolled_itself_back(deployment: Deployment) -> bool:
    """Whether each service that got a new spec has its old one again."""
    updated = [
        service
        for service in deployment["Services"]
        if service["IsChanged"] and not service["IsHeld"] and not service["IsOneTime"]
    ]
    return bool(updated) and all(service.get("IsRolledBack") for service in updated)


def _way_back(client: Client, stack: str) -> list[str]:
    """Return the line with the rollback that `shoal why` advises, if there is one."""
    with contextlib.suppress(
        CliError, OSError, MalformedResponse
    ):  # must not hide the deployment's error
        history = fetch_history(client, stack)
        advised = history.get("AdvisedRollbackTo")
        if advised and advised != history["RollbackTo"]:
            return [
                f"Deployment {history['RollbackTo']} has failed after its release, too.",
                f"To go back, run: shoal stack rollback --to {advised} {stack}",
            ]
        if any(deployment["State"] == "succeeded" for deployment in history["Deployments"]):
            return [f"To go back, run: shoal stack rollback {stack}"]
    return []


def describe_service_states(deployment: Deployment) -> list[str]:
    """Return a line for each state in which a failed deployment has left its services."""
    groups: dict[str, list[str]] = {}
    for one in deployment["Services"]:
        if one["Name"] in deployment.get("Stopped", ()):
            groups.setdefault("still stopped", []).append(one["Name"])
        if not one["IsChanged"] and not one["IsOneTime"]:
            continue
        before = f"deployment {one['Before']}" if one["Before"] else "what it had before"
        if one["IsHeld"]:
            text = f"not deployed, still {before}"
        elif one["IsReady"]:
            text = f"deployment {deployment['Number']}"
        elif one.get("IsRolledBack"):
            text = f"rolled back to {before}"
        else:
            text = f"deployment {deployment['Number']}, {one['Status']}"
        groups.setdefault(text, []).append(one["Name"])
    return [f"{', '.join(names)}: {text}" for text, names in groups.items()]


def show_object_changes(
    parts: Iterable[StackObjectChange], otherwise: str = "", *, verbose: bool = True
) -> None:
    """Print a line for each object that is created, changed or removed, or else `otherwise`.

    With `verbose`, the fields are those of the API, with their values and digests.
    """
    changes = (part for part in parts if part["Action"] != "keep")
    # A large mounted directory is stored as several secrets, but gets only one line.
    shown = dict.fromkeys(_describe_change(part, verbose=verbose) for part in changes)
    for line in shown:
        print_wrapped(line)
    if not shown and otherwise:
        click.echo(otherwise)


def _describe_change(part: StackObjectChange, *, verbose: bool) -> str:
    texts, what = part.get("Changed") or [], f"{part['Kind']} {part['Name']}"
    if title := part.get("Title"):
        texts, what = [], f"files {title}"
    elif not verbose:  # not every change has keys of a compose file
        texts = part.get("Keys") or [_short(t) for t in texts if not t.startswith(SOURCES)]
    changed = f" ({'; '.join(texts)})" if texts else ""
    return f"{_SIGNS[part['Action']]} {part['Action']} {what}{changed}"


def _short(text: str) -> str:
    if not text.startswith("Image: "):
        return text
    old, _, new = _DIGEST.sub("", text.removeprefix("Image: ")).partition(" → ")
    return "Image" if old == new else strip_internal_registry(f"Image: {old} → {new}")
