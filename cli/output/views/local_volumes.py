"""Shows the local volumes that stay on a node that is drained or leaves its cluster."""

from collections.abc import Container, Iterable
from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import ApiError
from cli.output import format as fmt
from common.reason_codes import Reason

_SERVICE = "com.docker.swarm.service.name"
_HEADINGS = ("VOLUME", "SIZE", "USED BY", "TO MOVE IT")


def show_remaining_volumes(
    volumes: list[dict[str, Any]], node: str, moves: Iterable[dict[str, Any]] = ()
) -> None:
    """Print the local volumes of `node`, because draining moves tasks, but not their files."""
    if not volumes:
        click.echo(f"No local volume stays on {node}")
        return
    click.echo(f"\nDraining moves no files. These local volumes stay on {node}:")
    planned = {name: move for move in moves for name in move["Volumes"]}
    rows = [_row(volume, planned.get(volume["Name"])) for volume in volumes]
    fmt.show_list(_HEADINGS, rows, (), quiet=False, output="table", below=("TO MOVE IT", "USED BY"))


def fetch_volume_copies(client: Client, **filters: str) -> list[dict[str, Any]]:
    """Return the copies with files that the managers know of, without asking any node."""
    wanted = {name: [value] for name, value in filters.items()}
    copies = client.get("/shoal/volumes", filters=wanted)["Volumes"]
    return [copy for copy in copies if copy["State"] != "lost"]


def is_unknown_api_path(error: ApiError) -> bool:
    """Whether the daemon, or the leader to which it forwards, does not know the route."""
    return error.reason is Reason.UNKNOWN_ROUTE


def note_remaining_volumes(
    client: Client, node_id: str, node: str, *, with_remedy: bool, moved: Container[str] = ()
) -> None:
    """Name the volumes of a node that is drained.

    Unlike `show_remaining_volumes`, this measures nothing. The volumes in `moved` have just left,
    which the node may not have reported yet.
    """
    found = fetch_volume_copies(client, node=node_id)
    names = [
        each["Name"]
        + (f" (of {fmt.truncated_list(each['Services'], 3)})" if each["Services"] else "")
        for each in sorted(found, key=lambda each: not each["Services"])
        if each["State"] != "mounted" and not _is_leftover(each) and each["Name"] not in moved
    ]
    if names:
        which = "other volumes" if moved else "draining moves no files. These volumes"
        text = f"{which} stay on {node}: {fmt.truncated_list(names)}"
        remedy = ". To move one: shoal volume move VOLUME NODE" if with_remedy else ""
        click.echo(f"Note: {fmt.replace_control_chars(text)}{remedy}", err=True)


def warn_before_leave(client: Client) -> None:
    """Warn of the volumes of services on this node, as far as the node knows them by itself."""
    users: dict[str, set[str]] = {}
    for container in client.get("/containers/json", all=True, filters={"label": [_SERVICE]}):
        for mount in container.get("Mounts") or ():
            users.setdefault(mount.get("Name", ""), set()).add(container["Labels"][_SERVICE])
    needed = client.get("/volumes", filters={"dangling": ["false"]})["Volumes"] or ()
    names = [
        name + (f" (of {fmt.truncated_list(sorted(users[name]), 3)})" if name in users else "")
        for name in sorted(volume["Name"] for volume in needed if _is_plain(volume))
    ]
    if names:
        click.echo(
            f"Warning: the files of these volumes stay on this machine, and leave the cluster with "
            f"it: {fmt.replace_control_chars(fmt.truncated_list(names))}. Services that need "
            "them will wait, or start "
            "without them. On a manager, see: shoal why",
            err=True,
        )


def _is_plain(volume: dict[str, Any]) -> bool:
    """Whether the volume has a name, and its files are on this node."""
    is_named = "com.docker.volume.anonymous" not in (volume.get("Labels") or ())
    return is_named and volume["Driver"] == "local" and not volume.get("Options")


def _is_leftover(volume: dict[str, Any]) -> bool:
    from common.model.volume import original_volume_name  # imported here, as it takes long

    return bool(original_volume_name(volume["Name"])) and not volume["Services"]


def _row(volume: dict[str, Any], move: dict[str, Any] | None) -> tuple[str, ...]:
    size = fmt.human_size(volume["Size"]) if volume["Size"] >= 0 else "unknown"
    users = ", ".join((*volume["Services"], *(f"container {c}" for c in volume["Containers"])))
    obstacle = volume["Obstacle"]
    remedy = (
        f"copy it by hand: {obstacle}" if obstacle else f"shoal volume move {volume['Name']} NODE"
    )
    if move is not None and not obstacle:
        first = move["Volumes"][0]
        own = move.get("Command") or move["Obstacle"]
        remedy = own if volume["Name"] == first else f"it moves with {first}"
    if _is_leftover(volume):
        remedy = "no need: a move or a restore has left this old copy"
    return volume["Name"], size, users or "-", remedy
