"""Implements `shoal backup`, which keeps the cluster and its volumes in a restic repository."""

import contextlib
import os
import random
import shlex
from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from cli.client.client import Client
from cli.client.errors import CliError, ignore_not_found
from cli.commands.volumes.volume_moves import (
    allow_empty_option,
    detach_option,
    machine_is_off_option,
    old_home_query,
    old_host_option,
    reject_empty_value,
    stop_silent_homes,
    to_option,
)
from cli.output.command_helpers import output_option, pass_client
from cli.output.views.backup_lists import (
    print_indented,
    show_not_backed_up,
    show_overview,
    show_snapshots,
    try_fetch_overview,
)
from cli.waiting.volume_move import VolumeMoveWatcher, run_with_progress

if TYPE_CHECKING:
    from common.model.backups import RecoveryKit

_PATH = "/shoal/backups"
_version = click.option(
    "--version",
    default="latest",
    callback=reject_empty_value,
    show_default=True,
    help="Version that `shoal backup ls NAME` shows, the start of one, such as a date, or the id "
    "of a snapshot.",
)
_names = click.argument("names", metavar="[NAME]...", nargs=-1)


@click.group()
def backup() -> None:
    """Back up the cluster and its volumes, and restore them."""


@backup.command()
@click.option(
    "--kit",
    "file",
    metavar="FILE",
    required=True,
    help="Recovery kit: the file that gets the address, the credentials and the keys.",
)
@click.option(
    "--schedule",
    metavar="CRON",
    default="",
    help="Times of the backups, as in crontab (default: as before, or '0 3 * * *').",
)
@click.option(
    "--keep",
    metavar="COUNTS",
    default="",
    help="Keep the newest version of so many hours (h), days (d), weeks (w), months (m) and years "
    "(y) (default: as before, or 7d,4w,6m).",
)
@click.option("--ssh-key", metavar="FILE", help="Private key for SFTP, without a passphrase.")
@click.option(
    "--known-hosts",
    metavar="FILE",
    help="File with the SFTP server's host key (default: as before, or ~/.ssh/known_hosts).",
)
@click.option("--cacert", metavar="FILE", help="CA certificate of an S3 server with a private CA.")
@click.option(
    "-y",
    "--yes",
    "--replace-key",
    "replace_key",
    is_flag=True,
    help="Do not ask before the S3 key in the variables replaces the stored one.",
)
@click.argument("address")
@pass_client
def enable(
    client: Client,
    /,
    file: str,
    schedule: str,
    keep: str,
    replace_key: bool,
    address: str,
    **files: str | None,
) -> None:
    """Back up everything now, and then each night.

    Covers the cluster's state, its built images, and each volume with a home, also later ones.
    ADDRESS is s3:https://HOST/BUCKET, sftp:USER@HOST:PATH, sftp://USER@HOST:PORT/PATH, or the
    absolute path of a directory that all nodes share. S3 credentials come from AWS_ACCESS_KEY_ID,
    AWS_SECRET_ACCESS_KEY and AWS_DEFAULT_REGION, or you are asked for them.

    Nobody can read the backups without the kit. Repeat the command to change the credentials or a
    setting, or to write a lost kit again; the keys stay the same.
    """
    from msgspec.structs import replace

    from cli.backups.choose_kit import choose_kit
    from cli.backups.recovery_kit import encode_kit, read_kit, write_kit
    from cli.backups.repository_credentials import check_repository_url, with_credentials
    from common.model.backups import BackupPlanCreate
    from common.model.base import to_json

    check_repository_url(address)
    in_file = read_kit(file) if os.path.exists(file) else None
    in_cluster = _kit_of_cluster(client)
    known = choose_kit(address, file, in_file, in_cluster, random.SystemRandom())
    guards_key = known is in_cluster and not replace_key
    repository = with_credentials(known.repository, guards_key=guards_key, **files)
    kit = replace(known, repository=repository)
    encode_kit(kit)  # refuses credentials that could not be written afterwards
    if in_file is None:
        # From the next request on, the repository may have this password.
        write_kit(file, known if known is in_cluster else kit)
        print_indented(f"wrote the recovery kit {file}")
    try:
        plan = BackupPlanCreate(kit=kit, schedule=schedule, keep=keep)
        run_with_progress(client, _PATH, {}, to_json(plan))
    except CliError as error:
        raise CliError(
            f"{error}\nKeep {file}: the repository may have its password already. The same "
            "command uses it again, also with other credentials. If the address was a mistake, "
            "give --kit another file"
        ) from error
    write_kit(file, kit)
    if known is in_cluster and (kit != known or in_file not in (None, kit)):
        print_indented(f"the kit {file} has changed; replace each copy that you keep of it")
    try:
        run_with_progress(client, f"{_PATH}/run", {})
    except CliError as error:
        raise CliError(
            f"{error}\nBackups are enabled, but this one is not complete. To try again: shoal "
            "backup run"
        ) from error
    finally:
        show_not_backed_up(try_fetch_overview(client).get("Uncovered", []))
        click.echo()
        print_indented(
            f"Keep {file} away from the cluster, such as in a password manager.", indent=""
        )
        click.echo("Nobody can read the backups without it. If all machines are lost, run:\n")
        click.echo(f"    shoal node add --new-cluster --restore {shlex.quote(file)} root@HOST...")


