"""Implements `shoal alert`, which has the cluster report its errors to a chat."""

import sys
from collections.abc import Sequence
from urllib.parse import quote

import click

from cli.client.client import Client
from cli.client.errors import CliError
from cli.output import format as fmt
from cli.output.command_helpers import for_each_ref, output_option, pass_client, quiet_option

_INPUT_MAX = 10_000


@click.group()
def alert() -> None:
    """Report the errors of the cluster to a chat."""


@alert.command()
@click.option("--name", default="", metavar="NAME", help="Name of the alert (default: alert-1, …).")
@click.option(
    "--heartbeat",
    is_flag=True,
    help="Send no messages, but get URL each minute while the cluster has no lasting error.",
)
@click.argument("url")
@pass_client
def add(client: Client, name: str, heartbeat: bool, url: str) -> None:
    """Post the errors of `shoal why` to a URL.

    A message is sent when an error has lasted a minute, and when it has ended.

    The URL is a webhook of Slack, Mattermost or Discord, or a topic of ntfy. It is never shown
    again. With -, it is read from standard input, and stays out of your shell's history.
    """
    if url == "-":
        url = sys.stdin.buffer.read(_INPUT_MAX).decode("utf-8-sig", errors="replace")
    body = {"Url": url.strip(), "Name": name, "IsHeartbeat": heartbeat}
    made = client.post("/shoal/alerts", body)["Name"]
    click.echo(made)
    click.echo(f"To try it, run: shoal alert test {made}", err=True)


@alert.command("ls")
@quiet_option
@output_option
@pass_client
def list_alerts(client: Client, quiet: bool, output: str) -> None:
    """List the alerts, without the secret parts of their URLs."""
    found = client.get("/shoal/alerts")
    rows = [
        (one["Name"], "heartbeat" if one["IsHeartbeat"] else "messages", one["Host"], one["Error"])
        for one in found
    ]
    headings = ("NAME", "SENDS", "HOST", "ERROR")
    fmt.show_list(headings, rows, found, quiet=quiet, output=output, below=("ERROR",))


@alert.command("test")
@click.argument("names", metavar="[NAME]...", nargs=-1)
@pass_client
def send_test_alert(client: Client, names: tuple[str, ...]) -> None:
    """Let the leader call the URLs of alerts now (default: all)."""
    wanted = _checked(names) or [one["Name"] for one in client.get("/shoal/alerts")]
    if not wanted:
        raise CliError("there are no alerts; add one: shoal alert add URL")
    for_each_ref(wanted, lambda name: client.post(f"/shoal/alerts/{quote(name, safe='')}/test"))


@alert.command("rm")
@click.argument("names", metavar="NAME...", nargs=-1, required=True)
@pass_client
def remove(client: Client, names: tuple[str, ...]) -> None:
    """Remove alerts."""
    for_each_ref(
        _checked(names), lambda name: client.delete(f"/shoal/alerts/{quote(name, safe='')}")
    )


def _checked(names: Sequence[str]) -> Sequence[str]:
    """Refuse a URL, because the audit log would record it as a name."""
    if any("/" in name for name in names):
        raise CliError("give the name of the alert, not its URL; see: shoal alert ls")
    return names
