"""Implements `shoal service rebalance` and `shoal node rebalance`, which spread tasks evenly."""

from typing import Any

import click

from cli.client.client import Client
from cli.output import format as fmt
from cli.output.command_helpers import output_option, pass_client
from cli.waiting.service_progress import wait_converged

_DRY_RUN = click.option(
    "--dry-run", is_flag=True, help="Change nothing; show which tasks would move."
)
_DETACH = click.option(
    "-d",
    "--detach",
    is_flag=True,
    help="Return at once, without waiting until the tasks have moved.",
)


@click.command("rebalance")
@click.option(
    "-f",
    "--force",
    is_flag=True,
    help="Move tasks with volumes, too. The volumes and their data stay on the old node.",
)
@_DRY_RUN
@_DETACH
@output_option
@click.argument("services", nargs=-1, required=True)
@pass_client
def rebalance_services(
    client: Client, force: bool, dry_run: bool, detach: bool, output: str, services: tuple[str, ...]
) -> None:
    """Move tasks of services to nodes with fewer tasks.

    The update settings of a service say how many tasks move at the same time.
    """
    moved = []
    for ref in services:
        moved += client.post(f"/services/{ref}/rebalance", force=force, dryRun=dry_run)
    _finish(client, moved, output, wait=not (dry_run or detach))


@click.command("rebalance")
@_DRY_RUN
@_DETACH
@output_option
@click.argument("nodes", nargs=-1, required=True)
@pass_client
def rebalance_nodes(
    client: Client, dry_run: bool, detach: bool, output: str, nodes: tuple[str, ...]
) -> None:
    """Move tasks from fuller nodes to these nodes.

    Tasks with volumes stay where they are, unless their service has the label shoal.rebalance=on.
    """
    moved = []
    for ref in nodes:
        moved += client.post(f"/nodes/{ref}/rebalance", dryRun=dry_run)
        if not (dry_run or detach):
            _wait(client, moved, quiet=output == "json")
    _finish(client, moved, output, wait=False)


def _finish(client: Client, moved: list[dict[str, Any]], output: str, *, wait: bool) -> None:
    headings = ("TASK", "FROM", "TO")
    rows = [(f"{m['Service']}.{m['Slot']}", m["FromNode"], m["ToNode"]) for m in moved]
    if moved or output == "json":
        fmt.show_list(headings, rows, moved, quiet=False, output=output)
    else:
        click.echo(
            "nothing to move: the tasks are spread evenly, or cannot move, for example because of "
            "constraints, reservations or volumes"
        )
    if wait:
        _wait(client, moved, quiet=output == "json")


def _wait(client: Client, moved: list[dict[str, Any]], *, quiet: bool) -> None:
    for id in dict.fromkeys(move["ServiceID"] for move in moved):
        # Moves are never rolled back. If the service reports a rollback, it is from an earlier
        # update, and no error here.
        wait_converged(client, id, quiet=quiet, rollback=True)
