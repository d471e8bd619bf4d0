"""The options that `exec`, `service exec` and `stack exec` have in common."""

import click

from cli.flags.option_groups import combine_options

process_options = combine_options(
    click.option(
        "-d", "--detach", is_flag=True, help="Return at once, without waiting for the command."
    ),
    click.option(
        "-e",
        "--env",
        multiple=True,
        metavar="NAME=VALUE",
        help="Set an environment variable; NAME alone takes its value from your shell.",
    ),
    click.option(
        "-u",
        "--user",
        default="",
        metavar="NAME|UID[:GROUP|GID]",
        help="User that runs the command (default: that of the container).",
    ),
    click.option(
        "-w",
        "--workdir",
        default="",
        metavar="DIR",
        help="Directory in which the command starts (default: that of the container).",
    ),
)
exec_options = combine_options(
    click.option(
        "-i", "--interactive", is_flag=True, help="Send your standard input to the command."
    ),
    click.option("-t", "--tty", is_flag=True, help="Give the command a terminal."),
    process_options,
)
