"""Implements `shoal incidents`, which lists what went wrong in the last week."""

import datetime as dt
import time
from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import ApiError
from cli.commands.monitoring.diagnosis_target import DiagnosisTarget, find_diagnosis_target
from cli.output import format as fmt
from cli.output.command_helpers import OutputFormat, pass_client
from cli.output.logs import parse_timestamp

_DAY_S = 86400


@click.command()
@click.option(
    "--since",
    default="",
    metavar="TIME|DURATION",
    help="Show incidents since this time, or within this last duration: 2024-05-01T10:00:00 or "
    "24h (default: a week).",
)
@click.option(
    "--format",
    "output",
    type=OutputFormat("table"),
    default="table",
    metavar="table|json|TEMPLATE",
    help="Print readable text (table), one JSON object for each incident, or a Go template such as "
    "'{{.Name}} {{.Seconds}}' (default: table).",
)
@click.argument("name", metavar="[SERVICE|STACK|NODE]", required=False)
@pass_client
def incidents(client: Client, since: str, output: str, name: str | None) -> None:
    """List what went wrong in the last week.

    Shows silent and rebooted nodes, lost paths between nodes, a lost quorum, services without a
    task, and tasks that failed or ran out of memory. Times are local.
    """
    found = client.get("/shoal/incidents", since=parse_timestamp(since, "--since"))
    if name:  # a removed service or node is still found by its name
        named = [one for one in found if name in (one["Name"], one["Stack"])]
        found = named or _concerning(find_diagnosis_target(client, name), found)
    for one in found:
        if output == "table":
            click.echo(format_incident(one))
        else:
            fmt.show_object(one, output)
    if not found and output == "table":
        click.echo("No incidents were recorded.")


def fetch_recent_incidents(client: Client, subject: DiagnosisTarget | None) -> list[dict[str, Any]]:
    """Return the incidents of the last 24 hours. Clusters before release 0.5.0 have none."""
    try:
        found: list[dict[str, Any]] = client.get(
            "/shoal/incidents", since=int(time.time()) - _DAY_S
        )
    except ApiError as error:
        if error.status not in (403, 404, 409):
            raise
        return []
    return _concerning(subject, found) if subject else found


def format_incident(incident: dict[str, Any]) -> str:
    start = dt.datetime.fromisoformat(incident["Start"]).astimezone()
    return fmt.replace_control_chars(
        f"{start:%b %d %H:%M:%S}  {incident['Name']} {incident['Text']}"
    )


def _concerning(subject: DiagnosisTarget, found: list[dict[str, Any]]) -> list[dict[str, Any]]:
    ids = {*subject.services, subject.node} - {""}
    return [one for one in found if one["SubjectID"] in ids]
