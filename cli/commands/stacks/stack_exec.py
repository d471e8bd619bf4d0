"""Implements `shoal stack exec`, which takes the names of a compose file."""

import sys
from typing import Any

import click

from cli.client.client import Client
from cli.commands.services.service_exec import exec_in_service
from cli.commands.stacks.stack_services import fetch_stack_services, find_service
from cli.flags.exec_options import process_options


def resolve_service(client: Client, stack: str, ref: str) -> str:
    """Return a stack's SERVICE[.SLOT|.NODE] as `service exec` takes it. Raises CliError."""
    services, name = fetch_stack_services(client, stack), ref
    while "." in name and name.replace(".", "-") not in services:
        name = name.rpartition(".")[0]
    return f"{find_service(services, stack, name)['Spec']['Name']}{ref.removeprefix(name)}"


@click.command("exec", context_settings={"allow_interspersed_args": False})
@click.option("-T", "--no-tty", "--no-TTY", is_flag=True, help="Give the command no terminal.")
# People type -it out of habit. As in Compose, both are the default.
@click.option("-i", "--interactive", is_flag=True, expose_value=False, hidden=True)
@click.option("-t", "--tty", is_flag=True, hidden=True)
@process_options
@click.argument("stack")
@click.argument("service", metavar="SERVICE[.SLOT|.NODE]")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.pass_context
def exec_in_stack(
    ctx: click.Context, /, no_tty: bool, tty: bool, stack: str, service: str, **how: Any
) -> int:
    """Run a command in a running container of a service.

    The command reads your standard input, and has a terminal if your input and output are one.
    SERVICE alone means its first running task, on any node, and SERVICE.2 the task in slot 2.

    Exits with the exit code of the command.
    """
    if how["command"][0] == "--":
        how["command"] = how["command"][1:]
    is_attached = not how["detach"]
    has_terminal = all(one is not None and one.isatty() for one in (sys.stdin, sys.stdout))
    tty = not no_tty and (tty or (is_attached and has_terminal))
    ref = resolve_service(ctx.obj, stack, service)
    return int(ctx.invoke(exec_in_service, interactive=is_attached, tty=tty, ref=ref, **how))
