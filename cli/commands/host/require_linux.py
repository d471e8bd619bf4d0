"""Refuses commands that work on a node itself, on computers that cannot be one."""

import sys

import click

from cli.client.errors import CliError


def require_linux(command: str) -> None:
    """Raise CliError unless this computer has Linux, and -H names no other machine."""
    ctx = click.get_current_context(silent=True)
    host = ctx.find_root().params.get("host") if ctx else None
    if host and not host.startswith("unix://"):
        raise CliError(
            f"`shoal {command}` works on the machine where it runs, not on -H {host}: log in to "
            "that node, and run it there"
        )
    if sys.platform != "linux":
        raise CliError(
            f"`shoal {command}` works on the machine where it runs, and needs Linux: log in to a "
            "node, and run it there"
        )
