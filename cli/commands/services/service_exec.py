"""Implements `shoal service exec`, which runs a command in a service's container on any node."""

import contextlib
import fcntl
import os
import shutil
import stat
import sys
import termios
from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import CliError
from cli.client.terminal import (
    OutputPrinter,
    exec_exit_code,
    forward_resizes,
    raw_terminal,
    relay_terminal,
)
from cli.flags import flag_types
from cli.flags.exec_options import exec_options
from cli.output.command_helpers import pass_client
from common.whole_numbers import is_whole_number


@click.command("exec", context_settings={"allow_interspersed_args": False})
@exec_options
@click.argument("ref", metavar="SERVICE[.SLOT|.NODE]")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@pass_client
def exec_in_service(
    client: Client,
    interactive: bool,
    tty: bool,
    detach: bool,
    env: tuple[str, ...],
    user: str,
    workdir: str,
    ref: str,
    command: tuple[str, ...],
) -> int:
    """Run a command in a container of a service.

    SERVICE alone means its first running task, and SERVICE.2 the task in slot 2. For a global
    service, SERVICE.NODE means the task on NODE. Exits with the exit code of the command, or with 0
    if the command still runs.
    """
    if tty and interactive and not detach and not sys.stdin.isatty():
        raise click.UsageError("standard input is not a terminal: leave out --tty")
    if not interactive and _has_input():
        click.echo("Warning: the command does not get your input; to send it, add -i", err=True)
    service, place = parse_task_ref(ref)
    size = shutil.get_terminal_size()
    config: dict[str, Any] = {
        "AttachStdin": interactive,
        "AttachStdout": not detach,
        "AttachStderr": not detach,
        "Detach": detach,
        "Tty": tty,
        "Env": flag_types.parse_environment(env, (), dict(os.environ)),
        "User": user,
        "WorkingDir": workdir,
        "Cmd": list(command),
    }
    if tty and sys.stdout.isatty():
        config["ConsoleSize"] = [size.lines, size.columns]
    id = client.post(f"/services/{service}/exec", config, **place)["Id"]
    if detach:
        client.post(f"/shoal/exec/{id}/start", {"Detach": True, "Tty": tty})
    output = OutputPrinter(tty)
    has_left = detach or _attach(client, id, output, interactive=interactive, tty=tty)
    return _exit_code(client, id, output.size, has_left=has_left)


def _has_input() -> bool:
    """Whether standard input is a file or pipe with data, as in `… < dump.sql`."""
    try:
        info = os.fstat(fd := sys.stdin.fileno())
        if stat.S_ISFIFO(info.st_mode):
            return any(fcntl.ioctl(fd, termios.FIONREAD, bytes(4)))
        return stat.S_ISREG(info.st_mode) and info.st_size > 0 == os.lseek(fd, 0, os.SEEK_CUR)
    except (AttributeError, OSError, ValueError):  # it is closed
        return False


def parse_task_ref(ref: str) -> tuple[str, dict[str, object]]:
    """Return the service in `ref`, and the slot or node of the task.

    For example, web.3 is slot 3 of web, and agent.m1 is the task of agent on node m1. Names of
    services have no dots.
    """
    service, _, place = ref.partition(".")
    if not place:
        return service, {}
    return service, {"slot": int(place)} if is_whole_number(place) else {"node": place}


def _attach(
    client: Client, id: str, output: OutputPrinter, *, interactive: bool, tty: bool
) -> bool:
    """Connect the terminal to the command. Return True if the user has detached."""
    raw, started = client.hijack(f"/shoal/exec/{id}/start", {"Detach": False, "Tty": tty})
    if tty and sys.stdout.isatty():
        forward_resizes(client, f"/shoal/exec/{id}/resize")
    with contextlib.closing(raw), raw_terminal(tty and interactive):
        return relay_terminal(raw, started, stdin=interactive, is_tty=tty, output=output)


def _exit_code(client: Client, id: str, received: int, *, has_left: bool) -> int:
    found = client.get(f"/shoal/exec/{id}/json")
    if found["Error"]:
        raise CliError(found["Error"])
    return exec_exit_code(found, received, has_left=has_left)
