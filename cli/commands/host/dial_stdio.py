"""Implements `shoal system dial-stdio`, the remote end of a connection through SSH."""

import click

from cli.client.client import Client
from cli.client.stdio_relay import relay_stdio
from cli.output.command_helpers import pass_client


@click.command("dial-stdio", hidden=True)
@pass_client
def dial_stdio(client: Client) -> None:
    """Connect standard input and output with the daemon's socket.

    Clients with an address such as ssh://HOST run this on HOST.
    """
    relay_stdio(client.dial)
