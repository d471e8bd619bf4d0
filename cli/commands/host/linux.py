"""Refuses commands that work on a node itself, on computers that cannot be one."""

import sys

from cli.daemon.errors import CliError


def need_linux(command: str) -> None:
    """Raise CliError unless this computer has Linux."""
    if sys.platform != "linux":
        raise CliError(
            f"`shoal {command}` works on the machine where it runs, and needs Linux: log in to a "
            "node, and run it there"
        )
