"""Implements `shoal stack kill`."""

from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import ApiError, CliError
from cli.commands.stacks.stack_services import fetch_stack_services, select_services
from cli.output.command_helpers import pass_client
from common.model.extension_labels import RUN_OF
from common.reason_codes import Reason


@click.command()
@click.option(
    "-s", "--signal", metavar="SIGNAL", help="Signal to send, such as HUP (default: KILL)."
)
@click.argument("stack")
@click.argument("names", metavar="[SERVICE]...", nargs=-1)
@pass_client
def kill(client: Client, signal: str | None, stack: str, names: tuple[str, ...]) -> None:
    """Send a signal to the running tasks of a stack's services.

    Prints the tasks that got it, on any node. A task that ends is replaced, as after a crash; to
    keep a service down, use `stack stop`. The exit code is 1 if a task was not reached, or if a
    named service has no running task.
    """
    if signal == "":  # probably an unset variable, which must not mean KILL
        raise click.UsageError("--signal is empty; name a signal, such as HUP")
    services = select_services(fetch_stack_services(client, stack), stack, names)
    errors = []
    is_sent = False
    for service in services:
        name = service["Spec"]["Name"]
        if not names and RUN_OF in service["Spec"]["Labels"]:
            continue
        try:
            tasks = _send(client, service["ID"], signal or "KILL")
        except ApiError as error:
            errors.append(str(error))
            continue
        if names and not tasks and service.get("StoppedAt"):
            errors.append(f"{name} is stopped; to start it, run: shoal stack start {stack} {name}")
        elif names and not tasks:
            errors.append(f"{name} has no running task; see: shoal stack ps {stack}")
        for task in tasks:
            if task["Error"]:
                errors.append(f"{task['Name']}: {task['Error']}")
            else:
                click.echo(task["Name"])
                is_sent = True
    if errors:
        raise CliError("\nError: ".join(dict.fromkeys(errors)))
    if not is_sent and services and all(service.get("StoppedAt") for service in services):
        raise CliError(f"stack {stack} is stopped; to start it, run: shoal stack start {stack}")
    if not is_sent:
        raise CliError(f"stack {stack} has no running task; see: shoal stack ps {stack}")
    if signal is None:
        command = f"shoal stack stop {' '.join((stack, *names))}"
        click.echo(f"Note: restart policies apply; to keep the tasks down: {command}", err=True)


def _send(client: Client, service_id: str, signal: str) -> list[dict[str, Any]]:
    path = f"/services/{service_id}/kill"
    try:
        return list(client.call("POST", path, query={"signal": signal}, patient=True)["Tasks"])
    except ApiError as error:
        if error.reason is not Reason.UNKNOWN_ROUTE:
            raise
        raise CliError(
            "`shoal stack kill` needs release 0.8.0 on the managers; to upgrade them, run: "
            "shoal node upgrade"
        ) from error
