"""Implements `shoal container run`, `create`, `start` and `attach`."""

import contextlib
import os
import re
import socket
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import click

from cli.client.client import Client
from cli.client.errors import ApiError, CliError
from cli.client.terminal import (
    detach_keys_option,
    forward_resizes,
    forward_signals,
    raw_terminal,
    relay_terminal,
)
from cli.commands.images.image import pull_with_progress
from cli.flags.command_suggestions import move_options_before_image
from cli.flags.container_create import build_create_request
from cli.flags.container_options import STREAMS, create_options
from cli.flags.option_groups import GroupedCommand
from cli.output import format as fmt
from cli.output.command_helpers import CONTAINER, explicit_flags, for_each_ref, pass_client

# Exit code if the container cannot start. If its program is missing or cannot be executed, the code
# is 127 or 126, as in a shell.
_NOT_STARTED = 125
_NOT_EXECUTABLE = re.compile(r"\bexec:? .*(permission denied|is a directory|exec format error)")
_proxy_option = click.option(
    "--sig-proxy/--no-sig-proxy",
    "proxy",
    default=True,
    help="Whether to send signals such as Ctrl-C to the container (default: yes).",
)


class AttachOptions(NamedTuple):
    """How `shoal` is attached to a container.

    `streams` are some of stdin, stdout and stderr. `keys` are the keys that detach the user from
    the terminal (default: Ctrl-P Ctrl-Q). With `proxy`, signals are forwarded to the container.
    """

    streams: tuple[str, ...]
    tty: bool
    keys: str = ""
    proxy: bool = True

    @property
    def stdin(self) -> bool:
        return "stdin" in self.streams


@click.command(cls=GroupedCommand, context_settings={"allow_interspersed_args": False})
@create_options
@click.pass_context
def create(ctx: click.Context, /, **_: Any) -> None:
    """Create a container, without starting it."""
    flags = explicit_flags(ctx)
    click.echo(_create(ctx.obj, flags, _attached_streams(flags)))


@click.command(cls=GroupedCommand, context_settings={"allow_interspersed_args": False})
@click.option(
    "-d", "--detach", is_flag=True, help="Run the container in the background, and print its id."
)
@detach_keys_option
@_proxy_option
@create_options
@click.pass_context
def run(ctx: click.Context, /, **_: Any) -> int:
    """Run a command in a new container.

    COMMAND replaces the default arguments of the image. Exits with the exit code of the container,
    or with 0 if the container still runs.

    To leave a container that ignores Ctrl-C, press Ctrl-C three times. With -it, press Ctrl-P
    Ctrl-Q. The container keeps running.
    """
    client, flags = ctx.obj, explicit_flags(ctx)
    detached, tty = bool(flags.get("detach")), bool(flags.get("tty"))
    if detached and "attach" in flags:
        raise click.UsageError("--attach and --detach cannot be combined: leave one out")
    streams = () if detached else _attached_streams(flags)
    if tty and "stdin" in streams and not sys.stdin.isatty():
        raise click.UsageError("standard input is not a terminal: leave out --tty")
    try:
        made = _create(client, flags, streams)
        if detached:
            client.post(f"/containers/{made}/start")
            click.echo(made)
            return 0
        how = AttachOptions(streams, tty, ctx.params["keys"], ctx.params["proxy"])
        return start_attached(client, made, how)
    except CliError as error:
        click.echo(f"Error: {error}", err=True)
        right = move_options_before_image(ctx.command, flags["image"], flags.get("command", ()))
        # matches text: runc's, which names the program
        if right and 'exec: "-' in str(error):
            others = "… " if flags.keys() - {"image", "command"} else ""
            click.echo(f"Options go before the image: shoal run {others}{right}", err=True)
        return exit_code_for_error(str(error))


def _attached_streams(flags: dict[str, Any]) -> tuple[str, ...]:
    """Return the standard streams to attach to when the container starts."""
    chosen = flags.get("attach", STREAMS[1:])
    return ("stdin", *chosen) if flags.get("interactive") else chosen


def exit_code_for_error(message: str) -> int:
    """Return the exit code of `docker run` for an error with the text `message`."""
    # matches text: runc's and the kernel's, by the rules of Docker's client
    if "executable file not found" in message or "no such file or directory" in message:
        return 127
    # matches text: the same
    return 126 if _NOT_EXECUTABLE.search(message) else _NOT_STARTED


def _create(client: Client, flags: dict[str, Any], streams: tuple[str, ...]) -> str:
    """Create a container, and return its id. Pull its image first if `--pull` requires it.

    `streams` are the standard streams to attach to.
    """
    asked = build_create_request(flags, dict(os.environ), streams)
    query = {"name": flags.get("name"), "platform": flags.get("platform")}
    image, when = flags["image"], flags.get("pull", "missing")

    def pull() -> None:
        quiet = bool(flags.get("quiet"))
        pull_with_progress(client, image, flags.get("platform"), quiet=quiet, err=True)

    with _id_file(flags.get("cidfile")) as write:
        if when == "always":
            pull()
        try:
            answer = client.post("/containers/create", asked, **query)
        except ApiError as error:
            if error.status != 404 or when != "missing":
                raise
            if not flags.get("quiet"):
                click.echo(f"Unable to find image {image} here: fetching it", err=True)
            pull()
            answer = client.post("/containers/create", asked, **query)
        write(answer["Id"])
    fmt.show_warnings(answer)
    return str(answer["Id"])


