"""Lets a partial deployment wait until it can begin without harm to another one.

A stack has one running deployment, and the next one ends it. The leader refuses a request if
another has begun since its sender has read the history, so no two can take the same turn.
Of two commands that want different specs for a service, the one that began later wins.
"""

import datetime as dt
import math
import time
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import CliError
from cli.output import format as fmt
from cli.waiting.deployment import fetch_history, last_deployment_number
from cli.waiting.status_line import REMINDER_S
from common.release_versions import FIRST, is_older

_BEGAN_AT_RELEASE = "0.9.0"
_TOO_LATE = "since this one began, so nothing was changed; if yours should run, deploy again"
_POLL_S = 0.5

History = Mapping[str, Any]


class Turn:
    """The place in line of one command. It outlasts each reading of the checkout."""

    def __init__(self, timeout_s: float, *, quiet: bool) -> None:
        self._patience_s = timeout_s or math.inf
        self._quiet = quiet
        self._first: History | None = None  # as the command has found it
        self._named: frozenset[str] = frozenset()
        self._covered: frozenset[str] = frozenset()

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
        self._named, self._covered = frozenset(named), frozenset(covered)
        return self._wait(client, stack, history, self._first, unchanged=())

    def take(self, client: Client, history: History, request: dict[str, Any]) -> bool:
        """Complete `request`, or return False after a further wait. Raises CliError.

        Only with its built images does it show whether it changes a service of another deployment.
        One that both want alike, such as their migration, is neither corrected nor taken back.
        """
        if self._first is None:
            return True
        stack = request["Stack"]["Name"]
        if "Now" in self._first and not is_older(history.get("Release", FIRST), _BEGAN_AT_RELEASE):
            request["BeganAt"] = self._first["Now"]
        newer = _newer_changes(history, self._first, self._named)
        steps = _running_steps(history)
        written = {step["Name"] for step in steps if step["IsChanged"] and not step["IsHeld"]}
        if not newer and written.isdisjoint(self._named):
            return True
        parts = client.post(f"/shoal/stacks/{stack}/deployments", request, dryRun=True)["Parts"]
        kept = {one["Name"] for one in parts if (one["Kind"], one["Action"]) == ("service", "keep")}
        if name := min(newer.keys() - kept, default=""):
            raise CliError(f"deployment {newer[name]} has changed {name} {_TOO_LATE}")
        return not self._wait(client, stack, history, self._first, unchanged=kept & written)

    def _wait(
        self,
        client: Client,
        stack: str,
        history: History,
        first: History,
        unchanged: Collection[str],
    ) -> bool:
        rounds = 0
        while True:
            _check_not_undoing(stack, history, first, self._covered)
            newer = _newer_changes(history, first, self._named)
            awaited = _unfinished_services(history)
            if not newer:
                corrected = self._named.difference(unchanged)
                awaited = _cut_off(history, self._named, corrected, self._covered)
            if not awaited:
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


def _running_steps(history: History) -> list[Mapping[str, Any]]:
    running = (last for last in history["Deployments"][:1] if last["State"] == "running")
    return [step for last in running for step in last["Services"]]


def _unfinished_services(history: History) -> list[str]:
    steps = _running_steps(history)
    # When all are ready, the routes of the changed ones are still judged.
    return sorted(
        [step["Name"] for step in steps if not step["IsReady"]]
        or [step["Name"] for step in steps if step["IsChanged"]]
        or [step["Name"] for step in steps]
    )


def _cut_off(
    history: History, named: frozenset[str], corrected: frozenset[str], covered: frozenset[str]
) -> list[str]:
    """Return the services whose release would be cut off, unless this is a correction."""
    steps, unfinished = _running_steps(history), _unfinished_services(history)
    changed = {step["Name"] for step in steps if step["IsChanged"]}
    if changed.intersection(unfinished, corrected):
        return []  # the others may be waiting for the very fault that this correction mends
    is_included = named <= {step["Name"] for step in steps}
    return [name for name in unfinished if not (is_included and name in covered)]


def _later_deployments(history: History, first: History) -> Iterator[Mapping[str, Any]]:
    """Yield those that somebody has started since the command has read `first`."""
    automatic = {past["RolledBackBy"] for past in history["Deployments"]}
    for later in history["Deployments"]:
        if later["Number"] > last_deployment_number(first) and later["Number"] not in automatic:
            yield later


def _newer_changes(history: History, first: History, names: Collection[str]) -> dict[str, int]:
    """Return those of `names` that a newer command has changed, with its deployment's number."""

    def is_newer(later: Mapping[str, Any]) -> bool:
        if "BeganAt" not in later or "Now" not in first:  # from a leader before 0.9.0
            return True
        at = dt.datetime.fromisoformat
        return at(later["BeganAt"]) >= at(first["Now"])

    return {
        step["Name"]: later["Number"]
        for later in filter(is_newer, _later_deployments(history, first))
        for step in later["Services"]
        if step["IsChanged"] and step["Name"] in names
    }


def _check_not_undoing(
    stack: str, history: History, first: History, covered: Collection[str]
) -> None:
    """Raise CliError if somebody has taken back one of the services since `first`."""
    if last_deployment_number(history) < last_deployment_number(first):
        raise CliError(f"stack {stack} was removed {_TOO_LATE}")
    if stopped := (_stopped(history) - _stopped(first)).intersection(covered):
        raise CliError(f"{min(stopped)} was stopped {_TOO_LATE}")
    for later in _later_deployments(history, first):
        for step in later["Services"] if later["RollbackTo"] else ():
            if step["IsChanged"] and step["Name"] in covered:
                number = later["Number"]
                raise CliError(f"deployment {number} has changed {step['Name']} {_TOO_LATE}")


def _stopped(history: History) -> set[str]:
    return {name for latest in history["Deployments"][:1] for name in latest.get("Stopped", ())}
