"""Implements `shoal why`, which explains problems of the cluster and their solutions."""

from __future__ import annotations

import re
import shutil
import sys
from typing import TYPE_CHECKING, Any

import click

from cli.client.client import Client
from cli.client.errors import ApiError, CliError
from cli.commands.monitoring.crash_logs import with_advice_from_logs
from cli.commands.monitoring.diagnosis_target import assemble_diagnosis, fetch_diagnosis
from cli.commands.monitoring.incidents import fetch_recent_incidents, format_incident
from cli.commands.monitoring.shown_errors import ShownErrors
from cli.output import format as fmt
from cli.output.command_helpers import OutputFormat, pass_client
from cli.output.sanitize_terminal import print_unfiltered
from cli.output.views.backup_lists import try_fetch_overview
from cli.output.word_wrap import wrap_parts, wrap_text
from common import trial_cluster
from common.reason_codes import Reason

if TYPE_CHECKING:
    from cli.client.api_types import Diagnosis, DiagnosisEvent, Problem, RemedyPart

WIDTH_MAX = 100  # maximum number of columns to use, because longer lines are hard to read
EVENTS = 10  # maximum number of events to show with a service
GROUP_MIN = 3  # from this number on, equal problems are shown once
_COLOURS = {"error": "red", "warning": "yellow"}


@click.command()
@click.option(
    "--format",
    "output",
    type=OutputFormat("table"),
    default="table",
    metavar="table|json|TEMPLATE",
    help="Print readable text (table), one JSON object for each problem, or a Go template such as "
    "'{{.Name}}: {{.Text}}' (default: table).",
)
@click.option("--check", is_flag=True, help="Exit with 1 if there is an error; warnings pass.")
@click.argument("name", metavar="[SERVICE|STACK|NODE]", required=False)
@pass_client
def why(client: Client, output: str, check: bool, name: str | None) -> None:
    """Explain what is wrong, and what to do.

    Without a name, shows all problems of the cluster, and counts the last day's incidents. With
    the name of a service, a stack or a node, shows its problems, incidents and newest events.
    """
    subject = _diagnose(client, name) if name else None
    problems = subject["Problems"] if subject else client.get("/shoal/problems")
    problems = [_with_upgrade_advice(client, problem) for problem in problems]
    problems = with_advice_from_logs(client, problems)
    if output != "table":
        for problem in problems:
            fmt.show_object(problem, output)
    else:
        _show(client, problems, name, subject)
    if check and any(problem["Severity"] == "error" for problem in problems):
        sys.exit(1)
    if check and client.was_stale:
        raise CliError("no leader has answered, so this result may be out of date")


def _diagnose(client: Client, name: str) -> Diagnosis:
    diagnosis = fetch_diagnosis(client, name)
    return diagnosis or assemble_diagnosis(client, name, _recent_incidents(client))


def _recent_incidents(client: Client) -> list[dict[str, Any]]:
    try:
        return fetch_recent_incidents(client)
    except ApiError as error:
        if error.reason is not Reason.UNKNOWN_ROUTE:
            raise
        return []  # a leader before release 0.5.0 records none


def _with_upgrade_advice(client: Client, problem: Problem) -> Problem:
    """Replace the advice of an old leader, which does not know that releases cannot be skipped."""
    if (problem["Kind"], problem["Name"]) != ("cluster", "releases"):
        return problem
    # Imported here, because few clusters have this problem.
    from common.model.base import to_builtins
    from common.model.remedy import upgrade_remedy

    remedy = upgrade_remedy(is_trial=client.host == trial_cluster.host())
    parts: list[RemedyPart] = to_builtins(remedy)["Parts"]
    return {**problem, "Remedy": str(remedy), "RemedyParts": parts}


