"""The options that say how a Compose project is read."""

from pathlib import Path

import click

from cli.flags.option_groups import combine_options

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
        type=click.Path(dir_okay=False, path_type=Path),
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
            "Include the services of this profile ('*': of all profiles; default: "
            "COMPOSE_PROFILES)."
        ),
    ),
)
build_option = click.option(
    "--build",
    "build_all",
    is_flag=True,
    help="Also build services whose image: names a registry.",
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
    help="Let the env files here replace the stored ones, with what `stack env` has changed.",
)
trust_option = click.option(
    "--trust-env",
    is_flag=True,
    help="Approve the variables that the role deploy has stored, even for paths and privileges.",
)
