"""Implements `shoal stack history` and `rollback`, and the wait that `stack deploy` shares."""

from __future__ import annotations

import contextlib
import json
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from cli.client.client import Client
from cli.client.errors import CliError, MalformedResponse
from cli.commands.stacks.compose_options import accept_option
from cli.commands.stacks.stack_name import optional_stack_argument
from cli.flags.flag_types import DURATION
from cli.flags.option_groups import combine_options
from cli.output import format as fmt
from cli.output.command_helpers import OutputFormat, pass_client
from cli.output.sanitize_terminal import print_wrapped
from cli.output.views.dry_run_plan import show_plan
from cli.output.views.volume_homes import show_volume_homes
from cli.waiting import deployment as output
from cli.waiting.certificates import report_certificates, warn_of_https_errors
from cli.waiting.deployment import show_object_changes
from cli.waiting.route_status import fetch_route_statuses, show_routes
from cli.waiting.service_progress import raise_unless_ready
from cli.waiting.stack_progress import wait_deployed
from cli.waiting.trial_addresses import fetch_trial_ports, show_ports
from common.errors import Invalid

if TYPE_CHECKING:
    from cli.client.api_types import (
        Deployment,
        DeploymentHistory,
        DeploymentStarted,
        StackObjectChange,
    )

TIMEOUT_NS = 600 * fmt.SECOND_NS
_GIT_S = 5.0
_DATA = "Data is not rolled back: volumes stay as they are, and no one-time service runs."


class WaitOptions(NamedTuple):
    """The options of `waiting_options`."""

    detach: bool
    timeout: int
    quiet: bool
    verbose: bool
    as_json: bool

    @property
    def is_quiet(self) -> bool:
        return self.quiet or self.as_json


# The options that say how to wait for a deployment, and what to print.
waiting_options = combine_options(
    click.option(
        "-d",
        "--detach",
        is_flag=True,
        help="Return at once, without waiting until the services run.",
    ),
    click.option(
        "--timeout",
        type=DURATION,
        default=TIMEOUT_NS,
        metavar="DURATION",
        help="Stop waiting after this time, with exit code 1 (default: 10m; 0: no limit).",
    ),
    click.option("-q", "--quiet", is_flag=True, help="Print nothing but errors."),
    click.option(
        "--verbose",
        is_flag=True,
        help="Also print digests, all output of builds, all progress, and all notes.",
    ),
    click.option("--json", "as_json", is_flag=True, help="Print the result as one JSON object."),
)


def git_commit_summary(directory: Path) -> str:
    """Return the commit and subject of the git repository around `directory`, or ""."""
    last = _git(directory, "log", "-1", "--no-show-signature", "--format=%h %s")
    if not last or (status := _git(directory, "status", "--porcelain", ".")) is None:
        return ""
    commit, _, subject = last.partition(" ")
    return f"{commit}{' (modified)' if status else ''} {subject}"


def git_user_name(directory: Path) -> str:
    """Return the user's name in git, or ""."""
    return _git(directory, "config", "user.name") or ""


def _git(directory: Path, *words: str) -> str | None:
    import subprocess  # imported here, because the import is slow

    command = ["git", "--no-optional-locks", "-C", os.fspath(directory), *words]
    with contextlib.suppress(OSError, subprocess.SubprocessError):
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=_GIT_S, check=True
        )
        return done.stdout.decode(errors="replace").strip()
    return None


def check_result_format(style: str) -> None:
    """Raise BadParameter if `style` cannot show the result of `follow_deployment`."""
    fmt.check_object_format(style, ("Name", "Parts", "Services", "Error", "Deployment"))


