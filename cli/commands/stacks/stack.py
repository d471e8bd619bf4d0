"""Implements `shoal stack`, which deploys groups of services from compose files."""

import functools
from typing import TYPE_CHECKING, Any

import click

from cli.client.client import Client
from cli.client.errors import CliError
from cli.commands.lazy_loading import LazyCommands
from cli.commands.services.service import show_services
from cli.commands.stacks.compose_options import (
    file_options,
    verbose_option,
)
from cli.commands.stacks.stack_deploy import deploy, plan
from cli.commands.stacks.stack_deployments import (
    history,
    rollback,
)
from cli.commands.stacks.stack_name import optional_stack_argument
from cli.flags import flag_types
from cli.flags.compose_flags import ignored_flags
from cli.flags.stop_timeout import timeout_option
from cli.output import format as fmt
from cli.output.command_helpers import for_each_ref, list_options, pass_client
from cli.output.logs import log_options
from cli.output.service_logs import LogQuery, TaskNameCache, show_logs
from cli.output.timestamps import format_timestamp
from common.model import extension_labels

if TYPE_CHECKING:
    from cli.client.api_types import Service

_COMMANDS = {
    "cp": "stacks.stack_cp",
    "exec": "stacks.stack_exec:exec_in_stack",
    "inspect": "stacks.stack_inspect",
    "kill": "stacks.stack_kill",
    "outdated": "stacks.stack_outdated",
    "ps": "stacks.stack_ps",
    "port-forward": "stacks.stack_port_forward:port_forward",
    "reset-password": "stacks.stack_passwords:reset_password",
    "restart": "stacks.stack_restart",
    "start": "stacks.stack_stop",
    "stop": "stacks.stack_stop",
    "env": "stacks.stack_env",
    "run": "stacks.stack_run:run_in_stack",
}
# Heading in the help -> its commands
_SECTIONS = {
    "Deploy": ("deploy", "plan", "config", "env", "history", "rollback"),
    "Show": ("ls", "services", "ps", "logs", "inspect", "outdated"),
    "Work in a service": ("exec", "run", "cp", "port-forward", "reset-password"),
    "Stop, start and remove": ("stop", "start", "restart", "kill", "rm"),
}


class _StackCommands(click.Group):
    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for heading, names in _SECTIONS.items():
            rows = [(name, self.commands[name].get_short_help_str(100)) for name in names]
            with formatter.section(heading):
                formatter.write_dl(rows)


@click.group(cls=_StackCommands, commands=LazyCommands("stack", _COMMANDS))
def stack() -> None:
    """Deploy, show and remove stacks from compose files.

    Start with `shoal stack deploy NAME` in the directory of your compose file.
    """


stack.add_command(deploy)
stack.add_command(plan)
stack.add_command(history)
stack.add_command(rollback)


@stack.command("config")
@file_options
@verbose_option
@click.option("-q", "--quiet", is_flag=True, help="Only check the files; do not print them.")
@click.argument("name", metavar="[STACK]", required=False)
@pass_client
def show_config(
    client: Client,
    files: tuple[str, ...],
    env_files: tuple[str, ...],
    profiles: tuple[str, ...],
    verbose: bool,
    quiet: bool,
    name: str | None,
) -> None:
    """Print the compose files, merged and with variables replaced.

    With STACK and without --file, print the files of the stack's last deployment.
    """
    if name is None or files:
        from cli.commands.stacks.stack_project import render_files
        from cli.deploy.remembered_options import GivenOptions

        given = GivenOptions(files, env_files, profiles)
        text = render_files(name, given, verbose=verbose)
        click.echo("" if quiet else text, nl=False)
        return
    found = client.get(f"/shoal/stacks/{name}")
    if not found.get("Source"):
        raise CliError(
            f"stack {name} was deployed by another client, which did not store its file in the "
            "cluster; name the file with --file"
        )
    click.echo("" if quiet else found["Source"], nl=False)


@stack.command("ls")
@list_options
@ignored_flags("-a", "--all")
@pass_client
def list_stacks(client: Client, wanted: tuple[str, ...], quiet: bool, output: str) -> None:
    """List the stacks, including those of `docker stack deploy`."""
    found = client.get("/shoal/stacks", filters=flag_types.parse_filters(wanted))
    kinds = ("Services", "Networks", "Secrets", "Configs")
    rows = [(item["Name"], *(item[kind] for kind in kinds)) for item in found]
    headings = ("NAME", *(kind.upper() for kind in kinds))
    if any("ExpiresAt" in item for item in found):
        headings += ("EXPIRES",)
        times = (format_timestamp(item.get("ExpiresAt", "")) for item in found)
        rows = [(*row, time) for row, time in zip(rows, times, strict=True)]
    if any("Stopped" in item for item in found):
        headings += ("STOPPED",)
        rows = [(*row, item.get("Stopped", 0)) for row, item in zip(rows, found, strict=True)]
    fmt.show_list(headings, rows, found, quiet=quiet, output=output)


