"""Implements `shoal incidents`, which lists what went wrong in the last week."""

import datetime as dt
import time
from typing import Any

import click

from cli.commands.monitoring.why_subject import Subject, find_subject
from cli.daemon.client import Client
from cli.daemon.errors import ApiError
from cli.output import format as fmt
from cli.output.command import Output, pass_client
from cli.output.logs import moment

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
    type=Output("table"),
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
    found = client.get("/shoal/incidents", since=moment(since, "--since"))
    if name:  # a removed service or node is still found by its name
        named = [one for one in found if name in (one["Name"], one["Stack"])]
        found = named or _concerning(find_subject(client, name), found)
    for one in found:
        if output == "table":
            click.echo(incident_line(one))
        else:
            fmt.show_one(one, output)
    if not found and output == "table":
        click.echo("No incidents were recorded.")


def fetch_last_day(client: Client, subject: Subject | None) -> list[dict[str, Any]]:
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


def incident_line(incident: dict[str, Any]) -> str:
    start = dt.datetime.fromisoformat(incident["Start"]).astimezone()
    return fmt.printable(f"{start:%b %d %H:%M:%S}  {incident['Name']} {incident['Text']}")


def _concerning(subject: Subject, found: list[dict[str, Any]]) -> list[dict[str, Any]]:
    ids = {*subject.services, subject.node} - {""}
    return [one for one in found if one["SubjectID"] in ids]
