"""Defines the `shoal` command, and loads its subcommands."""

import errno
import os
import sys
from typing import Any

import click

from cli.client.errors import CliError, ExitCodeUnknown, MalformedResponse
from cli.command_table import COMMANDS, SECTIONS, SHORT_FORMS, START
from cli.commands.lazy_loading import load_command
from cli.flags.command_suggestions import (
    missing_container_names,
    service_command_line,
    suggest_command,
    suggest_deploy_command,
    suggest_option,
    suggest_service_command,
)
from cli.flags.docker_compat import normalize_arguments
from cli.output import closed_stdio, sanitize_terminal
from cli.output.help_formatter import HelpFormatter
from cli.process_exit import run_and_exit
from common.version import VERSION

# As with docker, the commands of these groups also work without the group's name. `ls` and `prune`
# do not, because they could mean any kind of object. `rm` removes containers, and `rmi` images.
_SHORT = ("container", "image")
_NOT_SHORT = frozenset({"ls", "prune"})
_OTHER_NAMES = {"ps": ("container", "ls"), "images": ("image", "ls"), "rmi": ("image", "rm")}


class _Commands(click.Group):
    """The subcommands of `shoal`, which are imported when they are used."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return [*COMMANDS, *SHORT_FORMS]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name in COMMANDS:
            return load_command(COMMANDS[cmd_name][0], cmd_name)
        places = [_OTHER_NAMES[cmd_name]] if cmd_name in _OTHER_NAMES else []
        if cmd_name not in _NOT_SHORT:
            places += [(group, cmd_name) for group in _SHORT]
        for group, name in places:
            if found := self._group(ctx, group).get_command(ctx, name):
                return found
        return None

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Treat `help run` as `run --help`."""
        args = normalize_arguments(self, args)
        if args[:1] == ["help"]:
            args = [*self._command_path(ctx, args[1:]), "--help"]
        try:
            return super().parse_args(ctx, args)
        except click.exceptions.NoSuchOption as error:
            raise _with_remedy(error, []) from None

    def _command_path(self, ctx: click.Context, words: list[str]) -> list[str]:
        """Return the words that name a command. After further ones, --help could be an argument."""
        command: click.Command | None = self
        for count, word in enumerate(words):
            if not isinstance(command, click.Group) or word.startswith("-"):
                return words[:count]
            command = command.get_command(ctx, word)
        return words

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command, and improve its errors.

        If the output cannot be written, raise `_Unwritable`, which `main` handles. Otherwise, click
        would end with exit code 1 after `head`, for example, has read the first lines.
        """
        try:
            return super().invoke(ctx)
        except click.exceptions.NoSuchOption as error:
            raise _with_remedy(error, ctx.meta["words"]) from None
        except CliError as error:
            if (text := _for_services(ctx, str(error))) != str(error):
                raise CliError(text) from error
            raise
        except OSError as error:
            if error.errno in (errno.EPIPE, errno.ENOSPC, errno.EIO) and not error.filename:
                raise _Unwritable(error.strerror) from error
            raise

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        try:
            name, command, rest = super().resolve_command(ctx, args)
            ctx.meta["words"] = [name, *rest] if name not in _SHORT else rest
            is_other = isinstance(command, click.Group) and rest and rest[0] not in command.commands
            if name == "service" and is_other and (meant := suggest_service_command(rest)):
                raise click.UsageError(f"No such command {rest[0]!r}. Use instead: {meant}", ctx)
            if (
                rest[:1] == ["deploy"]
                and name == "stack"
                and (meant := suggest_deploy_command(self._group(ctx, name), rest[1:]))
            ):
                raise click.UsageError(f"give the compose file with -f: {meant}", ctx)
            return (
                name,
                command,
                normalize_arguments(command, rest) if command is not None else rest,
            )
        except click.exceptions.NoSuchCommand as error:
            if remedy := suggest_command(args):
                raise click.UsageError(
                    f"No such command {error.command_name!r}. {remedy}", ctx
                ) from None
            names = self.list_commands(ctx)
            raise click.exceptions.NoSuchCommand(
                error.command_name, possibilities=names, ctx=ctx
            ) from None

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands with their help, and the names of the short forms without help."""
        for heading, commands in SECTIONS.items():
            with formatter.section(heading):
                formatter.write_dl([(name, text) for name, (_, text) in commands.items()])
        with formatter.section("Short forms of commands in `shoal container` and `shoal image`"):
            formatter.write_text(", ".join(SHORT_FORMS))

    def _group(self, ctx: click.Context, name: str) -> click.Group:
        found = self.get_command(ctx, name)
        assert isinstance(found, click.Group)
        return found


def _with_remedy(error: click.exceptions.NoSuchOption, words: list[str]) -> click.UsageError:
    """Return `error`. If Shoal lacks an option of docker, the error says what to do instead."""
    if remedy := suggest_option(words, error.option_name):
        return click.UsageError(f"No such option {error.option_name!r}: {remedy}", error.ctx)
    return error


