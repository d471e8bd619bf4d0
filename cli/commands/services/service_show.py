"""Implements the commands of `shoal service` that show tasks, details, revisions and logs."""

from __future__ import annotations

from typing import Any

import click

from cli.client.client import Client
from cli.flags import flag_types
from cli.output.command_helpers import (
    inspect_each,
    output_option,
    pass_client,
    pretty_option,
    quiet_option,
    template_option,
)
from cli.output.logs import log_options
from cli.output.service_logs import LogQuery, TaskNameCache, show_logs
from cli.output.views.inspect_pretty import pretty_service
from cli.output.views.service_history import show_history
from cli.output.views.tasks import show_tasks, task_list_options


@click.command()
@task_list_options
@click.argument("services", nargs=-1, required=True)
@pass_client
def ps(
    client: Client, /, wanted: tuple[str, ...], services: tuple[str, ...], **choices: Any
) -> None:
    """List the tasks of services."""
    filters = flag_types.parse_filters(wanted) or {}
    filters["service"] = [client.get(f"/services/{ref}")["ID"] for ref in services]
    tasks = client.get("/tasks", filters=filters)
    show_tasks(client, tasks, **choices)


@click.command()
@template_option
@pretty_option
@click.argument("services", nargs=-1, required=True)
@pass_client
def inspect(client: Client, output: str, pretty: bool, services: tuple[str, ...]) -> None:
    """Show all details of services."""

    def told(item: dict[str, Any]) -> str:
        return pretty_service(item, {each["Id"]: each["Name"] for each in client.get("/networks")})

    inspect_each(
        services,
        lambda ref: client.get(f"/services/{ref}", insertDefaults=True),
        output,
        told if pretty else None,
    )


@click.command()
@log_options
@click.option("--raw", is_flag=True, help="Print the lines without the names of their tasks.")
@click.option("--no-trunc", is_flag=True, help="Show task ids in full.")
@click.option(
    "--no-task-ids",
    is_flag=True,
    help="Name the tasks by their numbers only, such as web.1, without ids.",
)
@click.option("--no-resolve", is_flag=True, help="Show ids of services and nodes instead of names.")
@click.argument("refs", metavar="SERVICE|TASK...", nargs=-1, required=True)
@pass_client
def logs(
    client: Client,
    /,
    refs: tuple[str, ...],
    raw: bool,
    no_trunc: bool,
    no_task_ids: bool,
    no_resolve: bool,
    **choices: Any,
) -> None:
    """Show the output of services, or of single tasks.

    Without --follow, the lines of all services are sorted by time.
    """
    names = TaskNameCache(client, no_trunc=no_trunc, no_task_ids=no_task_ids, no_resolve=no_resolve)
    show_logs(client, refs, LogQuery(**choices), None if raw else names)


@click.command()
@quiet_option
@output_option
@click.argument("ref", metavar="SERVICE")
@pass_client
def history(client: Client, quiet: bool, output: str, ref: str) -> None:
    """List the revisions of a service.

    Shows when and why the service's spec changed, and which fields.
    """
    show_history(client, ref, quiet=quiet, output=output)
