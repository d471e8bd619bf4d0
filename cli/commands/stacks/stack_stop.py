"""Implements `shoal stack stop` and `stack start`."""

from collections.abc import Collection, Sequence
from typing import Any

import click

from cli.client.client import Client
from cli.commands.stacks.stack_deployments import WaitOptions, await_success
from cli.commands.stacks.stack_services import fetch_stack_services, select_services
from cli.flags.option_groups import combine_options
from cli.flags.stop_timeout import check_grace_periods, timeout_option
from cli.output import format as fmt
from cli.output.command_helpers import pass_client
from cli.waiting.manager_retry import ask_leader, read_from_leader
from cli.waiting.service_progress import raise_unless_ready
from cli.waiting.stack_progress import wait_deployed
from common.model.extension_labels import STACK

_parameters = combine_options(
    click.option("-d", "--detach", is_flag=True, help="Do not wait for the tasks."),
    click.option("-q", "--quiet", is_flag=True, help="Show no progress."),
    click.argument("stack"),
    click.argument("names", metavar="[SERVICE]...", nargs=-1),
)


@click.command()
@_parameters
@timeout_option
@pass_client
def stop(
    client: Client, detach: bool, quiet: bool, timeout: int, stack: str, names: tuple[str, ...]
) -> None:
    """Stop a stack's services, and keep their containers.

    Services stop in the reverse order of depends_on, so an app stops before its database. Files,
    numbers of replicas and addresses stay, and routes show the maintenance page until `stack start`
    or `stack deploy` (default: all services).
    """
    if timeout:
        chosen = select_services(fetch_stack_services(client, stack), stack, names)
        specs = (service["Spec"] for service in chosen if not service.get("StoppedAt"))
        check_grace_periods(specs, timeout, "nothing was stopped")
    _request(client, stack, "stop", {"Services": names}, detach=detach, quiet=quiet)


@click.command()
@_parameters
@pass_client
def start(client: Client, detach: bool, quiet: bool, stack: str, names: tuple[str, ...]) -> None:
    """Start a stack's stopped services, and what they depend on.

    One-time services that are done, such as migrations, do not run again (default: all services).
    """
    _request(client, stack, "start", {"Services": names}, detach=detach, quiet=quiet)


def start_alone(
    client: Client, stack: str, names: Sequence[str], *, detach: bool, quiet: bool
) -> None:
    """Start services without what they depend on, unless a migration is due."""
    body = {"Services": names, "NoDeps": True}
    _request(client, stack, "start", body, detach=detach, quiet=quiet)


def _request(
    client: Client, stack: str, verb: str, body: dict[str, Any], *, detach: bool, quiet: bool
) -> None:
    path = f"/shoal/stacks/{stack}/{verb}"
    answer = ask_leader(client, lambda: client.post(path, body), has_answered=False)
    fmt.show_warnings(answer)
    if (number := answer.get("Deployment")) and not detach:
        how = WaitOptions(detach=False, timeout=0, quiet=quiet, verbose=False, as_json=False)
        await_success(client, stack, number, how)
    if answer["Services"] and not detach:
        # With `rollback`, an update that has failed earlier does not count against this command.
        report = wait_deployed(client, answer["Services"], timeout_s=0, quiet=quiet, rollback=True)
        raise_unless_ready(client, report)
        if verb == "stop":
            left = read_from_leader(
                client, lambda: _unstopped_tasks(client, stack, answer["Services"])
            )
            fmt.show_warnings({"Warnings": left})


def _unstopped_tasks(client: Client, stack: str, ids: Collection[str]) -> list[str]:
    """Name the tasks that the stop has not waited for, because their nodes are down."""
    labelled = {"label": [f"{STACK}={stack}"]}
    tasks = [
        task
        for task in client.get("/tasks", filters=labelled)
        if task["ServiceID"] in ids and task["Status"]["State"] in ("starting", "running")
    ]
    if not tasks:
        return []
    names = {each["ID"]: each["Spec"]["Name"] for each in client.get("/services", filters=labelled)}
    down = {
        node["ID"]: node["Description"]["Hostname"]
        for node in client.get("/nodes")
        if node["Status"]["State"] != "ready"
    }
    return sorted(
        f"task {names[task['ServiceID']]}.{task.get('Slot') or task['NodeID']} may still run, "
        f"because its node {down[task['NodeID']]} is down; it stops when that is back"
        for task in tasks
        if task["NodeID"] in down and task["ServiceID"] in names
    )
