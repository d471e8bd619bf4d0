"""Implements `shoal audit`, which shows who has done what."""

from typing import Any

import click

from cli.client.client import Client
from cli.output import format as fmt
from cli.output.command_helpers import output_option, pass_client
from cli.output.fit_table import strip_internal_registry
from cli.output.logs import parse_timestamp
from cli.output.timestamps import parse_api_time


@click.command()
@click.option("--who", metavar="NAME", help="Only this certificate, Unix user or service.")
@click.option("--stack", metavar="STACK", help="Only objects of this stack.")
@click.option("--kind", metavar="KIND", help="Only objects of this kind, such as service.")
@click.option("--object", "ref", metavar="NAME|ID", help="Only this object.")
@click.option("--action", metavar="ACTION", help="Only this action, such as update or exec.")
@click.option("--refused/--no-refused", default=None, help="Only refusals, or none of them.")
@click.option(
    "--since",
    default="",
    metavar="TIME|DURATION",
    help="Only since this time, or within this last duration: 2024-05-01T10:00:00 or 10m.",
)
@click.option(
    "--until",
    default="",
    metavar="TIME|DURATION",
    help="Only before this time, or older than this duration.",
)
@click.option(
    "-n",
    "--last",
    type=click.IntRange(1, 10_000),
    default=100,
    metavar="NUMBER",
    help="Show this many of the newest records (default: 100).",
)
@output_option
@pass_client
def audit(
    client: Client,
    /,
    ref: str | None,
    refused: bool | None,
    since: str,
    until: str,
    last: int,
    output: str,
    **wanted: str | None,
) -> None:
    """Show who has changed what, and who was refused.

    The newest record comes last. Values of secrets, variables and labels are never recorded.
    """
    found = client.get(
        "/shoal/audit",
        object=ref,
        refused=None if refused is None else str(refused).lower(),
        since=parse_timestamp(since, "--since"),
        until=parse_timestamp(until, "--until"),
        limit=last,
        **wanted,
    )
    headings = ("TIME", "WHO", "ACTION", "OBJECT", "STACK", "NODE", "DETAILS")
    rows, below = [_row(one) for one in found], ("DETAILS", "NODE", "STACK", "OBJECT")
    fmt.show_list(headings, rows, found, quiet=False, output=output, below=below)
    if len(found) == last and output == "table":
        click.echo(f"These are the newest {last}; for more, use --last or --until.", err=True)


def _row(record: dict[str, Any]) -> tuple[str, ...]:
    time = parse_api_time(record["Time"])
    details = [record["Error"]] if record["Error"] else []
    times = f" ({record['Count']} times)" if record["Count"] > 1 else ""
    return (
        f"{time.astimezone():%Y-%m-%d %H:%M:%S}" if time else "",
        record["Who"],
        f"{record['Action']}{' refused' if record['Refused'] else ''}{times}",
        f"{record['Kind']} {record['Name']}".rstrip(),
        record["Stack"],
        record["Node"],
        strip_internal_registry("; ".join(details + record["Changes"])),
    )
