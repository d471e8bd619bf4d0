"""Implements `shoal migrate`, which moves stacks from Docker to Shoal, and back."""

import contextlib
import fcntl
import os
from collections.abc import Iterator
from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import ApiError, CliError
from cli.client.hosts import DEFAULT_HOST
from cli.commands.host.require_linux import require_linux
from cli.flags.flag_types import DURATION
from cli.output import format as fmt
from cli.output.command_helpers import pass_client
from common import trial_cluster

_docker_option = click.option(
    "--docker",
    "socket",
    default="/var/run/docker.sock",
    show_default=True,
    metavar="PATH",
    help="Socket of this machine's Docker.",
)
_timeout_option = click.option(
    "--timeout",
    type=DURATION,
    default=600 * fmt.SECOND_NS,
    metavar="DURATION",
    help="Give up if a step takes longer, with exit code 1 (default: 10m; 0: no limit).",
)


@click.group()
def migrate() -> None:
    """Move stacks from Docker to Shoal, and back.

    Run these commands as root on a machine that has both. A STACK is a stack of Docker's swarm, a
    service without a stack, or a compose project of this machine. Nothing of Docker's is deleted.
    """


@migrate.command()
@_docker_option
@click.argument("stacks", metavar="[STACK]...", nargs=-1)
@pass_client
def plan(client: Client, socket: str, stacks: tuple[str, ...]) -> None:
    """Show what a move would do, and change nothing.

    Lists the services of the stacks (default: all) with the expected downtime of each, what will
    be different, and what cannot move. The exit code is 1 if something cannot move.
    """
    from cli.migrate import plan as plans
    from cli.migrate.state_reader import StateReader

    docker, _ = _connect(client, socket)
    found = plans.plan_migration(client, StateReader(docker, client).read_state(), stacks)
    headings = ("STACK", "SERVICE", "RUNS IN", "DOWNTIME")
    fmt.show_list(headings, found.rows, (), quiet=False, output="table", below=("DOWNTIME",))
    for line in found.notes:
        click.echo(f"Note: {line}")
    if found.errors:
        raise CliError("\nError: ".join(found.errors))


@migrate.command()
@_docker_option
@pass_client
def node(client: Client, socket: str) -> None:
    """Take over the images and volumes of this machine.

    Run it on each node before a move. Images are copied. Volumes are used where they are, and a
    container in Docker keeps `docker volume prune` from deleting them.
    """
    from cli.migrate.import_from_docker import import_images_and_volumes

    with _alone(client, socket) as docker:
        if problems := import_images_and_volumes(docker, client, click.echo):
            raise CliError("\nError: ".join(problems))


@migrate.command()
@_docker_option
@_timeout_option
@click.option(
    "--with-registry-auth",
    is_flag=True,
    help="Let the nodes use your registry credentials to pull the images.",
)
@click.argument("stacks", metavar="STACK...", nargs=-1, required=True)
@pass_client
def move(
    client: Client, socket: str, timeout: int, with_registry_auth: bool, stacks: tuple[str, ...]
) -> None:
    """Move stacks to Shoal, and stop them in Docker.

    Services with volumes stop in Docker before they start in Shoal. The others start first, and
    take over their published ports. If the command is interrupted, repeat it.
    """
    from cli.migrate.runner import MigrationRunner

    with _alone(client, socket) as docker:
        driver = MigrationRunner(
            docker, client, click.echo, _seconds(timeout), with_login=with_registry_auth
        )
        driver.move_to_shoal(stacks)
    click.echo(f"Moved; `shoal migrate back {' '.join(stacks)}` undoes it")


@migrate.command()
@_docker_option
@_timeout_option
@click.argument("stacks", metavar="STACK...", nargs=-1, required=True)
@pass_client
def back(client: Client, socket: str, timeout: int, stacks: tuple[str, ...]) -> None:
    """Start stacks in Docker again, and remove them from Shoal.

    The services get the settings that they had in Docker, and the present files of their volumes.
    This also undoes a move that was interrupted. If the command is interrupted, repeat it.
    """
    from cli.migrate.runner import MigrationRunner

    with _alone(client, socket) as docker:
        MigrationRunner(docker, client, click.echo, _seconds(timeout)).move_to_docker(stacks)
    click.echo("Back in Docker")


def _seconds(timeout_ns: int) -> float:
    return timeout_ns / fmt.SECOND_NS or float("inf")


def _connect(shoal: Client, socket: str) -> tuple[Client, dict[str, Any]]:
    """Return a client for Docker, and Docker's info. Raises CliError if the two are mixed up."""
    shoal.require_shoal_daemon()
    docker = Client(f"unix://{socket.removeprefix('unix://')}")
    try:
        version = docker.get("/version")
    except CliError as error:
        why = error if isinstance(error, ApiError) else error.__cause__
        raise CliError(
            f"cannot reach Docker at {socket} ({why}): start it, or name its socket with --docker"
        ) from error
    if (version.get("Platform") or {}).get("Name") == "Shoal":
        raise CliError(f"{socket} is Shoal's socket: name Docker's with --docker")
    return docker, docker.get("/info")


@contextlib.contextmanager
def _alone(shoal: Client, socket: str) -> Iterator[Client]:
    """Give a client for Docker, and keep other such commands on this machine from running."""
    require_linux("migrate")
    if not shoal.host.startswith("unix://"):  # that node would be taken for the one with the files
        raise CliError(
            f"`shoal migrate` works on the machine where it runs, not on {shoal.host}: name this "
            f"machine's daemon, as in: shoal -H {DEFAULT_HOST} migrate …"
        )
    if shoal.host == trial_cluster.host():
        raise CliError(
            "`shoal migrate` does not work with the trial cluster, which `shoal dev rm` deletes. "
            "To try a project there, run in its directory: shoal stack deploy"
        )
    if os.geteuid():
        raise CliError("this command reads Docker's files: run it as root")
    docker, info = _connect(shoal, socket)
    lock = os.open(info["DockerRootDir"], os.O_RDONLY | os.O_DIRECTORY)
    try:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise CliError("another `shoal migrate` runs on this machine: wait for it") from None
        yield docker
    finally:
        os.close(lock)