def _for_services(ctx: click.Context, message: str) -> str:
    """Return the error `message`, with a hint for each missing container that is a service.

    The hint replaces "No such container", and contains the right command.
    """
    for name in missing_container_names(message):
        try:
            found = ctx.obj.get(f"/services/{name}")
        except CliError:
            continue
        if found["Spec"]["Name"] == name:  # otherwise, `name` is the beginning of an id
            instead = f"{name} is a service; run: {service_command_line(ctx.meta['words'], name)}"
            message = message.replace(f"No such container: {name}", instead)
    return message


click.Context.formatter_class = HelpFormatter


def _print_version(ctx: click.Context, _: click.Parameter, wanted: bool) -> None:
    if wanted:
        click.echo(f"shoal, version {VERSION}")
        ctx.exit()


@click.group(
    cls=_Commands,
    help=f"Run containers on a cluster of machines.\n\n{START}",
    context_settings={"help_option_names": ["-h", "--help"]},
)
@click.option(
    "-v",
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_version,
    help="Show the version and exit.",
)
@click.option(
    "-H",
    "--host",
    metavar="URL",
    help=(
        "Daemon to connect to: unix://PATH, tcp://HOST:PORT or ssh://[USER@]HOST, or several "
        "managers with commas (default: SHOAL_HOST, DOCKER_HOST, or the daemon of this machine)."
    ),
)
@click.option(
    "--tlsverify",
    is_flag=True,
    default=lambda: bool(os.environ.get("DOCKER_TLS_VERIFY")),
    help=(
        "Use TLS with certificates on both sides for a tcp:// daemon (default: DOCKER_TLS_VERIFY)."
    ),
)
@click.option(
    "--tlscacert",
    default="",
    metavar="FILE",
    help="CA certificate that signed the daemon's certificate.",
)
@click.option("--tlscert", default="", metavar="FILE", help="Certificate of this client.")
@click.option("--tlskey", default="", metavar="FILE", help="Private key of --tlscert.")
@click.pass_context
def shoal(
    ctx: click.Context,
    host: str | None,
    tlsverify: bool,
    tlscacert: str,
    tlscert: str,
    tlskey: str,
) -> None:
    from cli.client.client import Client  # the help needs none of them
    from cli.client.hosts import default_host, split_hosts

    def note(line: str) -> None:
        if sys.stdout.isatty() and sys.stderr.isatty():  # a progress line may be unfinished
            sanitize_terminal.print_unfiltered("\r\033[K", nl=False, err=True)
        click.echo(line, err=True)

    address, source = (host, "-H") if host else default_host()
    hosts, context = split_hosts(address), None
    if tlsverify and any(one.startswith("tcp://") for one in hosts):
        from cli.client.tls import client_context

        context = client_context(tlscacert, tlscert, tlskey)
    if len(hosts) == 1:
        ctx.obj = Client(address, note, context, source)
    else:
        from cli.client.failover import FailoverClient

        ctx.obj = FailoverClient(hosts, note, context, source)


class _Unwritable(Exception):
    """The output cannot be written, for example because its reader has closed it."""


def main() -> None:
    """Run the command line. A failure prints an error to stderr, and sets the exit code."""
    closed_stdio.tolerate_closed_streams()
    sanitize_terminal.install_output_filter()
    try:
        code = shoal.main(standalone_mode=False)
    except click.ClickException as error:
        error.show()
        sys.exit(error.exit_code)
    except click.Abort:
        sys.exit(130)
    except CliError as error:
        click.echo(f"Error: {error}", err=True)
        sys.exit(error.exit_code)
    except KeyboardInterrupt:
        sys.exit(130)
    except _Unwritable as error:
        # At exit, Python would try to write the rest of the output.
        closed_stdio.redirect_to_devnull(1)
        if isinstance(error.__cause__, ExitCodeUnknown):
            sys.exit(141)  # as after SIGPIPE
        if isinstance(error.__cause__, BrokenPipeError):  # normal for readers such as `head`
            sys.exit(0)
        click.echo(f"Error: cannot write the output: {error}", err=True)
        sys.exit(1)
    except Exception as error:
        if isinstance(error, ConnectionError | TimeoutError | MalformedResponse):
            text = (
                "the connection to the daemon ended before its answer was complete "
                f"({str(error) or type(error).__name__}); before you repeat the command, see "
                "whether it took effect"
            )
        elif isinstance(error, OSError):
            text = f"{f'{error.filename}: ' if error.filename else ''}{error.strerror or error}"
        else:
            raise
        click.echo(f"Error: {text}", err=True)
        sys.exit(1)
    sys.exit(code if isinstance(code, int) else 0)


if __name__ == "__main__":
    run_and_exit(main)
