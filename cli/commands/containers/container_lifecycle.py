"""Implements `shoal container stop`, `kill`, `pause`, `wait` and similar commands."""

from collections.abc import Callable
from typing import Any, TypeVar

import click

from cli.client.client import Client
from cli.flags.resource_limits import limit_options, parse_limits
from cli.output import format as fmt
from cli.output.command_helpers import CONTAINER, explicit_flags, for_each_ref, pass_client

F = TypeVar("F", bound=Callable[..., Any])
_TIME = click.option(
    "-t",
    "--timeout",
    "--time",  # docker's name for this option before version 28
    "seconds",
    type=int,
    metavar="SECONDS",
    help="Kill a container that runs for this long after the stop signal (default: the "
    "container's timeout, or 10; -1: never).",
)
_SIGNAL = click.option(
    "-s",
    "--signal",
    metavar="NAME|NUMBER",
    help="Stop signal to send (default: the container's, or SIGTERM).",
)
_CONTAINERS = click.argument("containers", type=CONTAINER, nargs=-1, required=True)


@click.command()
@_TIME
@_SIGNAL
@_CONTAINERS
@pass_client
def stop(
    client: Client, seconds: int | None, signal: str | None, containers: tuple[str, ...]
) -> None:
    """Stop containers.

    Each container gets its stop signal. If it still runs after the timeout, it is killed.
    """
    for_each_ref(containers, lambda ref: _end(client, ref, "stop", seconds, signal))


@click.command()
@_TIME
@_SIGNAL
@_CONTAINERS
@pass_client
def restart(
    client: Client, seconds: int | None, signal: str | None, containers: tuple[str, ...]
) -> None:
    """Restart containers."""
    for_each_ref(containers, lambda ref: _end(client, ref, "restart", seconds, signal))


@click.command()
@click.option(
    "-s",
    "--signal",
    default="KILL",
    show_default=True,
    metavar="NAME|NUMBER",
    help="Signal to send.",
)
@_CONTAINERS
@pass_client
def kill(client: Client, signal: str, containers: tuple[str, ...]) -> None:
    """Send a signal to containers."""
    for_each_ref(containers, lambda ref: client.post(f"/containers/{ref}/kill", signal=signal))


@click.command()
@_CONTAINERS
@pass_client
def pause(client: Client, containers: tuple[str, ...]) -> None:
    """Pause all processes of containers."""
    for_each_ref(containers, lambda ref: client.post(f"/containers/{ref}/pause"))


@click.command()
@_CONTAINERS
@pass_client
def unpause(client: Client, containers: tuple[str, ...]) -> None:
    """Resume the processes of paused containers."""
    for_each_ref(containers, lambda ref: client.post(f"/containers/{ref}/unpause"))


@click.command()
@_CONTAINERS
@pass_client
def wait(client: Client, containers: tuple[str, ...]) -> None:
    """Wait until containers stop, and print their exit codes."""

    def ended(ref: str) -> None:
        answer = client.read_json(client.open("POST", f"/containers/{ref}/wait"))
        click.echo(answer["StatusCode"])

    for_each_ref(containers, ended, say=None)


@click.command()
@click.argument("ref", type=CONTAINER, metavar="CONTAINER")
@click.argument("name")
@pass_client
def rename(client: Client, ref: str, name: str) -> None:
    """Rename a container."""
    client.post(f"/containers/{ref}/rename", name=name)


@click.command()
@click.argument("ref", type=CONTAINER, metavar="CONTAINER")
@click.argument("wanted", metavar="[PORT[/PROTOCOL]]", required=False)
@pass_client
def port(client: Client, ref: str, wanted: str | None) -> None:
    """Show the addresses at which a container's ports are published."""
    bound = client.get(f"/containers/{ref}/json")["NetworkSettings"].get("Ports") or {}
    if wanted is None:
        for inner, places in bound.items():
            for place in places or ():
                click.echo(f"{inner} -> {_address(place)}")
        return
    key = wanted if "/" in wanted else f"{wanted}/tcp"
    if not bound.get(key):
        raise click.ClickException(
            f"container {ref}: port {key} is not published; to see its ports, run: shoal port {ref}"
        )
    for place in bound[key]:
        click.echo(_address(place))


@click.command()
@limit_options
@_CONTAINERS
@click.pass_context
def update(ctx: click.Context, /, containers: tuple[str, ...], **_: Any) -> None:
    """Change the limits and restart policies of containers.

    Running containers continue to run. Options that you do not give stay as they are.
    """
    client: Client = ctx.obj
    flags = explicit_flags(ctx)
    flags.pop("containers")
    if not flags:
        raise click.UsageError("nothing to change: give at least one option")
    request = parse_limits(flags)

    def change(ref: str) -> None:
        answer = client.post(f"/containers/{ref}/update", request)
        fmt.show_warnings(answer)

    for_each_ref(containers, change)


def _end(client: Client, ref: str, how: str, seconds: int | None, signal: str | None) -> None:
    """Stop or restart a container.

    Waits without a time limit, because its stop timeout may be long.
    """
    query: dict[str, object] = {"t": seconds, "signal": signal}
    client.call("POST", f"/containers/{ref}/{how}", query=query, patient=True)


def _address(place: dict[str, Any]) -> str:
    host = place.get("HostIp") or "0.0.0.0"
    return f"[{host}]:{place['HostPort']}" if ":" in host else f"{host}:{place['HostPort']}"
