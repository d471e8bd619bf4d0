"""Implements `shoal container`, which manages the containers of this node."""

import contextlib
import os
import sys
from typing import Any

import click

from cli.client.client import Client
from cli.client.terminal import (
    OutputPrinter,
    detach_keys_option,
    exec_exit_code,
    forward_resizes,
    raw_terminal,
    relay_terminal,
)
from cli.commands.lazy_loading import LazyCommands
from cli.flags import flag_types
from cli.flags.exec_options import exec_options
from cli.flags.resolve_image import short_image_name
from cli.output import format as fmt
from cli.output.command_helpers import (
    CONTAINER,
    for_each_ref,
    inspect_each,
    list_options,
    pass_client,
    template_option,
)
from cli.output.logs import log_options, parse_timestamp, show_container_logs

_MODULES = {
    "container_run": "run create start attach",
    "container_lifecycle": "stop restart kill pause unpause wait rename port update",
    "container_stats": "top stats",
    "container_files": "cp diff export commit",
}
_ELSEWHERE = {
    name: f"containers.{module}" for module, names in _MODULES.items() for name in names.split()
}


@click.group(commands=LazyCommands("container", {**_ELSEWHERE, "prune": "host.prune:containers"}))
def container() -> None:
    """Run, show, change and stop containers of this node."""


@container.command("ls")
@click.option("-a", "--all", "everything", is_flag=True, help="List stopped containers, too.")
@click.option(
    "-n",
    "--last",
    type=int,
    default=-1,
    help="List only this number of containers, the newest ones, running or not.",
)
@click.option(
    "-l", "--latest", is_flag=True, help="List only the newest container, running or not."
)
@click.option(
    "-s", "--size", is_flag=True, help="Show how much disk space the files of the containers use."
)
@click.option("--no-trunc", is_flag=True, help="Show ids and commands in full.")
@list_options
@pass_client
def list_containers(
    client: Client,
    everything: bool,
    last: int,
    latest: bool,
    size: bool,
    no_trunc: bool,
    wanted: tuple[str, ...],
    quiet: bool,
    output: str,
) -> None:
    """List the containers of this node."""
    with_size = size or ".Size" in output
    containers: list[dict[str, Any]] = client.get(
        "/containers/json",
        all=everything,
        limit=1 if latest else last if last > 0 else None,
        size=with_size,
        filters=flag_types.parse_filters(wanted),
    )
    headings = ["CONTAINER ID", "IMAGE", "COMMAND", "CREATED", "STATUS", "PORTS", "NAMES"]
    rows = [_row(item, whole=no_trunc) for item in containers]
    if "{{" in output:
        containers = [item | _named(item) for item in containers]
    if with_size:
        headings.append("SIZE")
        rows = [(*row, _size(item)) for row, item in zip(rows, containers, strict=True)]
    fmt.show_list(headings, rows, containers, quiet=quiet, output=output, whole=no_trunc)


@container.command()
@template_option
@click.option("-s", "--size", is_flag=True, help="Show how much disk space the files use, too.")
@click.argument("containers", type=CONTAINER, nargs=-1, required=True)
@pass_client
def inspect(client: Client, output: str, size: bool, containers: tuple[str, ...]) -> None:
    """Show all details of containers."""
    inspect_each(containers, lambda ref: client.get(f"/containers/{ref}/json", size=size), output)


@container.command()
@log_options
@click.option(
    "--details",
    is_flag=True,
    help="Before each line, print the labels and variables that --log-opt selects.",
)
@click.argument("ref", type=CONTAINER, metavar="CONTAINER")
@pass_client
def logs(
    client: Client,
    follow: bool,
    tail: str,
    timestamps: bool,
    since: str,
    until: str,
    details: bool,
    ref: str,
) -> None:
    """Show the output of a container."""
    found = client.get(f"/containers/{ref}/json")
    query: dict[str, object] = {
        "stdout": True,
        "stderr": True,
        "follow": follow,
        "restarts": follow,
        "tail": tail,
        "timestamps": timestamps,
        "since": parse_timestamp(since, "--since"),
        "until": parse_timestamp(until, "--until"),
        "details": details,
    }
    show_container_logs(client, found["Id"], tty=found["Config"]["Tty"], query=query)