def follow_deployment(
    client: Client,
    stack: str,
    started: DeploymentStarted,
    how: WaitOptions,
    style: str = "json",
    *,
    may_be_brief: bool = False,
) -> None:
    """Print what a deployment changes, and wait for its end. Raises CliError unless it succeeds.

    `style` is the format of the result for `how.as_json`. With `may_be_brief`, a pipe gets one
    line for each updated service, with its result, unless the deployment creates a service.
    """
    deployment, parts = started["Deployment"], started["Parts"]
    held = _updates_to_hold(started, how) if may_be_brief else []
    fmt.show_warnings(started)
    if not how.is_quiet:
        same = "Nothing differs"
        if deployment["State"] == "running":
            starts = any(service.get("Starts") for service in deployment["Services"])
            work = "starts the stopped services" if starts else "completes their rollout"
            same += f" in the specs; deployment {deployment['Number']} {work}"
        others = [part for part in parts if not (held and _is_service_change(part, "update"))]
        show_object_changes(others, "" if held else same, verbose=how.verbose)
    error: CliError | None = None
    try:
        if not how.detach:
            # An earlier deployment that has ended has no news about its services.
            if deployment["State"] == "running":
                deployment = _wait(client, stack, deployment["Number"], how, held)
            said = started.get("Warnings") or ()
            news = [text for text in deployment.get("Warnings") or () if text not in said]
            fmt.show_warnings({"Warnings": news})
            if output.deployment_outcome(deployment) != "succeeded":
                raise _failure(client, stack, deployment, how)
            if started["Deployment"]["State"] != "running":
                # The cluster tried the routes when that deployment ended, maybe long ago.
                _check_routed(client, stack, how.timeout / fmt.SECOND_NS)
        elif output.deployment_outcome(deployment) not in ("running", "succeeded"):
            # The request was repeated.
            raise output.deployment_error(client, stack, deployment)
        if not how.is_quiet:
            _show_end(client, stack, deployment, parts, verbose=how.verbose)
        elif not how.detach:
            warn_of_https_errors(client, stack)
            fetch_trial_ports(client)  # a script may use them at once
    except CliError as caught:
        error = caught
    if how.as_json:
        services = {one["Name"]: one["Status"] for one in deployment["Services"]}
        answer = {"Name": stack, "Parts": parts, "Services": {} if how.detach else services}
        fmt.show_object(answer | {"Error": str(error or ""), "Deployment": deployment}, style)
    if error is not None:
        raise error


def await_success(client: Client, stack: str, number: int, how: WaitOptions) -> None:
    """Wait for the end of a running deployment. Raises CliError unless it succeeds."""
    deployment = _wait(client, stack, number, how)
    if output.deployment_outcome(deployment) != "succeeded":
        raise _failure(client, stack, deployment, how)


def _updates_to_hold(started: DeploymentStarted, how: WaitOptions) -> list[StackObjectChange]:
    """Return the updates of services whose lines wait for their results."""
    is_waiting = started["Deployment"]["State"] == "running" and not how.detach
    if not is_waiting or how.is_quiet or how.verbose or sys.stdout.isatty():
        return []
    if any(_is_service_change(part, "create") for part in started["Parts"]):
        return []
    return [part for part in started["Parts"] if _is_service_change(part, "update")]


def _is_service_change(part: StackObjectChange, action: str) -> bool:
    return part["Kind"] == "service" and part["Action"] == action


def _check_routed(client: Client, stack: str, timeout_s: float) -> None:
    with client.waiting_for_leader():
        routes = client.get("/shoal/routes", stack=stack)
    if ids := sorted({route["ServiceID"] for route in routes}):
        raise_unless_ready(
            client, wait_deployed(client, ids, timeout_s=timeout_s, quiet=True, rollback=True)
        )


def _wait(
    client: Client,
    stack: str,
    number: int,
    how: WaitOptions,
    held: Sequence[StackObjectChange] = (),
) -> Deployment:
    timeout_s = how.timeout / fmt.SECOND_NS
    return output.wait_for_deployment(
        client,
        stack,
        number,
        timeout_s=timeout_s,
        quiet=how.is_quiet,
        verbose=how.verbose,
        held=held,
    )


def _failure(client: Client, stack: str, deployment: Deployment, how: WaitOptions) -> CliError:
    """Return the error of a deployment, after the end of the rollback that it has started."""
    error = output.deployment_error(client, stack, deployment)
    if not deployment["RolledBackBy"]:
        return error
    try:
        if not how.is_quiet:
            click.echo(f"Deployment {deployment['Number']} has failed; rolling back")
        back = _wait(client, stack, deployment["RolledBackBy"], how)
        if output.deployment_outcome(back) != "succeeded":
            raise output.deployment_error(client, stack, back, is_automatic=True)
    except CliError as second:
        return CliError(f"{error}\nIts rollback has not succeeded: {second}")
    outcome = f"The stack runs deployment {back['RollbackTo']} again."
    changed = (one for one in deployment["Services"] if one["IsChanged"] and not one["IsHeld"])
    undone = {one["Name"] for one in (*back["Services"], *back.get("Parts", ()))}
    earlier = _changed_between(client, stack, back["RollbackTo"], deployment["Number"])
    if staying := sorted(earlier.union(one["Name"] for one in changed) - undone):
        outcome += f" Not rolled back: {', '.join(staying)}."
    if stopped := sorted(back.get("Stopped", ())):
        outcome += f" Stopped: {', '.join(stopped)}."
    return CliError(f"{error}\n{outcome} {_DATA}")


