"""Implements `shoal node upgrade`, which installs this command's release on nodes through SSH."""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import shlex
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click

from cli.client.client import Client
from cli.client.errors import CliError
from cli.commands.cluster.node_add import ask_password, machine_names, package_option
from cli.flags.flag_types import DURATION
from cli.output.command_helpers import pass_client
from common import trial_cluster
from common.version import VERSION

if TYPE_CHECKING:
    from cli.machines.upgrader import NodeUpgrader


@click.command()
@click.option(
    "--dry-run", is_flag=True, help="Change nothing; examine the machines, and show the plan."
)
@package_option(
    help=(
        "Shoal's .deb; one for each architecture and release (default: built from this command's "
        "code, and releases in between from its clone)."
    ),
)
@click.option(
    "--backup-dir",
    metavar="DIRECTORY",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Directory for the backup of the cluster's state (default: ~/.local/state/shoal).",
)
@click.option(
    "--allow-downgrade",
    is_flag=True,
    help="Also install on nodes that have a later commit of the same release.",
)
@click.option(
    "--timeout",
    type=DURATION,
    default="5m",
    show_default=True,
    help="Stop if a node is not back this long after its installation; 0 waits without a limit.",
)
@click.argument("machines", metavar="[[USER@]HOST[:PORT]]...", nargs=-1)
@pass_client
def upgrade(
    client: Client,
    /,
    dry_run: bool,
    packages: tuple[Path, ...],
    backup_dir: Path | None,
    allow_downgrade: bool,
    timeout: int,
    machines: tuple[str, ...],
) -> None:
    """Upgrade the nodes to this command's release, over SSH.

    Examines all machines and backs up the cluster's state. Then one node after the other gets the
    package, while its containers keep running: followers, the leader, workers. An older cluster
    passes through each release in between. The command stops at the first node that does not
    return. After an error or Ctrl-C, run it again to continue. Within a release, it installs only
    on nodes whose code differs.

    Without machines, it upgrades all nodes: it logs in to the ssh:// hosts of SHOAL_HOST, and as
    the same user, or else as root, at the addresses of the other nodes. USER is root, or may use
    sudo.
    """
    # Imported here, because the other commands of `shoal node` should start quickly.
    from cli.client.ssh import parse_ssh_url
    from cli.machines import restart_hold
    from cli.machines.release_packages import ReleasePackages, find_clone
    from cli.machines.ssh_session import SshSession
    from cli.machines.upgrader import NodeUpgrader, UpgradeOptions

    names = machine_names(machines)
    if not names and client.host == trial_cluster.host():
        raise CliError(
            "the trial cluster gets this command's release from `shoal dev stop` and "
            "`shoal dev start`. For another cluster, set SHOAL_HOST=ssh://USER@MANAGER"
        )
    backup_dir = backup_dir or _default_backup_directory()
    if not dry_run and not _can_write(backup_dir):
        raise CliError(f"cannot write the backup to {backup_dir.resolve()}; give --backup-dir")
    options = UpgradeOptions(
        packages=ReleasePackages(packages, find_clone()),
        backup_directory=backup_dir.resolve(),
        timeout_s=timeout / 1e9 or math.inf,
        shows_key=sys.stdout.isatty(),
        allows_downgrade=allow_downgrade,
    )
    upgrader = NodeUpgrader(options=options, client=client, say=click.echo)
    with tempfile.TemporaryDirectory(prefix="shoal-") as sockets, contextlib.ExitStack() as stack:
        numbers = itertools.count()

        def examine(name: str) -> None:
            control = Path(sockets, str(next(numbers)))
            destination = parse_ssh_url(f"ssh://{name}")
            login = SshSession(
                name=name, destination=destination, control=control, note=client.note
            )
            stack.callback(login.close)
            login.open(ask_password)
            upgrader.examine(login)

        try:
            if names:
                _examine_each(names, examine)
            else:
                _examine_all(client, upgrader, examine)
            upgrader.plan()
        except CliError as error:
            raise CliError(f"{error}\nNothing was changed.") from error
        if dry_run:
            click.echo("Nothing was changed.")
            return
        try:
            upgrader.apply()
        except KeyboardInterrupt:
            click.echo(
                "\nInterrupted. An installation that has begun ends by itself, and its node keeps "
                f"its tasks if it is back within {restart_hold.limit_s(options.timeout_s):g} s. "
                "Run this command again to continue.",
                err=True,
            )
            raise


def _default_backup_directory() -> Path:
    """Avoid the current directory if possible: a project's next build would copy the backup."""
    state = Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state"), "shoal")
    return state if state.is_absolute() and _can_write(state) else Path()


def _can_write(directory: Path) -> bool:
    """Whether `directory` can be written to, or be created."""
    existing = next(filter(os.path.exists, (directory, *directory.parents)), directory)
    return os.path.isdir(existing) and os.access(existing, os.W_OK)


def _examine_all(client: Client, upgrader: NodeUpgrader, examine: Callable[[str], None]) -> None:
    """Examine the hosts of `client`, and then the other nodes."""
    hosts = (host for host in client.hosts if host.startswith("ssh://"))
    names = [host.removeprefix("ssh://").partition("/")[0] for host in hosts]
    _examine_each(names, examine)
    user, at, _ = names[0].rpartition("@") if names else ("root", "@", "")
    due = []
    for node in upgrader.unexamined():
        name = f"{user}{at}{node.address}"
        if node.needs(VERSION) or not node.is_working:
            due.append(name)
            continue
        try:
            examine(name)
            names.append(name)
        except CliError as error:  # it works, and has this release, so it holds no other node up
            click.echo(f"warning: {node.name} is left out; name it as ssh reaches it: {error}")
    _examine_each(due, examine, earlier=names)


def _examine_each(
    names: Sequence[str], examine: Callable[[str], None], earlier: Sequence[str] = ()
) -> None:
    errors, reached = [], list(earlier)
    for name in names:  # one after the other, because ssh and sudo may ask questions
        try:
            examine(name)
            reached.append(name)
        except CliError as error:
            errors.append(str(error))
    if not errors:
        return
    errors.append("Name each machine as ssh reaches it, with a user who is root or may use sudo.")
    if reached:
        command = f"shoal node upgrade {shlex.join(reached)}"
        errors.append(f"A machine that is down can follow later; to go on without it: {command}")
    raise CliError("\n".join(errors))
