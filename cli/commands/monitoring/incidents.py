"""Implements `shoal incidents`, which lists what went wrong in the last week."""

import datetime as dt
import time
from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import CliError
from cli.commands.monitoring.diagnosis_target import find_diagnosis_target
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
    task, failed tasks, processes that were killed for lack of memory, and what nodes did about a
    full disk. Times are local.
    """
    found = client.get("/shoal/incidents", since=parse_timestamp(since, "--since"))
    if name:
        found = _of_name(client, name, found)
    for one in found:
        if output == "table":
            click.echo(format_incident(one))
        else:
            fmt.show_object(one, output)
    if not found and output == "table":
        click.echo("No incidents were recorded.")


def fetch_recent_incidents(client: Client) -> list[dict[str, Any]]:
    """Return the incidents of the last 24 hours."""
    return list(client.get("/shoal/incidents", since=int(time.time()) - _DAY_S))


def format_incident(incident: dict[str, Any]) -> str:
    start = dt.datetime.fromisoformat(incident["Start"]).astimezone()
    return fmt.replace_control_chars(
        f"{start:%b %d %H:%M:%S}  {incident['Name']} {incident['Text']}"
    )


def _of_name(client: Client, name: str, recorded: list[dict[str, Any]]) -> list[dict[str, Any]]:
    # A removed service or node is still found by its name.
    named = [incident for incident in recorded if name in (incident["Name"], incident["Stack"])]
    try:
        related = find_diagnosis_target(client, name).concerning(recorded)
    except CliError:
        if not named:
            raise
        return named
    return [incident for incident in recorded if incident in named or incident in related]
