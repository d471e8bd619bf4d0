"""Implements `shoal stack restart`."""

import contextlib
from graphlib import CycleError, TopologicalSorter
from typing import TYPE_CHECKING

import click

from cli.client.client import Client
from cli.client.errors import CliError
from cli.client.service_specs import read_for_update
from cli.commands.stacks.stack_services import fetch_stack_services, is_job, select_services
from cli.commands.stacks.stack_stop import start_alone
from cli.output import format as fmt
from cli.output.command_helpers import pass_client
from cli.waiting.service_progress import raise_unless_ready
from cli.waiting.stack_progress import wait_deployed
from common.compose.stack_labels import restart_triggers

if TYPE_CHECKING:
    from cli.client.api_types import Service


@click.command()
@click.option("-d", "--detach", is_flag=True, help="Do not wait for the new tasks.")
@click.option("-q", "--quiet", is_flag=True, help="Show no progress.")
@click.option(
    "--no-deps", is_flag=True, help="Leave out the dependents with `restart: true` in depends_on."
)
@click.argument("stack")
@click.argument("names", metavar="[SERVICE]...", nargs=-1)
@pass_client
def restart(
    client: Client, detach: bool, quiet: bool, no_deps: bool, stack: str, names: tuple[str, ...]
) -> None:
    """Replace the tasks of a stack's services with new ones.

    This is a rolling update without a change. Files outside volumes are not kept. Jobs and
    one-time services, such as migrations, do not run again, and stopped services start
    (default: all other services).
    """
    services = fetch_stack_services(client, stack)
    chosen = select_services(services, stack, names)
    for job in filter(is_job, chosen if names else ()):
        name = job["Spec"]["Name"]
        raise CliError(f"{name} is a job; to run it again: shoal service update --force {name}")
    ordered = _with_dependents(chosen, chosen if no_deps else list(services.values()))
    ids = [service["ID"] for service in ordered if not (is_job(service) or _is_stopped(service))]
    stopped = tuple(service["Spec"]["Name"] for service in chosen if _is_stopped(service))
    if not ids and not stopped:
        raise CliError(f"stack {stack} has no service to restart")
    # A dry run of each comes first, so that a refusal does not leave the stack half restarted.
    for id in ids if len(ids) > 1 or stopped else ():
        _force_update(client, id, is_dry=True)
    # Stopped services start, as in Compose. They start alone, because their dependencies may be
    # unhealthy until they are restarted.
    if stopped:
        start_alone(client, stack, stopped, detach=detach, quiet=quiet)
    for id in ids:
        _force_update(client, id, is_dry=False)
    if ids and not detach:
        raise_unless_ready(client, wait_deployed(client, ids, timeout_s=0, quiet=quiet))


def _force_update(client: Client, id: str, *, is_dry: bool) -> None:
    found = read_for_update(client, id)
    template, version = found["Spec"]["TaskTemplate"], found["Version"]["Index"]
    template["ForceUpdate"] = template.get("ForceUpdate", 0) + 1
    path = f"/services/{id}/update"
    answer = client.post(path, found["Spec"], version=version, dryRun=is_dry or None)
    if not is_dry:
        fmt.show_warnings(answer)


def _is_stopped(service: "Service") -> bool:
    return bool(service.get("StoppedAt"))


def _with_dependents(chosen: list["Service"], candidates: list["Service"]) -> list["Service"]:
    """Return `chosen` and the `candidates` that restart with them, also through others.

    Dependencies come first, because the leader holds an update only for one that has begun.
    """
    by_name = {service["Spec"]["Name"]: service for service in candidates}
    triggers = {
        name: restart_triggers(service["Spec"].get("Labels") or {})
        for name, service in by_name.items()
    }
    order = list(triggers)
    with contextlib.suppress(CycleError):  # only with labels that were written by hand
        order = list(TopologicalSorter(triggers).static_order())
    due = {service["Spec"]["Name"] for service in chosen}
    for name in order:
        if due.intersection(triggers.get(name, ())):
            due.add(name)
    return [by_name[name] for name in order if name in due]
