"""Implements `shoal build`, which builds an image from a Dockerfile."""

import contextlib
import json
import os
import re
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

import click

from cli.client.client import Client
from cli.client.errors import CliError
from cli.client.registry_auth import registry_config_header
from cli.commands.images import build_caches, build_context
from cli.flags import flag_types
from cli.flags.option_groups import GroupedCommand, option_group
from cli.output.command_helpers import pass_client
from cli.output.sanitize_terminal import print_unfiltered

F = TypeVar("F", bound=Callable[..., Any])
_STEP = re.compile(r"Step (\d+/\d+) : (.*)", re.DOTALL)
_COLOURS = re.compile(r"\x1b\[[0-9;]*m")
_QUICK_S = 0.05  # steps that take less than this many seconds are printed without their duration


# Limits for RUN commands: flag -> (parameter of the API, type of the value).
_LIMITS: dict[str, tuple[str, click.ParamType[Any]]] = {
    "memory": ("memory", flag_types.SIZE),
    "memory_swap": ("memswap", flag_types.SWAP),
    "shm_size": ("shmsize", flag_types.SIZE),
    "cpu_shares": ("cpushares", click.INT),
    "cpu_period": ("cpuperiod", click.INT),
    "cpu_quota": ("cpuquota", click.INT),
    "cpuset_cpus": ("cpusetcpus", click.STRING),
    "cpuset_mems": ("cpusetmems", click.STRING),
    "cgroup_parent": ("cgroupparent", click.STRING),
}
_SHORT = {"memory": "-m", "cpu_shares": "-c"}


_LIMIT_HELP = {
    "memory": "Memory that a RUN command can use at most, such as 512m.",
    "memory_swap": "Memory and swap together that a RUN command can use at most (-1: no limit).",
    "shm_size": "Size of /dev/shm for RUN commands, such as 128m (default: 64m).",
    "cpu_shares": "Weight for CPU time among containers, if CPUs are busy (default: 1024).",
    "cpu_period": "Period for --cpu-quota, in microseconds (default: 100000).",
    "cpu_quota": "CPU time that a RUN command can use in each period, in microseconds.",
    "cpuset_cpus": "CPUs on which RUN commands may run, such as 0-3 or 0,1.",
    "cpuset_mems": "NUMA nodes whose memory RUN commands may use, such as 0,1.",
    "cgroup_parent": "Cgroup in which the cgroups of RUN commands are created.",
}


def _limit_options(command: F) -> F:
    """Add the options that limit RUN commands."""
    command = click.option(
        "--security-opt",
        multiple=True,
        metavar="seccomp=FILE",
        help="Seccomp profile for RUN commands, or seccomp=unconfined for none.",
    )(command)
    command = click.option(
        "--ulimit",
        multiple=True,
        metavar="NAME=SOFT[:HARD]",
        help="Set a ulimit for RUN commands, such as nofile=1024:2048.",
    )(command)
    for flag, (_, kind) in reversed(_LIMITS.items()):
        names = [_SHORT[flag]] if flag in _SHORT else []
        option = f"--{flag.replace('_', '-')}"
        command = click.option(*names, option, type=kind, help=_LIMIT_HELP[flag])(command)
    return command


