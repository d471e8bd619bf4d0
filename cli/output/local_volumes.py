"""Shows the local volumes that stay on a drained node, and the commands that move them."""

from typing import Any

import click

from cli.output import format as fmt

_HEADINGS = ("VOLUME", "SIZE", "USED BY", "TO MOVE IT")


def show_staying(volumes: list[dict[str, Any]], node: str) -> None:
    """Print the local volumes of `node`, because draining moves tasks, but not their files."""
    if not volumes:
        click.echo(f"No local volume stays on {node}")
        return
    click.echo(f"\nDraining moves no files. These local volumes stay on {node}:")
    rows = [_row(volume) for volume in volumes]
    fmt.show(_HEADINGS, rows, (), quiet=False, output="table", below=("TO MOVE IT", "USED BY"))


def _row(volume: dict[str, Any]) -> tuple[str, ...]:
    size = fmt.size(volume["Size"]) if volume["Size"] >= 0 else "unknown"
    users = ", ".join((*volume["Services"], *(f"container {c}" for c in volume["Containers"])))
    obstacle = volume["Obstacle"]
    remedy = (
        f"copy it by hand: {obstacle}" if obstacle else f"shoal volume move {volume['Name']} NODE"
    )
    return volume["Name"], size, users or "-", remedy
