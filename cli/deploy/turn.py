"""Lets a partial deployment wait until it can begin without harm to another one.

A stack has one running deployment, and the next one ends it. The leader refuses a request if
another has begun since its sender has read the history, so no two can take the same turn.
"""

import math
import time
from collections.abc import Collection, Mapping
from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import CliError
from cli.output import format as fmt
from cli.waiting.deployment import fetch_history, last_deployment_number
from cli.waiting.status_line import REMINDER_S

_POLL_S = 0.5

History = Mapping[str, Any]


class Turn:
    """The place in line of one command. It outlasts each reading of the checkout."""

    def __init__(self, timeout_s: float, *, quiet: bool) -> None:
        self._patience_s = timeout_s or math.inf
        self._quiet = quiet
        self._first: History | None = None  # as the command has found it

    def wait(
        self,
        client: Client,
        stack: str,
        history: History,
        named: Collection[str],
        covered: Collection[str],
    ) -> bool:
        """Return True after a wait, which leaves `history` out of date. Raises CliError.

        `named` and `covered` are full names of services, without and with their dependencies.
        """
        if self._first is None:
            self._first = history
        rounds = 0
        while True:
            _check_not_outdated(stack, history, self._first, named, covered)
            if not (awaited := _awaited_services(history, named, covered)):
                return rounds > 0
            what = f"deployment {last_deployment_number(history)} of {stack}"
            what += f", which is not done with {fmt.truncated_list(awaited)}"
            what += "; to overtake it, name these services, too, or deploy the whole stack"
            if self._patience_s <= 0:
                raise CliError(f"nothing was changed: the time is up while waiting for {what}")
            if not self._quiet and rounds % round(REMINDER_S / _POLL_S) == 0:
                click.echo(fmt.replace_control_chars(f"Note: waiting for {what}"), err=True)
            time.sleep(_POLL_S)
            self._patience_s -= _POLL_S
            rounds += 1
            history = fetch_history(client, stack)


def _awaited_services(
    history: History, named: Collection[str], covered: Collection[str]
) -> list[str]:
    """Return the services whose release would be cut off, unless this is a correction."""
    running = next(iter(history["Deployments"]), None)
    if running is None or running["State"] != "running":
        return []
    steps = running["Services"]
    # When all are ready, the routes of the changed ones are still judged.
    unfinished = (
        [step["Name"] for step in steps if not step["IsReady"]]
        or [step["Name"] for step in steps if step["IsChanged"]]
        or [step["Name"] for step in steps]
    )
    changed = {step["Name"] for step in steps if step["IsChanged"]}
    if changed.intersection(unfinished, named):
        return []  # the others may be waiting for the very fault that this correction mends
    is_included = any(step["Name"] in named for step in steps)
    return sorted(name for name in unfinished if not (is_included and name in covered))


def _check_not_outdated(
    stack: str, history: History, first: History, named: Collection[str], covered: Collection[str]
) -> None:
    """Raise CliError if this command could undo what somebody has done since it read `first`."""
    end = "since this one began, so nothing was changed; if yours should run, deploy again"
    began_after = last_deployment_number(first)
    if last_deployment_number(history) < began_after:
        raise CliError(f"stack {stack} was removed {end}")
    if stopped := (_stopped(history) - _stopped(first)).intersection(covered):
        raise CliError(f"{min(stopped)} was stopped {end}")
    automatic = {past["RolledBackBy"] for past in history["Deployments"]}
    for later in history["Deployments"]:
        if later["Number"] > began_after and later["Number"] not in automatic:
            guarded = covered if later["RollbackTo"] else named
            for step in later["Services"]:
                if step["IsChanged"] and step["Name"] in guarded:
                    raise CliError(f"deployment {later['Number']} has changed {step['Name']} {end}")


def _stopped(history: History) -> set[str]:
    return {name for latest in history["Deployments"][:1] for name in latest.get("Stopped", ())}