def _changed_between(client: Client, stack: str, first: int, last: int) -> set[str]:
    """Return the services that the deployments between these two have left with another spec."""
    between: list[Deployment] = []
    if first + 1 < last:
        with contextlib.suppress(CliError, OSError, MalformedResponse):  # the failure matters more
            history = output.fetch_history(client, stack)["Deployments"]
            between = [past for past in history if first < past["Number"] < last]
    return {
        one["Name"]
        for past in between
        for one in past["Services"]
        if one["IsChanged"] and not (one["IsHeld"] or one["IsOneTime"] or one.get("IsRolledBack"))
    }


def _show_end(
    client: Client,
    stack: str,
    deployment: Deployment,
    parts: list[StackObjectChange],
    *,
    verbose: bool,
) -> None:
    """Say where the stack's volumes and routes are. That cannot change the outcome."""
    if deployment["State"] == "running":
        click.echo(f"Deployment {deployment['Number']} has begun; see: shoal stack history {stack}")
        return
    names = [one["Name"] for one in deployment["Services"]]
    news = [p["Name"] for p in parts if p["Action"] == "create" or "Mounts" in p.get("Changed", ())]
    try:
        show_volume_homes(client, names, news=names if verbose else news)
        routes = fetch_route_statuses(client, stack)
        ports = fetch_trial_ports(client)
        if routes:
            show_routes(routes, report_certificates(client, stack, names), ports)
        show_ports(port for port in ports if port["Stack"] == stack)
    except (CliError, OSError, MalformedResponse) as error:
        click.echo(f"WARNING: the routes and volumes cannot be shown: {error}", err=True)
    click.echo(output.describe_success(stack, deployment))


@click.command()
@click.option(
    "--format",
    "style",
    type=OutputFormat("table"),
    default="table",
    metavar="table|json|TEMPLATE",
    help="Print a table, one JSON object for each deployment, or a Go template (default: table).",
)
@optional_stack_argument("name")
@click.argument("number", metavar="[NUMBER]", type=click.IntRange(min=1), required=False)
@pass_client
def history(client: Client, style: str, name: str, number: int | None) -> None:
    """List the deployments of a stack, newest first.

    With NUMBER, show what that deployment has changed, and how it has ended. The last ten
    deployments are kept, and the last one that succeeded.
    """
    found = output.fetch_history(client, name, checkImages=number is None)
    if number is not None:
        one = client.get(f"/shoal/stacks/{name}/deployments/{number}")
        _show_one(one) if style == "table" else fmt.show_object(one, style)
        return
    if not found["Deployments"]:
        client.get(f"/shoal/stacks/{name}")
    lost = found.get("WithoutImages") or ()
    rows = [
        (
            one["Number"],
            f"{fmt.time_since(one['CreatedAt'])} ago",
            output.deployment_author(one),
            _state(one),
            _changed(name, one),
            _message(one),
        )
        for one in found["Deployments"]
    ]
    headings = ("NUMBER", "CREATED", "BY", "STATE", "CHANGED", "MESSAGE")
    objects = [{**one, "ImagesRemoved": one["Number"] in lost} for one in found["Deployments"]]
    fmt.show_list(headings, rows, objects, quiet=False, output=style, below=("MESSAGE",))
    if lost and style == "table":
        numbers = ", ".join(map(str, sorted(lost)))
        click.echo(
            f"\nNo rollback to {numbers} is possible: no node has the built images any more."
        )
    if found["Changes"] and style == "table":
        click.echo(f"\nChanged since deployment {output.last_deployment_number(found)}:")
        show_object_changes(found["Changes"], verbose=False)


def _state(deployment: Deployment) -> str:
    return "stored" if deployment.get("IsUntried") else output.deployment_outcome(deployment)


def _changed(stack: str, deployment: Deployment) -> str:
    def name(part: StackObjectChange) -> str:
        kind, own = part["Kind"], part["Name"].removeprefix(f"{stack}_")
        return part.get("Title") or {"service": own, "variables": kind}.get(kind, f"{kind} {own}")

    if not deployment["Parts"] and any(each.get("Starts") for each in deployment["Services"]):
        return "(started)"
    parts = sorted(deployment["Parts"], key=lambda part: part["Kind"] != "service")
    return ", ".join(dict.fromkeys(name(part) for part in parts if part["Kind"] != "network"))