@stack.command()
@list_options
@optional_stack_argument("name")
@pass_client
def services(client: Client, wanted: tuple[str, ...], quiet: bool, output: str, name: str) -> None:
    """List the services of a stack."""
    show_services(_services(client, name, wanted), quiet=quiet, output=output)


@stack.command()
@log_options
@click.option(
    "--raw",
    "--no-log-prefix",
    "raw",
    is_flag=True,
    help="Print the lines without the names of their tasks.",
)
@click.option("--no-color", is_flag=True, help="Print the names without colours.")
@optional_stack_argument("name")
@click.argument("services", metavar="[SERVICE]...", nargs=-1)
@pass_client
def logs(
    client: Client,
    /,
    name: str,
    services: tuple[str, ...],
    raw: bool,
    no_color: bool,
    **choices: Any,
) -> None:
    """Show the output of a stack's services.

    SERVICE is the name in the compose file (default: all services).
    """
    specs = [item["Spec"] for item in _services(client, name)]
    there = [spec["Name"] for spec in specs]
    # Some have no log to read, such as the jobs of `stack run`.
    logged = [
        spec["Name"]
        for spec in specs
        if (spec["TaskTemplate"].get("LogDriver") or {}).get("Name") != "none"
    ]
    wanted = [each if each in there else f"{name}_{each}" for each in services]
    for service, full in zip(services, wanted, strict=True):
        if full not in there:
            known = ", ".join(each.removeprefix(f"{name}_") for each in there)
            raise CliError(f"stack {name} has no service {service}; it has {known}")
    names = TaskNameCache(client, no_task_ids=True, stack=name)
    refs = tuple(wanted or logged or there)
    show_logs(client, refs, LogQuery(**choices), None if raw else names, colours=not no_color)


@stack.command("rm")
@click.option(
    "-v",
    "--volumes",
    is_flag=True,
    help="Also remove the stack's volumes and their files on all nodes, once its tasks have ended.",
)
@click.option(
    "-f",
    "--force",
    is_flag=True,
    help="Do not ask. Ignore missing stacks, and old copies of volumes on nodes that are down.",
)
@click.option("-y", "--yes", is_flag=True, help="Do not ask before removing volumes.")
@click.option("-d", "--detach", is_flag=True, help="Do not wait until the tasks have ended.")
@timeout_option
@ignored_flags("--remove-orphans")
@click.argument("names", metavar="STACK...", nargs=-1, required=True)
@pass_client
def remove(
    client: Client,
    /,
    volumes: bool,
    force: bool,
    yes: bool,
    detach: bool,
    timeout: int,
    names: tuple[str, ...],
) -> None:
    """Remove stacks and all their objects, except volumes.

    Returns when the tasks have ended, but waits for no node that is down.

    The stored variables stay as long as the volumes. --volumes asks for confirmation on a terminal.
    It keeps external volumes, and those that other services use. If it cannot remove one, the exit
    code is 1; repeat the command later to finish.
    """
    from cli.commands.stacks import stack_removal

    if volumes and detach:
        raise click.UsageError(
            "--volumes has to wait until the tasks have ended; leave out --detach"
        )
    client.require_shoal_daemon()
    stack_removal.check_names(client, names)
    if timeout:
        stack_removal.check_timeout(client, names, timeout)
    act: stack_removal.Removal = stack_removal.remove_keeping_volumes
    if volumes:
        act = functools.partial(stack_removal.remove_with_volumes, is_confirmed=yes, force=force)
    if force:
        act = functools.partial(stack_removal.remove_if_present, act)
    for_each_ref(names, functools.partial(act, client), say=None)
    if not (detach or volumes):  # only now, so that the stacks stop at the same time
        stack_removal.wait_ended(client, *names)


def _services(client: Client, name: str, wanted: tuple[str, ...] = ()) -> list["Service"]:
    """Return the services of a stack that match the filters.

    Raises ApiError if the stack is missing.
    """
    client.get(f"/shoal/stacks/{name}")
    filters = flag_types.parse_filters(wanted) or {}
    filters["label"] = [*filters.get("label", ()), f"{extension_labels.STACK}={name}"]
    return list(client.get("/services", filters=filters, status=True))
