"""Implements `shoal stack exec` and `stack restart`, which take the names of a compose file."""

import sys
from typing import TYPE_CHECKING, Any

import click

from cli.client.client import Client
from cli.client.errors import CliError
from cli.commands.services.service_exec import exec_in_service
from cli.flags.exec_options import process_options
from cli.output import format as fmt
from cli.output.command_helpers import pass_client
from common.model.extension_labels import STACK

if TYPE_CHECKING:
    from cli.client.api_types import Service


def fetch_stack_services(client: Client, stack: str) -> dict[str, "Service"]:
    """Return a stack's services by their names in the compose file. Raises CliError."""
    found = client.get("/services", filters={"label": [f"{STACK}={stack}"]})
    if not found:
        client.get(f"/shoal/stacks/{stack}")  # its error names a similar stack
    return {one["Spec"]["Name"].removeprefix(f"{stack}_"): one for one in found}


def _find(services: dict[str, "Service"], stack: str, name: str) -> "Service":
    for key in (name.replace(".", "-"), name.removeprefix(f"{stack}_")):
        if key in services:
            return services[key]
    known = fmt.truncated_list(sorted(services), 30) or "none"
    raise CliError(f"stack {stack} has no service {name}; it has {known}")


def resolve_service(client: Client, stack: str, ref: str) -> str:
    """Return a stack's SERVICE[.SLOT|.NODE] as `service exec` takes it. Raises CliError."""
    services, name = fetch_stack_services(client, stack), ref
    while "." in name and name.replace(".", "-") not in services:
        name = name.rpartition(".")[0]
    return f"{_find(services, stack, name)['Spec']['Name']}{ref.removeprefix(name)}"


@click.command("exec", context_settings={"allow_interspersed_args": False})
@click.option("-T", "--no-tty", is_flag=True, help="Give the command no terminal.")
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


@click.command()
@click.option("-d", "--detach", is_flag=True, help="Do not wait for the new tasks.")
@click.option("-q", "--quiet", is_flag=True, help="Show no progress.")
@click.argument("stack")
@click.argument("names", metavar="[SERVICE]...", nargs=-1)
@pass_client
def restart(client: Client, detach: bool, quiet: bool, stack: str, names: tuple[str, ...]) -> None:
    """Replace the tasks of a stack's services with new ones.

    This is a rolling update without a change. Files outside volumes are not kept. Jobs and
    one-time services, such as migrations, do not run again (default: all other services).
    """
    from cli.waiting.service_progress import raise_unless_ready
    from cli.waiting.stack_progress import wait_deployed

    services = fetch_stack_services(client, stack)
    named = [_find(services, stack, name) for name in names]
    for job in filter(_is_job, named):
        name = job["Spec"]["Name"]
        raise CliError(f"{name} is a job; to run it again: shoal service update --force {name}")
    ids = {one["ID"]: one["Spec"]["Name"] for one in named or services.values() if not _is_job(one)}
    if not ids:
        raise CliError(f"stack {stack} has no service to restart")
    # A dry run of each comes first, so that a refusal does not leave the stack half restarted.
    for is_dry in (True, False) if len(ids) > 1 else (False,):
        for id in ids:
            found = client.get(f"/services/{id}")
            template, version = found["Spec"]["TaskTemplate"], found["Version"]["Index"]
            template["ForceUpdate"] = template.get("ForceUpdate", 0) + 1
            path = f"/services/{id}/update"
            answer = client.post(path, found["Spec"], version=version, dryRun=is_dry or None)
            if not is_dry:
                fmt.show_warnings(answer)
    if not detach:
        raise_unless_ready(client, wait_deployed(client, list(ids), timeout_s=0, quiet=quiet))


def _is_job(service: "Service") -> bool:
    return any(mode.endswith("Job") for mode in service["Spec"]["Mode"])
