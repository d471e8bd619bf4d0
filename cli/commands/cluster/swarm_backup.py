"""Implements `shoal swarm backup`, `backup-key` and `restore`."""

import contextlib
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, BinaryIO

import click

from cli.client.client import Client
from cli.client.errors import ApiError, CliError
from cli.flags.backup_key import key_option, read_backup_key
from cli.flags.node_options import address_options
from cli.output import format as fmt
from cli.output.command_helpers import pass_client, text_format_option
from cli.output.output_file import open_atomic
from cli.output.views import state_backup
from common.config import BACKUPS_DIRECTORY
from common.errors import ShoalError
from common.model.base import to_builtins

if TYPE_CHECKING:
    from common.crypto.encryption import DataKey
    from common.state_backups.backup_file import BackupSummary

_PIECE_BYTES = 256 << 10


@click.command()
@click.option(
    "-o",
    "--output",
    "file",
    metavar="FILE",
    help="Write the backup to FILE (default: standard output).",
)
@click.option(
    "--check",
    metavar="FILE",
    help="Make no backup; read the backup FILE and show what it contains (-: standard input).",
)
@key_option
@text_format_option()
@pass_client
def backup(
    client: Client, file: str | None, check: str | None, key_file: str | None, output: str
) -> None:
    """Back up the cluster's state, such as services and secrets.

    Works on every manager while the cluster runs. The backup is encrypted with the key that
    `shoal swarm backup-key` shows. It does not contain volumes and images.
    """
    if check is not None:
        if file is not None:
            raise click.UsageError(
                "--check reads a backup and --output writes one; give only one of them"
            )
        _check(check, key_file, output)
        return
    if key_file is not None or output != "text":
        raise click.UsageError("--key-file and --format need --check, too")
    if file is None and sys.stdout.isatty():
        raise click.UsageError(
            "a backup is not text: write `shoal swarm backup > FILE`, or use --output FILE"
        )
    response = _open(client)
    with (
        contextlib.nullcontext(sys.stdout.buffer)
        if file is None
        else open_atomic(file, private=True) as target
    ):
        while piece := response.read(_PIECE_BYTES):
            target.write(piece)
        target.flush()


def _open(client: Client) -> Any:
    """Return the daemon's response with the backup.

    If the cluster has no backup key yet, create and show one, but only on a terminal.
    """
    try:
        return client.open("GET", "/shoal/swarm/backup")
    except ApiError as error:
        # Without a terminal, the new key would end up in a log, or nobody would see it.
        if error.status != 409 or not sys.stderr.isatty():
            raise
    _show_key(client, rotate=False)
    return client.open("GET", "/shoal/swarm/backup")


def _check(name: str, key_file: str | None, output: str) -> None:
    _, key = read_backup_key(key_file)
    with open_backup(name) as (file, title):
        summary, size = _read_all(file, title, key)
    found = to_builtins(summary)
    if output != "text":
        fmt.show_object(found | {"StateBytes": size}, output)
        return
    click.echo(f"{title} is complete and was not changed.\n")
    click.echo("\n".join(state_backup.describe_contents(found)))


def _read_all(file: BinaryIO, title: str, key: "DataKey") -> "tuple[BackupSummary, int]":
    """Check a whole backup. Return its summary, and the size of its state in bytes.

    Raises CliError.
    """
    from common.state_backups.backup_file import BackupReader

    try:
        reader = BackupReader(file, title, key)
        return reader.summary, reader.verify()
    except (ShoalError, OSError) as error:
        raise CliError(str(error)) from error


@contextlib.contextmanager
def open_backup(name: str) -> Iterator[tuple[BinaryIO, str]]:
    """Yield the opened file `name`, or standard input for "-", and its name for messages.

    Raises CliError.
    """
    if name == "-":
        yield sys.stdin.buffer, "standard input"
        return
    try:
        file = open(name, "rb")  # noqa: SIM115
    except OSError as error:
        raise CliError(f"cannot read {name}: {error.strerror}") from error
    with file:
        yield file, name


@click.command()
@click.option(
    "--dry-run",
    is_flag=True,
    help="Change nothing; show what would be restored, and what prevents it.",
)
@key_option
@address_options
@click.argument("file")
@pass_client
def restore(
    client: Client,
    dry_run: bool,
    key_file: str | None,
    advertise_addr: str,
    listen_addr: str,
    data_path_addr: str,
    file: str,
) -> None:
    """Continue a cluster whose managers are all lost, from a backup.

    This node becomes the only manager. It must not belong to a cluster yet. FILE is the backup (-:
    standard input).
    """
    key, opener = read_backup_key(key_file)
    with open_backup(file) as (source, title):
        if source.seekable():  # check the file before it is sent
            _read_all(source, title, opener)
            source.seek(0)
        response = client.open(
            "POST",
            "/shoal/swarm/restore",
            query={
                "dryRun": dry_run,
                "advertiseAddr": advertise_addr or None,
                "listenAddr": listen_addr or None,
                "dataPathAddr": data_path_addr or None,
            },
            body=iter(lambda: source.read(_PIECE_BYTES), b""),
            content_type="application/octet-stream",
            headers={"X-Shoal-Backup-Key": key},
            patient=True,
        )
    found = client.read_json(response)
    if dry_run:
        click.echo(state_backup.describe_restore(found))
        if found["Against"]:
            sys.exit(1)
        return
    click.echo(
        f"This node is now the only manager of cluster {found['Backup']['ClusterID']}, at "
        f"{found['Address']}.\nWhat was changed after {found['Backup']['MadeAt']} is missing.\n\n"
        "To add managers, run: shoal swarm join-token manager"
    )


@click.command("backup-key")
@click.option("--rotate", is_flag=True, help="Create a new key for all later backups.")
@click.option("-q", "--quiet", is_flag=True, help="Print only the key.")
@pass_client
def backup_key(client: Client, rotate: bool, quiet: bool) -> None:
    """Show the key that opens this cluster's backups.

    All backups of all managers are encrypted with this key, until you replace it with --rotate.
    Earlier backups still need the old key.
    """
    if quiet:
        click.echo(ensure_backup_key(client, rotate=rotate)["BackupKey"])
    else:
        _show_key(client, rotate=rotate, err=False)


def print_backup_hint(client: Client) -> None:
    """Print where managers keep their backups. On a terminal, print the backup key, too.

    Creates the key if there is none.
    """
    directory = f"{client.get('/info')['DockerRootDir']}/{BACKUPS_DIRECTORY}"
    click.echo(f"Each manager keeps its newest 7 backups in {directory}.")
    if sys.stdout.isatty():
        click.echo()
        _show_key(client, rotate=False, err=False)
    else:
        ensure_backup_key(client)
        click.echo("They can be read only with the key that `shoal swarm backup-key` shows.")


def ensure_backup_key(client: Client, *, rotate: bool = False) -> dict[str, str]:
    """Return the key that encrypts the cluster's backups as `BackupKey`, and the key's id as `ID`.

    Creates a key if there is none, or if `rotate` is set.
    """
    found: dict[str, str] = client.post("/shoal/swarm/backup-key", rotate=rotate)
    return found


def _show_key(client: Client, *, rotate: bool, err: bool = True) -> None:
    found = ensure_backup_key(client, rotate=rotate)
    click.echo(
        f"Backups of this cluster can be read with this key only (id {found['ID']}):\n\n"
        f"    {found['BackupKey']}\n\n"
        "Keep it in a password manager, not beside the backups. When all managers are lost, nobody "
        "can show it again.",
        err=err,
    )