@click.command(cls=GroupedCommand)
@click.option(
    "-t",
    "--tag",
    "tags",
    multiple=True,
    metavar="NAME[:TAG]",
    help="Name of the new image; repeatable.",
)
@click.option(
    "-f",
    "--file",
    "dockerfile",
    default="",
    metavar="FILE|-",
    help="Dockerfile to use (default: PATH/Dockerfile; -: standard input).",
)
@click.option(
    "--build-arg",
    "arguments",
    multiple=True,
    metavar="NAME[=VALUE]",
    help="Set an ARG of the Dockerfile; NAME alone takes its value from your shell.",
)
@click.option("--target", default="", metavar="STAGE", help="Build only up to this stage.")
@click.option("--no-cache", is_flag=True, help="Run all steps again, even if nothing has changed.")
@click.option("--pull", is_flag=True, help="Look for newer versions of the base images.")
@click.option(
    "--label", "labels", multiple=True, metavar="NAME=VALUE", help="Set a label of the image."
)
@click.option(
    "--cache-from",
    multiple=True,
    metavar="IMAGE|type=local,src=DIRECTORY",
    help="Reuse unchanged steps of this image, or of a cache in a directory.",
)
@click.option(
    "--cache-to",
    multiple=True,
    metavar="type=registry,ref=IMAGE|type=local,dest=DIRECTORY",
    help="Save the results of steps for --cache-from; with mode=max, a directory gets all stages.",
)
@option_group(
    "RUN commands",
    click.option(
        "--secret",
        "secrets",
        multiple=True,
        metavar="id=NAME,src=FILE",
        help="Let RUN --mount=type=secret read this file, or a variable: id=NAME,env=VARIABLE.",
    ),
    click.option(
        "--ssh",
        "agents",
        multiple=True,
        metavar="default|NAME[=SOCKET]",
        help="Let RUN --mount=type=ssh use your SSH agent.",
    ),
    click.option(
        "--network",
        default="",
        metavar="MODE",
        help="Network of RUN commands: none, host, or the name of a network.",
    ),
    click.option(
        "--allow",
        multiple=True,
        type=click.Choice(["network.host"]),
        help="Let RUN --network=host use the machine's network.",
    ),
    click.option(
        "--add-host",
        "hosts",
        multiple=True,
        metavar="NAME:ADDRESS",
        help="Add a name to /etc/hosts of RUN commands.",
    ),
    _limit_options,
)
@click.option(
    "--platform",
    default="",
    metavar="OS/ARCH",
    help="Build for this platform (default: this machine's).",
)
# These options exist for compatibility: the containers of a build are always removed.
@click.option("--rm", is_flag=True, expose_value=False, hidden=True)
@click.option("--force-rm", is_flag=True, expose_value=False, hidden=True)
@click.option("--iidfile", metavar="FILE", help="Write the id of the image to FILE.")
@click.option("-q", "--quiet", is_flag=True, help="Print only the id of the image.")
@click.argument("path", metavar="PATH|-")
@pass_client
def build(
    client: Client, /, path: str, dockerfile: str, quiet: bool, iidfile: str | None, **given: Any
) -> int:
    """Build an image from the Dockerfile in the directory PATH.

    Files that match .dockerignore are left out. With -, a tar archive or
    a single Dockerfile is read from standard input.
    """
    stdin = sys.stdin.buffer
    if path == "-":
        context = build_context.archive_from_stream(stdin, dockerfile)
    else:
        context = build_context.archive_directory(Path(path), dockerfile, stdin)
    built: list[str] = []
    targets = build_caches.parse_cache_locations(given["cache_to"], "--cache-to")
    sources = build_caches.parse_cache_locations(given["cache_from"], "--cache-from")
    with (
        build_caches.import_caches(client, sources, built) as images,
        _session(client, given["secrets"], given["agents"]) as session,
    ):
        given["cache_from"] = images
        objects = client.stream_json(
            "POST",
            "/build",
            query={**_query(given, context.dockerfile, quiet), "session": session},
            body=context.chunks,
            content_type="application/x-tar",
            headers=registry_config_header(),
        )
        code = show_build_progress(objects, quiet=quiet, built=built)
    if code:
        return code
    build_caches.export_caches(client, targets, built)
    if iidfile is not None and built:
        try:
            Path(iidfile).write_text(built[-1], encoding="utf-8")
        except OSError as error:
            raise CliError(f"--iidfile {iidfile}: {error.strerror}") from error
    return 0


