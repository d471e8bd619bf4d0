"""Implements `shoal stack inspect`."""

import functools
from typing import Any
from urllib.parse import quote

import click

from cli.client.client import Client
from cli.client.errors import ApiError, CliError
from cli.commands.stacks.stack_name import default_stack
from cli.output.command_helpers import inspect_each, pass_client, text_format_option
from cli.output.views.stack_decisions import format_decisions
from common.reason_codes import Reason


@click.command()
@text_format_option("-f")
@click.argument("names", metavar="[STACK]...", nargs=-1)
@pass_client
def inspect(client: Client, output: str, names: tuple[str, ...]) -> None:
    """Show what a stack remembers, and what Shoal has guessed.

    Each line has its source, and what overrides it: a flag of `stack deploy`, a key or label in the
    compose file, or a command. The values of variables and secrets are never shown.
    """
    names = names or (default_stack(client),)
    client.require_shoal_daemon()
    find = functools.partial(_fetch, client)
    if output == "text":
        inspect_each(names, find, "", _as_text)
    else:
        inspect_each(names, find, output)


def _fetch(client: Client, name: str) -> Any:
    try:
        return client.get(f"/shoal/stacks/{quote(name, safe='')}/decisions")
    except ApiError as error:
        if error.reason is not Reason.UNKNOWN_ROUTE:
            raise
        raise CliError(
            "`shoal stack inspect` needs release 0.7.0 on the managers, and this daemon or its "
            "leader is older; to upgrade them, run: shoal node upgrade"
        ) from error


def _as_text(stack: Any) -> str:
    return format_decisions(stack["Name"], stack["Decisions"])
