"""The options about paths of `stack deploy` and `stack plan`, and what they print about them."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

import click

from cli.output import format as fmt

if TYPE_CHECKING:
    from cli.deploy.shown_notes import ShownNotes
    from cli.project_paths.resolve_mounts import ResolvedPath

F = TypeVar("F", bound=Callable[..., Any])

_path_option = click.option(
    "--path",
    "path_flags",
    multiple=True,
    metavar="PATH=HOW",
    help=(
        "Choose what a relative path becomes. copy: send all its files but databases. volume: a "
        "volume that gets only files in git. bind, or an absolute path: a bind mount. Later "
        "deployments keep the choice, but ask before they send new files that are not in git."
    ),
)
_keep_files_option = click.option(
    "--keep-files",
    is_flag=True,
    help=(
        "Leave the deployed files that are not in git as they are, wherever a deployment would "
        "ask for confirmation to delete, add or replace one."
    ),
)


def path_options(command: F) -> F:
    """Add --path and --keep-files to a command."""
    return _path_option(_keep_files_option(command))


def show_mount_decisions(
    outcomes: Sequence["ResolvedPath"], notes: "ShownNotes", *, every: bool, quiet: bool
) -> None:
    """Print what the paths become: `every` one, or those that the user may not expect."""
    for one in outcomes:
        line = f"{one.path}: {one.text}"
        # Other paths are news by the files that this deployment sends, whatever the last one said.
        is_news = not quiet and one.is_news and (one.decision.kind != "bind" or notes.is_due(line))
        if is_news or (every and not quiet):
            click.echo(fmt.replace_control_chars(line))
        if one.warning:
            click.echo(fmt.replace_control_chars(f"WARNING: {one.warning}"), err=True)