@contextlib.contextmanager
def _session(
    client: Client, secrets: tuple[str, ...], agents: tuple[str, ...]
) -> Iterator[str | None]:
    """Offer secrets and SSH agents to the daemon in a session.

    Yields the session's id, or None if there is nothing to offer.
    """
    if not secrets and not agents:
        yield None
        return
    # Imported only when needed, because the import takes long.
    from cli.commands.images import build_session

    found = build_session.read_secrets(secrets), build_session.parse_ssh_agents(agents)
    with build_session.open_session(client, *found) as id:
        yield id


def _query(given: dict[str, Any], dockerfile: str, quiet: bool) -> dict[str, object]:
    ulimits = [flag_types.parse_ulimit(text) for text in given["ulimit"]]
    return {
        "t": list(given["tags"]) or None,
        "dockerfile": dockerfile,
        "buildargs": _arguments(given["arguments"]) or None,
        "labels": flag_types.parse_key_values(given["labels"], "--label") or None,
        "cachefrom": json.dumps(given["cache_from"]) if given["cache_from"] else None,
        "target": given["target"] or None,
        "nocache": given["no_cache"],
        "pull": given["pull"],
        "networkmode": given["network"] or None,
        "allow": list(given["allow"]) or None,
        "extrahosts": list(given["hosts"]) or None,
        "ulimits": json.dumps(ulimits) if ulimits else None,
        "securityopt": [flag_types.parse_security_opt(text) for text in given["security_opt"]]
        or None,
        **{field: given[flag] for flag, (field, _) in _LIMITS.items()},
        "platform": given["platform"] or None,
        "q": quiet,
    }


def _arguments(given: tuple[str, ...]) -> dict[str, str | None]:
    """Return the build arguments.

    A name without a value gets its value from the environment of this command.
    """
    pairs = (text.partition("=") for text in given)
    return {name: value if equals else os.environ.get(name) for name, equals, value in pairs}


def show_build_progress(objects: Iterator[dict[str, Any]], *, quiet: bool, built: list[str]) -> int:
    """Print the progress of a build, and return the exit code of `shoal build`.

    If a RUN command fails, this is the exit code of that command. The ids of the stages' images are
    added to `built`.
    """
    progress = _Progress()
    for item in objects:
        text = str(item.get("stream") or "")
        built += [item["aux"]["ID"]] if "ID" in (item.get("aux") or {}) else []
        if "error" in item:
            progress.line("", end="")
            click.echo(f"Error: {item['error']}", err=True)
            return (item.get("errorDetail") or {}).get("code") or 1
        if quiet:  # the daemon then sends only the image's id, as text
            built += text.split()
            click.echo(text, nl=False)
        elif text:
            progress.say(text)
        elif "status" in item and not item.get("progressDetail"):  # a progress message of a pull
            name = f"{item['id']}: " if "id" in item else ""
            progress.line(f"      {name}{item['status']}")
    return 0


class _Progress:
    """Prints each step with its output and its duration."""

    def __init__(self) -> None:
        self._began = time.monotonic()
        self._cached = False
        self._in_line = False  # whether the last output did not end with a newline

    def say(self, text: str) -> None:
        """Print a text from the daemon: the start or end of a step, or the output of a command."""
        if step := _STEP.match(text):
            self.line(f"[{step[1]}] {step[2].rstrip()}")
            self._began, self._cached = time.monotonic(), False
        elif text.startswith(" ---> Using cache"):
            self.line("      cached")
            self._cached = True
        elif text.startswith(" ---> "):
            spent = time.monotonic() - self._began
            if not self._cached and spent > _QUICK_S and "Running in" not in text:
                self.line(f"      {spent:.1f} s")
        elif not text.startswith("Removing intermediate"):
            plain = _COLOURS.sub("", text)
            print_unfiltered(text if sys.stdout.isatty() else plain, nl=False)
            self._in_line = not plain.endswith("\n")

    def line(self, text: str, end: str = "\n") -> None:
        click.echo(("\n" if self._in_line else "") + text + end, nl=False)
        self._in_line = False
