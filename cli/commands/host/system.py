"""Implements `shoal events` and `shoal system`."""

import click

from cli.commands.lazy import LazyCommands
from cli.daemon.client import Client
from cli.flags import types
from cli.output import format as fmt
from cli.output.command import filter_option, pass_client, text_option
from cli.output.logs import moment
from cli.output.streams import end_with_reader
from cli.output.times import moment_of


@click.command()
@click.option(
    "--since",
    default="",
    metavar="TIME|DURATION",
    help="Show events since this time, or within this last duration: 2024-05-01T10:00:00 or 10m.",
)
@click.option(
    "--until",
    default="",
    metavar="TIME|DURATION",
    help="Show only events before this time, or older than this duration: 2024-05-01T10:00:00 or "
    "10m (default: keep waiting for events).",
)
@text_option()
@filter_option
@pass_client
def events(client: Client, since: str, until: str, output: str, wanted: tuple[str, ...]) -> None:
    """Show events of the cluster and this node as they happen."""
    query: dict[str, object] = {
        "since": moment(since, "--since"),
        "until": moment(until, "--until"),
        "filters": types.filters(wanted),
    }
    end_with_reader()
    for event in client.objects("GET", "/events", query=query):
        if output != "text":
            fmt.show_one(event, output)
            continue
        actor = event["Actor"]
        attributes = fmt.printable(fmt.label_text(actor["Attributes"])).replace(",", ", ")
        moment_text = moment_of(event["timeNano"] / 1_000_000_000)
        assert moment_text is not None
        click.echo(
            f"{moment_text.isoformat()} {event['Type']} {fmt.printable(event['Action'])} "
            f"{actor['ID']} "
            f"({attributes})"
        )


# Each command through ssh:// waits for the start of dial-stdio, so it imports none of the others.
_PLACES = {
    "df": "containers.container_stats",
    "dial-stdio": "host.dial_stdio:dial_stdio",
    "events": "host.system",
    "info": "host.info",
    "prune": "host.prune:system",
    "report": "host.report",
}


@click.group(commands=LazyCommands("system", _PLACES))
def system() -> None:
    """Show this node's state, clean up its disk, report a bug."""
