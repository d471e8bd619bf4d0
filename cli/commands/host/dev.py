"""Defines `shoal dev`, which runs a trial cluster on this computer."""

import getpass
import os
import shlex
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import click

from cli.client import trial_control
from cli.client.errors import CliError
from cli.client.hosts import default_host
from cli.output import format as fmt
from cli.waiting.trial_addresses import show_ports
from common import trial_cluster

_CODE = Path(__file__).resolve().parents[3]
_LAB = (sys.executable, "-m", "lab.dev")
_OWN_SETTINGS = ("hostname", "hosts", "state_dir", "run_dir", "cgroup_root", "cgroup_parent")

_machines_argument = click.argument("names", metavar="[MACHINE]...", nargs=-1)


@click.group()
def dev() -> None:
    """Run a trial cluster on this computer, without root."""


@dev.command()
@click.option(
    "--machines",
    type=click.IntRange(1, 20),
    metavar="NUMBER",
    help="Number of machines, of which the first three are managers (default: 3, or as before).",
)
@click.option(
    "--config",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Replace the settings of all daemons, as in shoald.toml (default: as before).",
)
def up(machines: int | None, config: Path | None) -> None:
    """Create the trial cluster, or start it again.

    Its machines are namespaces of your user. They use this computer's network, and their published
    ports and routes answer at 127.0.0.1. It is not meant for production.
    """
    _check_computer()
    _start(config, Count=machines, Settings=_read_settings(config) if config else None)
    host, variable = default_host()
    export = f"export SHOAL_HOST={shlex.quote(trial_cluster.host())}"
    if host == trial_cluster.host():
        click.echo("The trial cluster runs, and `shoal` uses it. Try: shoal node ls")
    else:
        reason = f"{variable} is set" if variable else "this computer has a daemon of its own"
        click.echo(f"The trial cluster runs, but {reason}. To use it: {export}")
    if _ends_at_logout():
        click.echo("It stops when you log out, unless you run: loginctl enable-linger")


@dev.command()
@_machines_argument
def start(names: tuple[str, ...]) -> None:
    """Start stopped machines (default: all)."""
    _require_cluster()
    _start(None, Names=names)


@dev.command()
@_machines_argument
def stop(names: tuple[str, ...]) -> None:
    """Shut machines down (default: all), and keep their data."""
    _require_cluster()
    try:
        state = trial_control.ask("stop", Names=names)
    except (CliError, OSError) as error:
        if names:
            raise
        click.echo(f"WARNING: the machines are switched off without a shutdown: {error}", err=True)
        state = None
    if state and any(machine["IsRunning"] for machine in state["Machines"]):
        _show(state)
        return
    _run_lab("kill")
    _show_stopped()


@dev.command()
def status() -> None:
    """Show the machines, and the addresses of published ports."""
    _require_cluster()
    if state := trial_control.ask("status"):
        _show(state)
    else:
        _show_stopped()


@dev.command()
def rm() -> None:
    """Delete the trial cluster, with its images and volumes."""
    _check_computer()
    has_existed = trial_cluster.exists()
    if has_existed:
        click.echo("Deleting the trial cluster. With large images, this takes a while.", err=True)
    _run_lab("remove")
    click.echo("The trial cluster is deleted." if has_existed else "There is no trial cluster.")


@dev.command()
def demo() -> None:
    """Show an update under load, and lost machines.

    The demo has three machines of its own, and removes them at its end. It needs no network.
    """
    _check_computer()
    os.chdir(_CODE)
    os.execv(sys.executable, [*_LAB, "demo"])  # after Ctrl-C, the shell waits for its cleanup


def _check_computer() -> None:
    if sys.platform != "linux":
        raise CliError(
            "a trial cluster needs Linux. Install Shoal in a virtual machine, such as Lima's: "
            "brew install lima && limactl start && lima"
        )
    host = click.get_current_context().find_root().params.get("host")
    if host and host != trial_cluster.host():
        raise CliError(f"`shoal dev` works on this computer, not on {host}: leave out -H")


def _require_cluster() -> None:
    _check_computer()
    if not trial_cluster.exists():
        raise CliError("there is no trial cluster; create one with: shoal dev up")


def _read_settings(path: Path) -> dict[str, Any]:
    from common.config import load_config
    from common.errors import ShoalError

    try:
        load_config(path)
    except ShoalError as error:
        raise CliError(str(error)) from error
    settings = tomllib.loads(path.read_text(encoding="utf-8-sig"))
    if own := [name for name in _OWN_SETTINGS if name in settings]:
        raise CliError(f"{path}: remove {', '.join(own)}, which the trial cluster sets itself")
    return settings


def _start(config: Path | None, **fields: object) -> None:
    _run_lab("launch", *([str(config.absolute())] if config else []))
    state = trial_control.ask("start", **fields)
    if state is None:
        raise CliError("the trial cluster was stopped meanwhile; run: shoal dev start")
    _show(state)


def _run_lab(*step: str) -> None:
    if subprocess.run([*_LAB, *step], cwd=_CODE, check=False).returncode != 0:
        raise click.exceptions.Exit(1)  # it has printed its error


def _show(state: dict[str, Any]) -> None:
    machines = state["Machines"]
    click.echo(fmt.table(("MACHINE", "STATE"), [(m["Name"], _state_of(m)) for m in machines]))
    show_ports(state["Ports"])
    linked = state.get("Socket")  # a supervisor of 0.8.0 does not say
    if linked and linked != (first := machines[0]["Name"]):
        click.echo(
            f"The socket now leads to {linked}. What `docker compose` and `run` have made on "
            f"{first} stays there, and shows again when {first} runs as a manager."
        )


def _state_of(machine: dict[str, Any]) -> str:
    if not machine["IsRunning"]:
        return "stopped"
    if machine.get("HasDaemon", True):
        return "running"
    log = Path(trial_cluster.directory(), trial_cluster.CLUSTER, machine["Name"], "daemon.log")
    return f"restarting its daemon; see {log}"


def _show_stopped() -> None:
    if Path(trial_cluster.directory(), trial_cluster.DESCRIPTION).exists():
        click.echo("The trial cluster is stopped, and keeps its data. To go on: shoal dev start")
    else:
        click.echo(
            "The trial cluster has no machines: it is only partly created or deleted. To finish "
            "that, run `shoal dev up` or `shoal dev rm`."
        )


def _ends_at_logout() -> bool:
    """Whether closing this terminal may end the user's last session, and so the user's systemd."""
    if "SSH_CONNECTION" not in os.environ or os.geteuid() == 0:
        return False
    lingers = os.path.exists(f"/var/lib/systemd/linger/{getpass.getuser()}")
    return os.path.isdir("/run/systemd/system") and not lingers