def _show(
    client: Client, problems: list[Problem], name: str | None, subject: Diagnosis | None
) -> None:
    shown = ShownErrors()
    for problem in map(shown.add, group_problems(_summarized(problems))):
        print_unfiltered("\n".join(format_problem(problem)) + "\n")
    if not problems and client.was_stale:
        what = name or "the cluster"
        click.echo(f"Without a leader, it is not known whether {what} has problems.")
    elif not problems:
        click.echo(f"{name or 'The cluster'} has no problems.")
    incidents = subject["Incidents"] if subject else _recent_incidents(client)
    if incidents and subject:
        click.echo("Incidents in the last 24 hours:")
        for incident in incidents[-EVENTS:]:
            text = shown.shorten(incident["Name"], incident["Text"])
            line = format_incident(incident | {"Text": text})
            click.echo("\n".join(wrap_text(line, _width(), "  ", " " * 19)))
    elif incidents:
        count = fmt.pluralize(len(incidents), "incident")
        click.echo(f"{count} in the last 24 hours; see `shoal incidents`.")
    if name is None and (note := try_fetch_overview(client).get("Note")):
        print_unfiltered(
            click.style(
                "\n".join(wrap_text(fmt.replace_control_chars(note), _width(), "", "  ")), dim=True
            )
        )
    if subject and (events := subject["Events"]):
        click.echo("In the last hour:")
        for event in events[-EVENTS:]:
            event["Text"] = shown.shorten(event["Name"], event["Text"])
            line = format_event(event, named=bool(subject["Stack"]) or event["Name"] != name)
            click.echo("\n".join(wrap_text(line, _width(), "  ", " " * 18)))


def _summarized(problems: list[Problem]) -> list[Problem]:
    """Return `problems` with the leader's summary in place of those that have one cause."""
    causes = {problem["CausedBy"] for problem in problems if "Summary" in problem}
    return [
        problem.get("Summary", problem)
        for problem in problems
        if "Summary" in problem or problem.get("CausedBy") not in causes
    ]


def group_problems(problems: list[Problem]) -> list[Problem]:
    """Return `problems` with one entry for each problem that many services have alike."""
    groups: dict[object, list[Problem]] = {}
    for problem in problems:
        own = re.compile(rf"(?<![\w.-]){re.escape(problem['Name'])}(?![\w-])")
        texts = (problem["Text"], problem["Remedy"], *problem["Reasons"])
        texts += tuple(problem.get("Effects", ()))
        key = (problem["Kind"], problem["Severity"], *(own.sub("\0", text) for text in texts))
        groups.setdefault(key, []).append(problem)
    found = []
    for first, *others in groups.values():
        if len(others) < GROUP_MIN - 1:
            found += [first, *others]
            continue
        found.append(first | {"Also": fmt.truncated_list([other["Name"] for other in others])})
    return found


def format_problem(problem: Problem) -> list[str]:
    """Return a problem as readable lines."""
    since = problem.get("Since")
    head = f"{problem['Name']}: {problem['Text']}" + (
        f", for {fmt.time_since(since)}" if since else ""
    )
    severity = problem["Severity"]
    lines = wrap_parts([(fmt.replace_control_chars(head), False)], _width(), f"{severity} ", "  ")
    lines[0] = click.style(severity, fg=_COLOURS.get(severity)) + lines[0].removeprefix(severity)
    rows: list[tuple[str, list[RemedyPart]]]
    rows = [("why", [{"Text": reason}]) for reason in problem["Reasons"]]
    rows += [("so", [{"Text": effect}]) for effect in problem.get("Effects", ())]
    rows += [("tried", [{"Text": problem["Tried"]}]), ("do", [])]
    for part in problem.get("RemedyParts", ()):
        if part.get("Separates"):
            rows.append(("or", []))
        else:
            rows[-1][1].append(part)
    for title, parts in rows:
        lines += _row(title, parts)
    return lines + _row("also", [{"Text": problem.get("Also", "")}])


def _row(title: str, parts: list[RemedyPart]) -> list[str]:
    texts = ((fmt.replace_control_chars(part["Text"]), "Command" in part) for part in parts)
    return wrap_parts(texts, _width(), f"  {title + ':':<7}", " " * 9)


def format_event(event: DiagnosisEvent, *, named: bool = False) -> str:
    """Return an event of the last hour as one line. With `named`, it says what it concerns."""
    text = f"{event['Name']}: {event['Text']}" if named else event["Text"]
    times = f" ({event['Count']} times)" if event.get("Count", 1) > 1 else ""
    return f"{fmt.time_since(event['At']) + ' ago':<16}{fmt.replace_control_chars(text)}{times}"


def _width() -> int:
    return min(shutil.get_terminal_size().columns, WIDTH_MAX)
