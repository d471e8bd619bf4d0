"""Implements `shoal login`, `shoal logout` and `shoal search`."""

import sys
from typing import Any

import click

from cli.client.client import Client
from cli.client.registry_auth import registry_auth_header, remove_login, store_login
from cli.flags import flag_types
from cli.output import format as fmt
from cli.output.command_helpers import output_option, pass_client
from common.docker.image_reference import auth_config_key, registry_host

_DESCRIPTION = 45  # number of characters of a description to show


@click.command()
@click.option("-u", "--username", help="User name at the registry (default: ask for it).")
@click.option(
    "-p",
    "--password",
    help="Password; other users of this machine can see it, so prefer --password-stdin.",
)
@click.option("--password-stdin", is_flag=True, help="Read the password from standard input.")
@click.argument("server", required=False, default="")
@pass_client
def login(
    client: Client, username: str | None, password: str | None, password_stdin: bool, server: str
) -> None:
    """Log in to a registry.

    Later pulls and pushes use these credentials. So do services with --with-registry-auth. Without
    SERVER, they are for Docker Hub.
    """
    if password_stdin:
        if not username:
            raise click.UsageError("--password-stdin needs --username, too")
        password = sys.stdin.read().rstrip("\r\n")
        if not password:
            raise click.UsageError("standard input is empty: send the password")
    username = username or click.prompt("Username")
    password = password or click.prompt("Password", hide_input=True)
    host = registry_host(server)
    asked = {"username": username, "password": password, "serveraddress": auth_config_key(host)}
    answer = client.post("/auth", asked)
    token = answer.get("IdentityToken")
    store_login(host, username, password, token)
    click.echo(answer["Status"])


@click.command()
@click.argument("server", required=False, default="")
def logout(server: str) -> None:
    """Log out from a registry (default: Docker Hub)."""
    host = registry_host(server)
    remove_login(host)
    click.echo(f"Removed the credentials for {host}")


@click.command()
@click.option("--limit", type=int, help="Number of images to show at most (default: 25).")
@click.option("--no-trunc", is_flag=True, help="Show descriptions in full.")
@click.option(
    "-f",
    "--filter",
    "wanted",
    multiple=True,
    metavar="NAME=VALUE",
    help="Show only what matches: is-official=true, or stars=N for at least N stars; repeatable.",
)
@output_option
@click.argument("term")
@pass_client
def search(
    client: Client,
    limit: int | None,
    no_trunc: bool,
    wanted: tuple[str, ...],
    output: str,
    term: str,
) -> None:
    """Search for images in a registry.

    Searches Docker Hub for TERM. For another registry, write HOST/TERM.
    """
    found: list[dict[str, Any]] = client.call(
        "GET",
        "/images/search",
        query={"term": term, "limit": limit, "filters": flag_types.parse_filters(wanted)},
        headers=registry_auth_header(term),
    )
    rows = [
        (
            item["name"],
            item["description"] if no_trunc else item["description"][:_DESCRIPTION],
            item["star_count"],
            "[OK]" if item["is_official"] else "",
        )
        for item in found
    ]
    headings = ("NAME", "DESCRIPTION", "STARS", "OFFICIAL")
    fmt.show_list(headings, rows, found, quiet=False, output=output, whole=no_trunc)
