"""The options that say how a Compose project is read."""

import click

from cli.flags.option_groups import combine_options
from cli.flags.yes import yes_option

file_options = combine_options(
    click.option(
        "-f",
        "-c",
        "--file",
        "--compose-file",
        "files",
        multiple=True,
        metavar="FILE",
        help=(
            "Compose file (-: standard input; default: compose.yaml). If you give several, "
            "later ones override earlier ones."
        ),
    ),
    click.option(
        "--env-file",
        "env_files",
        multiple=True,
        metavar="FILE",
        type=click.Path(dir_okay=False),
        help=(
            "Read the variables of the compose files from FILE (default: .env beside the "
            "first one)."
        ),
    ),
    click.option(
        "--profile",
        "profiles",
        multiple=True,
        metavar="NAME",
        help=(
            "Include the services of this profile ('*': of all profiles; '': of none; default: "
            "COMPOSE_PROFILES)."
        ),
    ),
)
build_option = click.option(
    "--build/--no-build",
    "build_all",
    default=None,
    help="Whether to also build services whose image: names a registry (default: no).",
)
pull_option = click.option(
    "--pull", is_flag=True, help="Build with the newest base images, even if no source has changed."
)
images_from_option = click.option(
    "--images-from",
    metavar="STACK[@NUMBER]",
    help="Instead of building, take the images of a deployment of STACK, such as staging@7 "
    "(default: its last one).",
)
prune_option = click.option(
    "--prune/--no-prune",
    default=None,
    help="Whether to remove services that are no longer in the compose files (default: yes).",
)
_accept_losses = click.option(
    "--accept-losses",
    is_flag=True,
    help="Do not ask before files, stored variables or a service's data are lost.",
)
accept_option = combine_options(yes_option(), _accept_losses)
no_compare_option = click.option(
    "--no-compare",
    is_flag=True,
    help="Accept that pages now give 400, 403 or 404, and that published ports stay closed.",
)
socket_option = click.option(
    "--docker-socket",
    default="",
    metavar="NODE",
    help=(
        "Run the stack on the node with this hostname, and give its socket to the services that "
        "mount Docker's. That makes them root. Later deployments keep it."
    ),
)
overwrite_option = click.option(
    "--overwrite-env",
    is_flag=True,
    help="Let the env files here replace all stored values, also those of `stack env`.",
)
reset_env_option = click.option(
    "--reset-env",
    multiple=True,
    metavar="NAME",
    help="Drop what `stack env` has done to this variable, and take it from the env files here.",
)
keep_env_option = click.option(
    "--keep-env",
    is_flag=True,
    help="Deploy with the stored variables, and ignore the env files here.",
)
env_from_option = click.option(
    "--env-from",
    metavar="STACK",
    help="Copy the variables that this stack lacks from STACK, and do not read .env.",
)
expires_option = click.option(
    "--expires",
    metavar="DURATION|never",
    help="Remove a new stack and its volumes after this time, such as 7d. Repeat it to extend.",
)
trust_option = click.option(
    "--trust-env",
    is_flag=True,
    help="Approve the variables and options that the role deploy has stored, whatever they do.",
)
verbose_option = click.option(
    "--verbose", is_flag=True, help="Also print the notes that need no action."
)
