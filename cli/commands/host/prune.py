"""Implements the `prune` commands, which remove unused objects."""

import sys
from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import CliError
from cli.flags import flag_types
from cli.output import format as fmt
from cli.output.command_helpers import pass_client

_Gone = tuple[list[str], int]  # names of the removed objects, and freed bytes (-1: unknown)
_filter = click.option(
    "--filter",
    "wanted",
    multiple=True,
    metavar="NAME=VALUE",
    help="Remove only what matches, such as label=test.",
)
_force = click.option(
    "-f", "-y", "--force", "--yes", "force", is_flag=True, help="Do not ask before removing."
)


def _can_prompt() -> bool:
    """Whether the command can ask the user for confirmation."""
    return sys.stdin.isatty()


def _confirm(force: bool, what: str) -> None:
    if not force and not _can_prompt():
        raise CliError(f"there is no terminal to ask on; add --force to remove {what}")
    if not force and not click.confirm(f"Remove {what}?"):
        click.get_current_context().exit()


def _prune_build_cache(client: Client, query: dict[str, object]) -> _Gone:
    answer = client.call("POST", "/build/prune", query=query, patient=True)
    keys = answer.get("CachesDeleted") or []
    return [f"Build cache: {key}" for key in keys], answer.get("SpaceReclaimed", -1)


def _prune(client: Client, kind: str, filters: dict[str, list[str]] | None) -> _Gone:
    answer = client.call("POST", f"/{kind}/prune", query={"filters": filters}, patient=True)
    for volume in answer.get("VolumesKept", ()):
        click.echo(f"Volume {volume} stays, because it is kept for a service.", err=True)
    gone = answer.get(f"{kind.capitalize()}Deleted") or []
    names = [item if isinstance(item, str) else _image(item) for item in gone]
    return names, answer.get("SpaceReclaimed", -1)


def _image(item: dict[str, Any]) -> str:
    return ", ".join(f"{what}: {name}" for what, name in item.items())


def _print_removed(found: list[_Gone]) -> None:
    for names, _ in found:
        for name in names:
            click.echo(name)
    if any(freed >= 0 for _, freed in found):
        click.echo(
            f"Total reclaimed space: {fmt.human_size(sum(max(freed, 0) for _, freed in found))}"
        )


def _command(kind: str, what: str) -> click.Command:
    @click.command("prune", help=f"Remove {what}.")
    @_force
    @_filter
    @pass_client
    def command(client: Client, force: bool, wanted: tuple[str, ...]) -> None:
        _confirm(force, what)
        _print_removed([_prune(client, kind, flag_types.parse_filters(wanted))])

    return command


def _with_all(kind: str, what: str, every: str, name: str, value: str) -> click.Command:
    """Return a prune command whose `--all` sets the filter `name` to `value`."""

    @click.command("prune", help=f"Remove {what}.")
    @click.option("-a", "--all", "everything", is_flag=True, help=f"Remove {every}.")
    @_force
    @_filter
    @pass_client
    def command(client: Client, everything: bool, force: bool, wanted: tuple[str, ...]) -> None:
        filters = flag_types.parse_filters(wanted) or {}
        if everything:
            filters[name] = [value]
        is_all = {value, "1" if value == "true" else "0"}.intersection(filters.get(name, ()))
        _confirm(force, every if is_all else what)
        _print_removed([_prune(client, kind, filters or None)])

    return command


containers = _command("containers", "all stopped containers")
networks = _command("networks", "all unused networks")
volumes = _with_all(
    "volumes", "all unused volumes without a name", "all unused volumes", "all", "true"
)
images = _with_all(
    "images", "all unused images without a name", "all unused images", "dangling", "false"
)


@click.command("prune")
@click.option(
    "-a",
    "--all",
    "everything",
    is_flag=True,
    help="Remove all unused images, not only those without a name, and all unused build cache.",
)
@click.option(
    "--volumes", "with_volumes", is_flag=True, help="Remove unused volumes without a name, too."
)
@_force
@_filter
@pass_client
def system(
    client: Client, everything: bool, with_volumes: bool, force: bool, wanted: tuple[str, ...]
) -> None:
    """Remove unused containers, networks, images and build cache.

    Stopped containers count as unused. Without --all, images with a name stay, and so do the
    directories of RUN --mount=type=cache, and the results of builds that are a part of an image.
    """
    kinds = ["containers", "networks", "images"] + (["volumes"] if with_volumes else [])
    chosen = flag_types.parse_filters(wanted) or {}
    # Refuse the filter now. The daemon would refuse it only after other objects were removed.
    if with_volumes and "until" in chosen:
        raise CliError("volumes have no filter until: leave out --volumes or --filter until=…")
    unnamed = "" if everything else " without a name"
    also = ", volumes without a name" if with_volumes else ""
    cache = "all unused build cache" if everything else "unused build cache"
    _confirm(
        force, f"all stopped containers, unused networks{also}, unused images{unnamed} and {cache}"
    )
    found = []
    for kind in kinds:
        own = {"dangling": ["false"]} if kind == "images" and everything else {}
        found.append(_prune(client, kind, {**chosen, **own} or None))
    # Build cache has no labels.
    if "label" not in chosen:
        found.append(_prune_build_cache(client, {"filters": chosen or None, "all": everything}))
    _print_removed(found)
