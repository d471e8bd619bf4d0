"""Implements `shoal stack run`, which runs a one-off command with the settings of a service."""

import contextlib
import json
import os
import shlex
import shutil
import sys
from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import ApiError, CliError, MalformedResponse
from cli.client.terminal import forward_resizes, raw_terminal, relay_terminal
from cli.flags import flag_types
from cli.flags.compose_flags import ignored_flags
from cli.output.command_helpers import pass_client

_LOST = (
    "the connection to the command is lost, for example because the cluster's leader has changed. "
    "The command is stopped, and its result is not known"
)


@click.command("run", context_settings={"allow_interspersed_args": False})
@click.option("-T", "--no-tty", "--no-TTY", is_flag=True, help="Give the command no terminal.")
@click.option(
    "-e",
    "--env",
    multiple=True,
    metavar="NAME=VALUE",
    help="Set an environment variable; NAME alone takes its value from your shell.",
)
@click.option(
    "-u",
    "--user",
    default="",
    metavar="NAME|UID[:GROUP|GID]",
    help="User that runs the command (default: that of the service).",
)
@click.option(
    "-w",
    "--workdir",
    default="",
    metavar="DIR",
    help="Directory in which the command starts (default: that of the service).",
)
@click.option(
    "--entrypoint", metavar="COMMAND", help="Replace the entrypoint ('': run without one)."
)
@click.option(
    "--resolve-image",
    type=click.Choice(("always", "never")),
    help="Whether to look up the image of a service that is not deployed (default: yes, unless "
    "the stack's images were deployed without digests).",
)
@ignored_flags("--rm", "-i", "--interactive", "-t", "--tty", "--no-deps", "--quiet-pull")
@ignored_flags("--remove-orphans")
@click.argument("stack")
@click.argument("service")
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@pass_client
def run_in_stack(
    client: Client,
    no_tty: bool,
    env: tuple[str, ...],
    user: str,
    workdir: str,
    entrypoint: str | None,
    resolve_image: str | None,
    stack: str,
    service: str,
    command: tuple[str, ...],
) -> int:
    """Run a one-off command in a new container of a service.

    The container has the image, variables, secrets, configs, networks and volumes of SERVICE, but
    gets no requests. It reads your standard input, and has a terminal if your input and output are
    one. It is removed when the command ends, or when you are disconnected.

    In a checkout, SERVICE can also be of a profile that is not deployed.

    Exits with the exit code of the command.
    """
    tty = not no_tty and all(one is not None and one.isatty() for one in (sys.stdin, sys.stdout))
    config: dict[str, Any] = {
        "Service": service,
        "Cmd": list(command),
        "Entrypoint": _words(entrypoint),
        "Env": flag_types.parse_environment(env, (), dict(os.environ)),
        "User": user,
        "WorkingDir": workdir,
        "Tty": tty,
    }
    if tty:
        size = shutil.get_terminal_size()
        config["ConsoleSize"] = [size.lines, size.columns]
    end = _relay(client, _create(client, stack, config, resolve_image), tty=tty)
    if end.get("Error"):
        click.echo(f"Error: {end['Error']}", err=True)
        return end.get("ExitCode") or 1
    return int(end["ExitCode"])


def _create(client: Client, stack: str, config: dict[str, Any], resolve_image: str | None) -> str:
    path = f"/shoal/stacks/{stack}/run"
    try:
        return str(client.post(path, config)["Id"])
    except ApiError as error:
        if error.status != 404:
            raise
        # Imported here, as only this case needs YAML.
        from cli.commands.stacks.stack_run_profile import load_inactive_service

        spec = load_inactive_service(client, stack, config["Service"], resolve_image)
        if spec is None:
            raise
    return str(client.post(path, config | {"Stack": spec})["Id"])


def _words(entrypoint: str | None) -> list[str]:
    try:
        return [] if entrypoint is None else shlex.split(entrypoint) or [""]
    except ValueError as error:
        raise click.BadParameter(f"{entrypoint!r}: {error}", param_hint="--entrypoint") from error


def _relay(client: Client, id: str, *, tty: bool) -> dict[str, Any]:
    """Connect the terminal to the command, and return how it has ended. Raises CliError."""
    raw, started = client.hijack(f"/shoal/exec/{id}/start", {})
    if tty:
        forward_resizes(client, f"/shoal/exec/{id}/resize")
    with contextlib.closing(raw), raw_terminal(tty):
        try:
            relay_terminal(raw, started, stdin=True, is_tty=False)
        except CliError as last_frame:  # the stream that otherwise has an error of the daemon
            return dict(json.loads(str(last_frame)))
        except MalformedResponse as error:
            raise CliError(_LOST) from error
        except BrokenPipeError as error:
            raise CliError(
                "the output was closed, so the command is stopped, and its result is not known"
            ) from error
    raise CliError(_LOST)
