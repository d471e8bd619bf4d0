"""Implements `shoal inspect`, which shows an object of any kind."""

from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import ApiError
from cli.output.command_helpers import CONTAINER, inspect_each, pass_client, template_option

# Kinds of objects, in the order in which they are searched, as in Docker: those of this node first.
_PATHS = {
    "container": "/containers/{}/json",
    "image": "/images/{}/json",
    "network": "/networks/{}",
    "volume": "/volumes/{}",
    "service": "/services/{}",
    "task": "/tasks/{}",
    "node": "/nodes/{}",
    "secret": "/secrets/{}",
    "config": "/configs/{}",
}


@click.command()
@template_option
@click.option(
    "--type", "kind", type=click.Choice(list(_PATHS)), help="Look only for objects of this kind."
)
@click.option(
    "-s", "--size", is_flag=True, help="Show how much disk space a container's files use, too."
)
@click.argument("refs", type=CONTAINER, metavar="NAME|ID...", nargs=-1, required=True)
@pass_client
def inspect(
    client: Client, output: str, kind: str | None, size: bool, refs: tuple[str, ...]
) -> None:
    """Show all details of objects of any kind."""
    inspect_each(refs, lambda ref: _find(client, kind, ref, size), output)


def _find(client: Client, kind: str | None, ref: str, size: bool) -> Any:
    has_manager = True
    for path in [_PATHS[kind]] if kind else _PATHS.values():
        try:
            return client.get(path.format(ref), size=size or None)
        except ApiError as error:
            # A worker answers 503 for objects that only managers know. Continue with the next kind.
            if error.status != 404 and (kind or error.status != 503):
                raise
            has_manager = has_manager and error.status == 404
    place = "" if has_manager else " on this node; only managers know services, tasks and nodes"
    raise ApiError(404, f"there is no {kind or 'object'} {ref}{place}")
