"""Shows and carries out the moves of volumes that the leader plans for a drain."""

from __future__ import annotations

import shlex
from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import ApiError, CliError, MalformedResponse, ServicesNotReady
from cli.output import format as fmt
from cli.output.views.local_volumes import is_unknown_api_path
from cli.waiting.volume_move import VolumeMoveWatcher
from common.readiness_verdict import EXIT_CODES, VerdictState

DrainMove = dict[str, Any]


def fetch_advice(client: Client, node_id: str) -> list[DrainMove]:
    """Return the moves without the slow checks, or none if the leader cannot plan them."""
    try:
        return list(client.get(f"/shoal/nodes/{node_id}/moves"))
    except (CliError, OSError, MalformedResponse) as error:  # a drain works without them
        is_older = isinstance(error, ApiError) and is_unknown_api_path(error)  # before 0.8.0
        if not is_older:
            click.echo(f"Warning: cannot tell how to move the node's volumes: {error}", err=True)
        return []


def fetch_checked(client: Client, node_id: str) -> list[DrainMove]:
    """Return the moves after all checks. Raises CliError if one of them is impossible."""
    path = f"/shoal/nodes/{node_id}/moves"
    try:
        moves: list[DrainMove] = client.call("GET", path, query={"check": True}, patient=True)
    except ApiError as error:
        if is_unknown_api_path(error):
            raise CliError(
                "--move-volumes needs managers with 0.8.0 or later; run: shoal node upgrade"
            ) from error
        raise
    if obstacles := [_obstacle(move) for move in moves if move.get("Obstacle")]:
        way = "Nothing was changed. To drain the node anyway, leave out --move-volumes."
        raise CliError("\n".join([*obstacles, way]))
    return moves


def advise(moves: list[DrainMove], node: str) -> None:
    """Print the commands that move the volumes off the drained `node`, and any obstacles."""
    possible = [move for move in moves if not move.get("Obstacle")]
    lines = [f"Warning: {_obstacle(move)}" for move in moves if move.get("Obstacle")]
    one_step = f"shoal node drain --move-volumes {shlex.quote(node)}"
    services = [name for move in moves for name in move["Services"]]
    if possible == moves and len(set(services)) < len(services):
        # By itself, the move of one replica ends as unverified, because the others still wait.
        lines += [f"To run the services on other nodes: {one_step}"]
    elif possible:
        lines += ["To run the services on other nodes:", *map(_command_line, possible)]
        if possible == moves:
            lines += [f"Or in one step: {one_step}"]
    for line in lines:
        click.echo(fmt.replace_control_chars(line), err=True)


def show_planned(moves: list[DrainMove]) -> None:
    """Print the moves of a dry run, above its plan for the tasks."""
    lines = ["These moves would come first:", *map(_command_line, moves), "Without them:"]
    click.echo("\n".join(map(fmt.replace_control_chars, lines)))


def carry_out(client: Client, moves: list[DrainMove], node_id: str) -> None:
    """Do one move after the other. Raises the errors of `volume move`."""
    for index, move in enumerate(moves):
        name, query = move["Volumes"][0], {"to": move["ToNode"], "from": node_id}
        text = f"moving {fmt.truncated_list(move['Volumes'])} to {move['ToNode']}"
        click.echo(fmt.replace_control_chars(text))
        try:
            VolumeMoveWatcher(client, name, "move").start(
                "POST", f"/shoal/volumes/{name}/move", query, detach=False
            )
        except (CliError, KeyboardInterrupt) as error:
            if _awaits_later_move(error, move, moves[index + 1 :]):
                continue
            click.echo(
                "The node's availability is unchanged; repeat the command to go on.", err=True
            )
            raise


def _awaits_later_move(error: BaseException, move: DrainMove, later: list[DrainMove]) -> bool:
    """Whether `move` is done, and the moves of other replicas will verify its services."""
    unverified = EXIT_CODES[VerdictState.UNVERIFIED]
    is_done = isinstance(error, ServicesNotReady) and error.exit_code == unverified
    return is_done and {name for one in later for name in one["Services"]} >= set(move["Services"])


def _command_line(move: DrainMove) -> str:
    others = f"; with {fmt.truncated_list(move['Volumes'][1:])}" if move["Volumes"][1:] else ""
    return f"    {move['Command']}    # for {fmt.truncated_list(move['Services'])}{others}"


def _obstacle(move: DrainMove) -> str:
    return f"{fmt.truncated_list(move['Volumes'])} cannot move: {move['Obstacle']}"