def _message(deployment: Deployment) -> str:
    back = f"rollback to {deployment['RollbackTo']}" if deployment["RollbackTo"] else ""
    return ": ".join(filter(None, (back, deployment["Message"])))


def _show_one(deployment: Deployment) -> None:
    by = f" by {output.deployment_author(deployment)}" if deployment["By"] else ""
    lines = [
        f"Deployment {deployment['Number']}, {fmt.time_since(deployment['CreatedAt'])} ago{by}",
        _message(deployment),
        ": ".join(filter(None, (_state(deployment), deployment["Error"]))),
    ]
    if task := deployment["FailedTask"]:
        lines.append(f"For its log, run: shoal service logs {task}")
    for line in filter(None, lines):
        print_wrapped(line)
    show_object_changes(deployment["Parts"], verbose=False)
    for one in deployment["Services"]:
        print_wrapped(f"{one['Name']}: {one['Status']}")


@click.command()
@click.option(
    "--to",
    type=click.IntRange(min=1),
    metavar="NUMBER",
    help="Go back to this deployment (default: the last good one before the current one).",
)
@click.option("-m", "--message", default="", metavar="TEXT", help="Say why, for the history.")
@click.option(
    "--keep-env",
    is_flag=True,
    help="Keep today's variables, and by default go to the last other release.",
)
@accept_option
@click.option("--dry-run", is_flag=True, help="Show what would change, and change nothing.")
@waiting_options
@click.argument("name", metavar="STACK")
@pass_client
def rollback(
    client: Client,
    /,
    to: int | None,
    message: str,
    keep_env: bool,
    accept_losses: bool,
    dry_run: bool,
    name: str,
    **how: Any,
) -> None:
    """Go back to an earlier deployment of a stack.

    Restores its specs, variables, secrets and configs. Builds nothing, and runs no one-time
    service, such as a migration. Data is not rolled back. Asks before it gives a database another
    volume and, without --to, before it undoes `stack env`.
    """
    from cli.deploy import consent

    waiting = WaitOptions(**how)
    path = f"/shoal/stacks/{name}/rollback"
    earlier = output.fetch_history(client, name)
    request = {
        "To": to or 0,
        "Message": message,
        "Author": git_user_name(Path()),
        "After": output.last_deployment_number(earlier),
    }
    with client.waiting_for_leader():
        if keep_env:
            request |= _with_todays_variables(client, name, earlier, to or 0)
        if dry_run:
            plan = client.post(path, request, dryRun=True)
        elif earlier.get("ChecksLosses"):
            losses = consent.losses_in(client.post(path, request, dryRun=True, checkOnly=True))
            consent.confirm(losses, is_accepted=accept_losses)
            request |= consent.acceptance(losses)
    if not dry_run:
        follow_deployment(client, name, output.start_deployment(client, path, request), waiting)
    elif waiting.as_json:
        click.echo(json.dumps(plan))
    else:
        show_object_changes(plan["Parts"], "Nothing differs", verbose=waiting.verbose)
        fmt.show_warnings(plan)
        show_plan(plan["Plan"], "table")
        consent.show_losses(consent.losses_in(plan))
    if not waiting.is_quiet:
        click.echo(_DATA)


def _with_todays_variables(
    client: Client, stack: str, deployments: DeploymentHistory, number: int
) -> dict[str, Any]:
    """Return the fields of a rollback for --keep-env. Raises CliError."""
    from cli.client.deployed_stack import fetch_deployed_stack, fetch_earlier_release
    from cli.deploy import variable_change

    deployed = fetch_deployed_stack(client, stack, deployments)
    if not deployed.checks_losses:
        raise CliError("--keep-env needs release 0.6.0 on the managers")
    if deployed.inputs is None:
        raise CliError(f"--keep-env: stack {stack} has no stored variables; leave the flag out")
    earlier, number = fetch_earlier_release(client, stack, deployed, number)
    if earlier.inputs is None or earlier.inputs.template is None:
        raise CliError(
            f"--keep-env: deployment {number} has not stored where it uses variables; deploy that "
            "version from a checkout instead"
        )
    inputs = variable_change.todays_variables(earlier.inputs, deployed.inputs)
    try:
        spec = variable_change.with_variables(client, stack, earlier, inputs, resolve_image=None)
    except Invalid as error:
        raise CliError(f"deployment {number} cannot have today's variables: {error}") from error
    return {"To": number, "Stack": spec}
