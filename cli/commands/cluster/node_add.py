"""Implements `shoal node add`, which installs and joins machines through SSH."""

import contextlib
import functools
import sys
import tempfile
from pathlib import Path

import click

from cli.client.client import Client
from cli.client.errors import CliError
from cli.flags.yes import is_yes_given, yes_option
from cli.output.command_helpers import pass_client
from common import trial_cluster

_MACHINES_MAX = 50

package_option = functools.partial(
    click.option,
    "--package",
    "packages",
    multiple=True,
    metavar="FILE",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
)


@click.command()
@click.option(
    "--new-cluster",
    is_flag=True,
    help="Create a cluster. Its managers are the first three machines, or the first one of two.",
)
@click.option(
    "--restore",
    "kit_file",
    metavar="KIT",
    help=(
        "With --new-cluster: bring back a lost cluster with its volumes and built images, from the "
        "backups that this recovery kit opens."
    ),
)
@click.option(
    "--restore-version",
    "versions",
    multiple=True,
    metavar="[NAME=]VERSION",
    help=(
        "Restore this version, or the newest one of this date; with NAME, only for that volume, or "
        "for /cluster (default: latest)."
    ),
)
@click.option(
    "--drill",
    is_flag=True,
    help=(
        "With --restore: practise while the original runs. The copy has no backups, alerts, "
        "heartbeats, certificate orders or scheduled jobs."
    ),
)
@click.option("--manager", is_flag=True, help="Make all these machines managers.")
@click.option(
    "--dry-run", is_flag=True, help="Change nothing; examine the machines, and show the plan."
)
@package_option(
    help="Shoal's .deb; one for each architecture (default: built from this command's code)."
)
@click.option(
    "--advertise-addr",
    "advertise",
    multiple=True,
    metavar="ADDR",
    help=(
        "Address or interface at which other nodes reach a machine; one for each machine, or one "
        "interface for all (default: detected)."
    ),
)
@yes_option("Do not ask before firewall rules are added for the other nodes.")
@click.argument("machines", metavar="[USER@]HOST[:PORT]...", nargs=-1, required=True)
@pass_client
def add(
    client: Client,
    /,
    new_cluster: bool,
    kit_file: str | None,
    versions: tuple[str, ...],
    drill: bool,
    manager: bool,
    dry_run: bool,
    packages: tuple[Path, ...],
    advertise: tuple[str, ...],
    machines: tuple[str, ...],
) -> None:
    """Install Shoal on machines over SSH, and add them as nodes.

    USER is root, or may use sudo. All machines are examined before one is changed. The command
    succeeds only if full-size packets pass the overlay between each machine and all other nodes.
    After an error or Ctrl-C, run it again to continue.
    """
    # Imported here, because the other commands of `shoal node` should start quickly.
    from cli.backups.recovery_kit import read_kit
    from cli.client.ssh import parse_ssh_url
    from cli.machines.cluster_restore import ClusterRestore
    from cli.machines.provisioner import NodeAddOptions, NodeProvisioner
    from cli.machines.ssh_session import SshSession

    if kit_file is not None and not new_cluster:
        raise click.UsageError(
            "--restore needs --new-cluster; in a cluster that runs, use `shoal backup restore`"
        )
    if versions and kit_file is None:
        raise click.UsageError("--restore-version needs --restore")
    if drill and kit_file is None:
        raise click.UsageError("--drill needs --restore")
    restoring = None if kit_file is None else ClusterRestore(read_kit(kit_file), versions, drill)
    names = machine_names(machines)
    _check(names, advertise)
    advertise *= len(names) if len(advertise) == 1 else 1
    destinations = [parse_ssh_url(f"ssh://{name}") for name in names]
    if not new_cluster:
        _check_manager(client)
    with tempfile.TemporaryDirectory(prefix="shoal-") as sockets, contextlib.ExitStack() as stack:
        logins = [
            SshSession(
                name=name,
                destination=destination,
                control=Path(sockets, str(number)),
                note=client.note,
            )
            for number, (name, destination) in enumerate(zip(names, destinations, strict=True))
        ]
        options = NodeAddOptions(new_cluster, manager, packages, advertise, restoring)
        adding = NodeProvisioner(
            logins=logins, options=options, client=client, say=click.echo, confirm=_confirm
        )
        try:
            for login in logins:  # one after the other, because ssh and sudo may ask questions
                stack.callback(login.close)
                login.open(ask_password)
            adding.plan()
            if dry_run:
                adding.check_backup_access()
        except CliError as error:
            raise CliError(f"{error}\nNothing was changed.") from error
        if dry_run:
            click.echo("Nothing was changed.")
            return
        try:
            adding.apply()
        except CliError as error:
            error.args = (f"{error}\nThen run this command again; it continues from here.",)
            raise
        except KeyboardInterrupt:
            click.echo("\nInterrupted. Run this command again to continue.", err=True)
            raise
    if new_cluster:
        hosts = ",".join(f"ssh://{name}" for name in adding.planned_managers)
        click.echo(f"\nTo use the cluster: export SHOAL_HOST={hosts}")


def machine_names(machines: tuple[str, ...]) -> list[str]:
    """Return the arguments as [USER@]HOST[:PORT]. Raises UsageError."""
    names = [name.removeprefix("ssh://") for name in machines]
    for name in names:
        if "/" in name or not name.isprintable() or " " in name:
            raise click.UsageError(f"{name!r} is not a machine: write [USER@]HOST[:PORT]")
        if names.count(name) > 1:
            raise click.UsageError(f"{name} is given twice")
    return names


def _check(names: list[str], advertise: tuple[str, ...]) -> None:
    if len(names) > _MACHINES_MAX:
        raise click.UsageError(f"give at most {_MACHINES_MAX} machines at a time")
    if len(advertise) not in (0, 1, len(names)):
        raise click.UsageError(
            f"--advertise-addr is given {len(advertise)} times for {len(names)} machines: give it "
            "once for each, or once with an interface"
        )


def _check_manager(client: Client) -> None:
    remedy = "To create a cluster, add --new-cluster; to use one, set SHOAL_HOST=ssh://USER@MANAGER"
    if client.host == trial_cluster.host():
        raise CliError(f"other machines cannot join the trial cluster.\n{remedy}")
    try:
        client.require_shoal_daemon()
        is_manager = client.get("/info")["Swarm"]["ControlAvailable"]
    except CliError as error:
        raise CliError(f"{error}\n{remedy}") from error
    if not is_manager:
        raise CliError(f"the daemon at {client.host} is not a manager.\n{remedy}")


def ask_password(question: str) -> str:
    if sys.stdin.isatty():
        return str(click.prompt(question, hide_input=True, err=True))
    if line := sys.stdin.readline():
        return line.rstrip("\r\n")
    raise CliError(f"{question} is needed: use a terminal, or send it on standard input")


def _confirm(question: str) -> bool:
    """Ask the user. Without any input, as in a script, the answer is no."""
    if is_yes_given():
        click.echo(f"{question} yes", err=True)
        return True
    click.echo(f"{question} [y/N]: ", nl=not sys.stdin.isatty(), err=True)
    return sys.stdin.readline().strip().lower() in ("y", "yes")