def _kit_of_cluster(client: Client) -> "RecoveryKit | None":
    import msgspec

    from common.model.backups import RecoveryKit

    client.require_shoal_daemon()
    kit = ignore_not_found(lambda: client.get(f"{_PATH}/kit"))
    return msgspec.convert(kit, RecoveryKit | None)


@backup.command()
@pass_client
def disable(client: Client) -> None:
    """Make no more backups.

    The repository keeps all versions, and the kit still opens them. The cluster forgets the keys,
    so keep the kit.
    """
    client.delete(_PATH)
    click.echo("Backups are disabled. The repository is unchanged; keep the kit that opens it.")


@backup.command("ls")
@output_option
@_names
@pass_client
def list_backups(client: Client, output: str, names: tuple[str, ...]) -> None:
    """List the last backups, or all versions of some volumes.

    Without a name, shows the last good backup and check of the cluster and of each volume, and what
    backups do not cover. NAME is a volume, a service, a stack, or /cluster.
    """
    if names:
        found = client.call("GET", f"{_PATH}/versions", query=_query(names), patient=True)
        show_snapshots(found, output)
    else:
        show_overview(client.get(_PATH), output)


@backup.command()
@click.option(
    "--allow-empty",
    metavar="VOLUME",
    multiple=True,
    help="Back up this volume even if it is empty now, and its last backup is not.",
)
@_names
@pass_client
def run(client: Client, allow_empty: tuple[str, ...], names: tuple[str, ...]) -> None:
    """Make a backup now.

    NAME is a volume, a service, a stack, or /cluster (default: everything). Containers that write
    to a volume are paused for a moment. Ctrl-C stops the backup.
    """
    run_with_progress(client, f"{_PATH}/run", _query(names) | {"allowEmpty": list(allow_empty)})


@backup.command()
@_names
@pass_client
def check(client: Client, names: tuple[str, ...]) -> None:
    """Test whether the newest backups can be restored.

    Restores each volume into scratch space, starts its service's image on it without a network, and
    waits for the health check. The running service does not notice. NAME is a volume, a service, a
    stack, or /cluster (default: everything). The cluster does this each week by itself.
    """
    run_with_progress(client, f"{_PATH}/check", _query(names))


@backup.command()
@_version
@click.option(
    "--path",
    callback=reject_empty_value,
    metavar="PATH",
    help="Replace only this file or directory: as a container sees it, or without the first /, "
    "from the top of the volume.",
)
@to_option
@machine_is_off_option
@old_host_option
@click.option(
    "--from",
    "source",
    metavar="STACK|VOLUME",
    callback=reject_empty_value,
    help="Take the backup of this other stack or volume, such as for staging.",
)
@allow_empty_option
@detach_option
@click.argument("name")
@pass_client
def restore(
    client: Client,
    version: str,
    path: str,
    to: str,
    is_off: bool,
    old_host: str,
    source: str,
    allow_empty: tuple[str, ...],
    detach: bool,
    name: str,
) -> None:
    """Restore a file, a volume, a service or a stack.

    The service is stopped, and starts again with the restored files. If they cannot be restored,
    or you press Ctrl-C, it starts again with its old files. After a successful restore, the old
    volumes stay under other names until you remove them. A database gets the accounts and
    passwords that it has in the backup.

    With --path, plain files are replaced while the services run. These stop only for a database,
    SQLite included, a file that is open for writing, a working directory, or a mount point.

    The restore goes on if the connection is lost; `shoal volume wait` then follows it again.

    If all machines are lost, use `shoal node add --new-cluster --restore KIT` instead.
    """
    query = _query([name])
    query |= {"version": version, "to": to, "from": source, "allowEmpty": list(allow_empty)}
    query |= {"path": path} if path else {}
    query |= old_home_query(old_host, is_off=is_off)
    query["stopped"] = stop_silent_homes(client, query, old_host, is_off=is_off)
    route = "restore-path" if path else "restore"
    VolumeMoveWatcher(client, name, "restore").start(
        "POST", f"{_PATH}/{route}", query, detach=detach
    )


@backup.command("cp")
@_version
@click.argument("source", metavar="NAME:PATH")
@click.argument("target")
@pass_client
def copy(client: Client, version: str, source: str, target: str) -> None:
    """Copy a file or directory from a backup to this computer.

    NAME is a volume, a service or a stack. PATH is as a container sees it; without the first /, it
    starts at the top of the volume. TARGET - prints a tar archive. No service is stopped.
    """
    from cli.client.exec_stream import ExecStream
    from cli.waiting.download import check_destination, save_archive

    name, _, path = source.partition(":")
    if not path or not target:
        raise click.UsageError("give NAME:PATH and a target, as in: web:/data/logo.png .")
    check_destination(target)
    query = _query([name]) | {"version": version, "path": path}
    found = client.call("POST", f"{_PATH}/copy-from", query=query, patient=True)
    click.echo(f"reading version {found['Version']}", err=True)
    with contextlib.closing(ExecStream(client, found["Id"])) as stream:
        save_archive(stream, path, target)


def _query(names: Sequence[str]) -> dict[str, object]:
    if not all(names):  # such as from an unset variable; it must not mean "everything"
        raise CliError("a name is empty; give the name of a volume or of a service")
    return {"name": list(names)}