@contextlib.contextmanager
def _id_file(path: str | None) -> Iterator[Any]:
    """Create the file `path`, and yield a function that writes an id to it. Raises CliError.

    If no id is written, the file is removed. If `path` is None, the function does nothing.
    """
    if path is None:
        yield lambda _: None
        return
    try:
        file = open(path, "x", encoding="utf-8")  # noqa: SIM115 (closed below)
    except FileExistsError as error:
        raise CliError(
            f"--cidfile {path} already exists; remove it if its container is no longer needed"
        ) from error
    except OSError as error:
        raise CliError(f"--cidfile {path}: {error.strerror}") from error
    with file:
        try:
            yield file.write
        finally:
            if not file.tell():
                Path(path).unlink(missing_ok=True)


def start_attached(client: Client, ref: str, how: AttachOptions) -> int:
    """Attach to a container, start it, and return its exit code when it ends.

    If the user detaches from the terminal, return 0 at once. If a container with --rm cannot start,
    remove it. Raises CliError.
    """
    found = client.get(f"/containers/{ref}/json")
    removes = found["HostConfig"]["AutoRemove"]
    try:
        raw, begun = _attach(client, ref, how)
        query: dict[str, object] = {"condition": "removed" if removes else "next-exit"}
        waiting = client.open("POST", f"/containers/{ref}/wait", query=query)
        client.post(f"/containers/{ref}/start")
    except CliError:
        if removes and not found["State"]["Running"]:
            with contextlib.suppress(ApiError):  # the daemon may have removed it already
                client.delete(f"/containers/{ref}", force=True)
        raise
    return _stay(client, ref, how, raw, begun, waiting)


def _attach(client: Client, ref: str, how: AttachOptions) -> tuple[socket.socket, bytes]:
    query: dict[str, object] = {name: name in how.streams for name in STREAMS}
    query |= {"stream": True, "marks": True, "detachKeys": how.keys or None}
    return client.hijack(f"/containers/{ref}/attach", None, **query)


def _stay(
    client: Client, ref: str, how: AttachOptions, raw: socket.socket, begun: bytes, waiting: Any
) -> int:
    terminal = how.tty and sys.stdout.isatty()
    if how.proxy:
        forward_signals(lambda name: _kill(client, ref, name))
    if terminal:
        forward_resizes(client, f"/containers/{ref}/resize")
    with contextlib.closing(raw), raw_terminal(terminal and how.stdin):
        if relay_terminal(raw, begun, stdin=how.stdin, is_tty=how.tty, keys=how.keys):
            return 0
    return client.read_json(waiting)["StatusCode"]  # type: ignore[no-any-return]


def _kill(client: Client, ref: str, name: str) -> None:
    with contextlib.suppress(ApiError):  # the container may have ended
        client.post(f"/containers/{ref}/kill", signal=name)


@click.command()
@click.option("-a", "--attach", "watch", is_flag=True, help="Stay connected, and show the output.")
@click.option(
    "-i", "--interactive", is_flag=True, help="Stay connected, and send your standard input."
)
@detach_keys_option
@click.argument("containers", type=CONTAINER, nargs=-1, required=True)
@pass_client
def start(
    client: Client, watch: bool, interactive: bool, keys: str, containers: tuple[str, ...]
) -> int:
    """Start stopped or new containers.

    With -a or -i, give only one container. This command then exits with the container's exit code.
    """
    if not watch and not interactive:
        for_each_ref(containers, lambda ref: client.post(f"/containers/{ref}/start"))
        return 0
    if len(containers) > 1:
        raise click.UsageError("--attach and --interactive are for one container at a time")
    found = client.get(f"/containers/{containers[0]}/json")
    return start_attached(client, found["Id"], _joined(found, keys, stdin=interactive, proxy=True))


@click.command()
@click.option("--no-stdin", is_flag=True, help="Show the output, but send no input.")
@detach_keys_option
@_proxy_option
@click.argument("ref", type=CONTAINER, metavar="CONTAINER")
@pass_client
def attach(client: Client, no_stdin: bool, keys: str, proxy: bool, ref: str) -> int:
    """Connect to the input and output of a running container.

    Exits with the exit code of the container. On a terminal, press Ctrl-P Ctrl-Q to leave the
    container running.
    """
    found = client.get(f"/containers/{ref}/json")
    if not found["State"]["Running"]:
        raise CliError(f"container {ref} is not running: start it first")
    how = _joined(found, keys, stdin=not no_stdin, proxy=proxy)
    raw, begun = _attach(client, found["Id"], how)
    waiting = client.open("POST", f"/containers/{found['Id']}/wait")
    return _stay(client, found["Id"], how, raw, begun, waiting)


def _joined(found: dict[str, Any], keys: str, *, stdin: bool, proxy: bool) -> AttachOptions:
    """Return how to attach to an existing container.

    A container with a terminal gets keys such as Ctrl-C itself, so signals are not forwarded to it.
    """
    config = found["Config"]
    streams = STREAMS if stdin and config["OpenStdin"] else STREAMS[1:]
    return AttachOptions(streams, config["Tty"], keys, proxy and not config["Tty"])
