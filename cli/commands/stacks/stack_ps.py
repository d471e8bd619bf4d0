"""Implements `shoal stack ps`."""

import sys
from typing import TYPE_CHECKING, Any

import click

from cli.client.client import Client
from cli.commands.services.service import ingress_ports
from cli.commands.stacks.stack_name import default_stack
from cli.commands.stacks.stack_services import fetch_stack_services, select_services
from cli.flags import flag_types
from cli.flags.compose_flags import ignored_flags
from cli.output.command_helpers import pass_client
from cli.output.views.tasks import show_tasks, task_list_options

if TYPE_CHECKING:
    from cli.client.api_types import Service


@click.command()
@task_list_options
@ignored_flags("-a", "--all")
@click.argument("name", metavar="[STACK]", required=False)
@click.argument("names", metavar="[SERVICE]...", nargs=-1)
@pass_client
def ps(
    client: Client,
    /,
    wanted: tuple[str, ...],
    name: str | None,
    names: tuple[str, ...],
    **choices: Any,
) -> None:
    """List the tasks of a stack, with their health and ports.

    In a pipe, `stack ps STACK` has the columns of `docker stack ps`. Templates can always use
    .Health and .Published.
    """
    stack = default_stack(client) if name is None else name
    services = select_services(fetch_stack_services(client, stack), stack, names)
    ports = {service["ID"]: ingress_ports(service) for service in services}
    filters = {**(flag_types.parse_filters(wanted) or {}), "service": list(ports)}
    tasks = client.get("/tasks", filters=filters) if services else []  # an empty filter matches all
    is_table = choices["output"] == "table"
    is_dockers = is_table and name is not None and not names and not sys.stdout.isatty()
    show_tasks(client, tasks, service_ports=None if is_dockers else ports, **choices)
    if is_table and not choices["quiet"]:
        _note_stopped(stack, services)


def _note_stopped(stack: str, services: list["Service"]) -> None:
    stopped = (service["Spec"]["Name"] for service in services if service.get("StoppedAt"))
    if names := sorted(name.removeprefix(f"{stack}_") for name in stopped):
        command = f"shoal stack start {stack} {' '.join(names)}"
        click.echo(f"Stopped: {', '.join(names)}; to start again, run: {command}", err=True)
