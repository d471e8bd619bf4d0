"""Implements `shoal access`, which gives people and programs a certificate with a role."""

import contextlib
import datetime as dt
import shlex
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlsplit

import click

from cli.client.client import Client
from cli.client.errors import CliError
from cli.output import format as fmt
from cli.output.command_helpers import for_each_ref, output_option, pass_client, quiet_option
from cli.output.output_file import open_atomic

_ROLES = ("discover", "view", "deploy", "admin")
_FILES = {"ca.pem": "CA", "cert.pem": "Certificate", "key.pem": "Key"}


@click.group()
def access() -> None:
    """Give people and programs a role, with a client certificate."""


@access.command()
@click.option(
    "--role",
    required=True,
    type=click.Choice(_ROLES, case_sensitive=False),
    help="discover: names, labels and states; view: also specs and logs; deploy: also change "
    "and exec; admin: everything.",
)
@click.option(
    "--stack",
    "stacks",
    multiple=True,
    metavar="NAME",
    help="A stack to which the role applies, or a pattern such as 'pr-*'; '*': all (the default "
    "for discover and view).",
)
@click.option(
    "--env-from",
    multiple=True,
    metavar="STACK",
    help="A further stack of which the role deploy may only read the variables, as for "
    "`stack deploy --env-from`.",
)
@click.option("--days", type=float, default=365, show_default=True, help="Days until it expires.")
@click.option(
    "--manager-name",
    "hosts",
    multiple=True,
    metavar="HOST",
    help="A DNS name or address by which the client reaches a manager, other than its own.",
)
@click.option("--out", metavar="DIRECTORY", help="Where to write the files (default: ./NAME).")
@click.argument("name")
@pass_client
def add(
    client: Client,
    role: str,
    stacks: tuple[str, ...],
    env_from: tuple[str, ...],
    days: float,
    hosts: tuple[str, ...],
    out: str | None,
    name: str,
) -> None:
    """Create a certificate, and write ca.pem, cert.pem and key.pem.

    The docker command, its SDKs and Traefik take these files. Managers accept them on port 2376.
    """
    directory = Path(out or name)
    for path in (directory / file for file in _FILES):
        if path.exists():
            raise CliError(f"{path} exists; remove it, or name another directory with --out")
    used = [urlsplit(one).hostname for one in client.hosts if not one.startswith("unix:")]
    known = [*hosts, *(one for one in used if one and "_" not in one)]  # "_": an alias of ssh
    named = _split(stacks)
    body = {"Name": name, "Role": role.lower(), "Stacks": named, "Days": days, "Hosts": known}
    if env_from:  # older managers refuse the field
        body["EnvFrom"] = _split(env_from)
    made = client.post("/shoal/access", body)
    try:
        _write(directory, made)
    except BaseException:
        # Nobody has the key, and the name should be free for the next attempt.
        with contextlib.suppress(CliError):
            client.delete(f"/shoal/access/{name}")
        raise
    stored, host = made["Access"], known[0] if known else made["Host"]
    host = f"[{host.strip('[]')}]" if ":" in host else host
    click.echo(f"{name} may {_rights(stored)} until {stored['ExpiresAt'][:10]}. To use it:")
    # SHOAL_HOST would win over DOCKER_HOST, and mostly leads to an admin's login.
    click.echo(
        f"export DOCKER_HOST=tcp://{host}:{made['Port']} DOCKER_TLS_VERIFY=1 "
        f"DOCKER_CERT_PATH={shlex.quote(str(directory))} SHOAL_HOST=''"
    )
    if made["Warning"]:
        click.echo(f"warning: {made['Warning']}", err=True)


def _split(lists: tuple[str, ...]) -> list[str]:
    return [name.strip() for text in lists for name in text.split(",")]


def _write(directory: Path, made: dict[str, Any]) -> None:
    try:
        directory.mkdir(0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise CliError(f"cannot create {directory}: {error.strerror}") from error
    for file, field in _FILES.items():
        with open_atomic(str(directory / file), private=field == "Key") as target:
            target.write(made[field].encode())


def _rights(one: dict[str, Any]) -> str:
    if one["Role"] == "admin":
        return "do everything"
    rights = f"{one['Role']} {_which(one['Stacks'])}"
    if sources := one.get("EnvFrom"):
        return f"{rights} and copy the variables of {_which(sources)}"
    return rights


def _which(stacks: list[str]) -> str:
    if stacks == ["*"]:
        return "all stacks"
    return f"stack{'s' if len(stacks) > 1 else ''} {', '.join(stacks)}"


@access.command("ls")
@quiet_option
@output_option
@pass_client
def list_accesses(client: Client, quiet: bool, output: str) -> None:
    """List the certificates with their roles."""
    found, now = client.get("/shoal/access"), dt.datetime.now(dt.UTC)

    def end(text: str) -> str:
        return text[:10] + (" (expired)" if dt.datetime.fromisoformat(text) <= now else "")

    def stacks(one: dict[str, Any]) -> str:
        return ",".join([*one["Stacks"], *(f"env-from={name}" for name in one.get("EnvFrom", ()))])

    rows = [(one["Name"], one["Role"], stacks(one), end(one["ExpiresAt"])) for one in found]
    headings = ("NAME", "ROLE", "STACKS", "EXPIRES")
    fmt.show_list(headings, rows, found, quiet=quiet, output=output, whole=True)


@access.command("rm")
@click.argument("names", metavar="NAME...", nargs=-1, required=True)
@pass_client
def remove(client: Client, names: tuple[str, ...]) -> None:
    """Revoke certificates, and end their open requests."""
    for_each_ref(names, lambda name: client.delete(f"/shoal/access/{quote(name, safe='')}"))