@container.command("exec", context_settings={"allow_interspersed_args": False})
@exec_options
@click.option(
    "--env-file",
    multiple=True,
    metavar="FILE",
    help="Read environment variables from FILE, one NAME=VALUE on each line.",
)
@click.option(
    "--privileged", is_flag=True, help="Give the command all privileges of root on this machine."
)
@detach_keys_option
@click.argument("ref", type=CONTAINER, metavar="CONTAINER")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@pass_client
def exec_in_container(
    client: Client,
    interactive: bool,
    tty: bool,
    detach: bool,
    env: tuple[str, ...],
    env_file: tuple[str, ...],
    privileged: bool,
    keys: str,
    user: str,
    workdir: str,
    ref: str,
    command: tuple[str, ...],
) -> int:
    """Run a command in a running container.

    Exits with the exit code of the command, or with 0 if the command still runs.
    """
    if tty and interactive and not detach and not sys.stdin.isatty():
        raise click.UsageError("standard input is not a terminal: leave out --tty")
    created = client.post(
        f"/containers/{ref}/exec",
        {
            "AttachStdin": interactive,
            "AttachStdout": not detach,
            "AttachStderr": not detach,
            "Tty": tty,
            "Privileged": privileged,
            "DetachKeys": keys,
            "Env": flag_types.parse_environment(env, env_file, dict(os.environ)),
            "User": user,
            "WorkingDir": workdir,
            "Cmd": list(command),
        },
    )
    exec_id = created["Id"]
    if detach:
        client.post(f"/exec/{exec_id}/start", {"Detach": True, "Tty": tty})
        return 0
    raw, started = client.hijack(f"/exec/{exec_id}/start", {"Detach": False, "Tty": tty})
    if tty and sys.stdout.isatty():
        forward_resizes(client, f"/exec/{exec_id}/resize")
    output = OutputPrinter(tty)
    with contextlib.closing(raw), raw_terminal(tty and interactive):
        has_left = relay_terminal(
            raw, started, stdin=interactive, is_tty=tty, keys=keys, output=output
        )
    return exec_exit_code(client.get(f"/exec/{exec_id}/json"), output.size, has_left=has_left)


@container.command("rm")
@click.option("-f", "--force", is_flag=True, help="Kill and remove running containers, too.")
@click.option(
    "-v", "--volumes", is_flag=True, help="Remove the unnamed volumes of the containers, too."
)
@click.argument("containers", type=CONTAINER, nargs=-1, required=True)
@pass_client
def remove(client: Client, force: bool, volumes: bool, containers: tuple[str, ...]) -> None:
    """Remove containers."""
    for_each_ref(
        containers,
        lambda ref: client.call(
            "DELETE", f"/containers/{ref}", query={"force": force, "v": volumes}, patient=volumes
        ),
        may_lack=force,
    )


def _row(item: dict[str, Any], *, whole: bool) -> tuple[str, ...]:
    command = item["Command"]
    return (
        item["Id"] if whole else fmt.short_id(item["Id"]),
        item["Image"] if whole else short_image_name(item["Image"]),
        f'"{command[:19]}…"' if len(command) > 20 and not whole else f'"{command}"',
        f"{fmt.time_since(item['Created'])} ago",
        item["Status"],
        ", ".join(_port(port) for port in item.get("Ports") or []),
        ",".join(name.lstrip("/") for name in item["Names"]),
    )


def _named(item: dict[str, Any]) -> dict[str, Any]:
    """Return the fields for --format templates that are not columns of the table, as in Docker."""
    mounts = item["Mounts"] or []
    return {
        "Networks": ",".join(item["NetworkSettings"]["Networks"] or {}),
        "Mounts": ",".join(mount.get("Name") or mount.get("Source", "") for mount in mounts),
        "LocalVolumes": sum(mount.get("Driver") == "local" for mount in mounts),
    }


def _size(item: dict[str, Any]) -> str:
    """Return the size of a container's own files, and the size including its image."""
    return f"{fmt.human_size(item['SizeRw'])} (virtual {fmt.human_size(item['SizeRootFs'])})"


def _port(port: dict[str, Any]) -> str:
    inner = f"{port['PrivatePort']}/{port['Type']}"
    if "PublicPort" not in port:
        return inner
    return f"{port.get('IP') or '0.0.0.0'}:{port['PublicPort']}->{inner}"
