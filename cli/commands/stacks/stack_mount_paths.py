"""The option --path of `stack deploy` and `stack plan`, and what they print about paths."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from cli.output import format as fmt

if TYPE_CHECKING:
    from cli.project_paths.resolve_mounts import ResolvedPath

path_option = click.option(
    "--path",
    "path_flags",
    multiple=True,
    metavar="PATH=HOW",
    help=(
        "Choose what a relative path becomes. copy: send all its files but databases. volume: a "
        "volume that gets only files in git. bind, or an absolute path: a bind mount. Later "
        "deployments keep the choice."
    ),
)


def show_mount_decisions(outcomes: Sequence["ResolvedPath"], *, every: bool, quiet: bool) -> None:
    """Print what the paths become: `every` one, or those that the user may not expect."""
    for one in outcomes:
        if not quiet and (every or one.is_news):
            click.echo(fmt.replace_control_chars(f"{one.path}: {one.text}"))
        if one.warning:
            click.echo(fmt.replace_control_chars(f"WARNING: {one.warning}"), err=True)
