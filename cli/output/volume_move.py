"""Shows the steps of a volume's move to another node, or of a restore from a backup."""

from collections.abc import Iterable
from typing import Any

import click

from cli.daemon.errors import CliError, HttpError
from cli.output import format as fmt
from cli.output.live_line import LiveLine

_LOST = (
    "the connection to the leader is lost. If the volume was not copied yet, its service starts "
    "again where it was; repeat the command to see, or to continue"
)
_STOPPED = (
    "Stopped. If the new volume was not complete yet, nothing is changed, and the service starts "
    "again with the old one"
)


def show_move(steps: Iterable[dict[str, Any]]) -> None:
    """Print each of `steps` when the daemon reports it.

    Raises CliError if the volumes were not moved or restored, or if the connection is lost.
    """
    screen, step = LiveLine(), ""
    try:
        for item in steps:
            if error := item.get("Error"):
                screen.end()
                raise CliError(error)
            if item.get("IsDone"):
                screen.end()
                return
            if text := item.get("Step"):
                if step:
                    screen.end()
                step = text
            screen.line(f"{step}{_amount(item)}")
    except KeyboardInterrupt:
        screen.end()
        click.echo(_STOPPED, err=True)
        raise
    except (OSError, ValueError, HttpError) as error:
        screen.end()
        raise CliError(_LOST) from error
    screen.end()
    raise CliError(_LOST)


def _amount(item: dict[str, Any]) -> str:
    if "Copied" not in item or not item.get("Total"):
        return ""
    return f": {fmt.size(item['Copied'])} of {fmt.size(item['Total'])}"
