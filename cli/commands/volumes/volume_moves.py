"""Implements `shoal volume move`, `restore` and `set-home`, which give services other files."""

import click

from cli.client.client import Client
from cli.client.errors import ApiError
from cli.output.command_helpers import pass_client
from cli.output.views.local_volumes import is_unknown_api_path
from cli.waiting.volume_move import VolumeMoveWatcher, operation_api_path

detach_option = click.option(
    "-d", "--detach", is_flag=True, help="Return when it has begun; see `shoal volume wait`."
)
to_option = click.option(
    "--to",
    metavar="NODE",
    default="",
    help="Node that gets the restored volumes and the service (default: their home). If the home "
    "is down, this computer tries it, and stops its writers.",
)
allow_empty_option = click.option(
    "--allow-empty",
    metavar="VOLUME",
    multiple=True,
    help="Replace this volume even if the backup leaves it empty.",
)
machine_is_off_option = click.option(
    "--machine-is-off",
    "is_off",
    is_flag=True,
    help="State that the old home is switched off, if this computer cannot reach it either.",
)
old_host_option = click.option(
    "--old-host",
    metavar="HOST",
    default="",
    help="Where to try a silent home, such as ssh://root@203.0.113.3 (default: the hosts of "
    "SHOAL_HOST, and with SSH, the node's name and addresses).",
)


def old_home_query(old_host: str, *, is_off: bool) -> dict[str, object]:
    """Return the parameters with which the leader repeats these two flags in its advice."""
    given = {"machineIsOff": is_off, "oldHost": old_host}
    return {name: value for name, value in given.items() if value}


def stop_silent_homes(
    client: Client, query: dict[str, object], old_host: str, *, is_off: bool
) -> list[str]:
    """See to it that no silent home of the restore `query` writes any more. Return their ids."""
    from cli.machines import old_machine

    try:
        homes = client.call("GET", "/shoal/backups/silent-homes", query=query, patient=True)
    except ApiError as error:
        if not is_unknown_api_path(error):
            raise
        if query["to"]:
            click.echo(
                "Warning: the leader is older than release 0.6.0, so the old home is not tried. If "
                "it is down, make sure that it is switched off.",
                err=True,
            )
        return []
    daemons = [old_machine.find_daemon(client, home, old_host) for home in homes]
    for home, daemon in zip(homes, daemons, strict=True):
        old_machine.show_volumes(home["Volumes"])
        if daemon is None and not is_off:
            raise old_machine.unknown_state_error(home)
    for home, daemon in zip(homes, daemons, strict=True):
        if daemon is not None:
            old_machine.stop_writers(daemon, home)
    return [home["NodeID"] for home in homes]


def reject_empty_value(ctx: click.Context, param: click.Parameter, value: str | None) -> str:
    """Refuse an empty value, as of an unset variable: the daemon would restore another backup."""
    if value is not None and not value.strip():
        raise click.BadParameter("it is empty; give a value, or leave the option out", ctx, param)
    return value or ""


@click.command()
@click.option(
    "--from",
    "source",
    metavar="NODE",
    default="",
    help="Node that has the volume; needed if several nodes have a volume of this name.",
)
@detach_option
@click.argument("name")
@click.argument("node")
@pass_client
def move(client: Client, source: str, detach: bool, name: str, node: str) -> None:
    """Move a volume, and the service that uses it, to a node.

    The service's other volumes move, too. The service is stopped while the files are copied and
    checked, and then starts on NODE, which is their home from then on. If anything fails before
    that, or you press Ctrl-C, the service starts again on its old node. Repeat the command to try
    again. The old node keeps its copy under another name until you remove it.

    The move goes on if the connection is lost. The same command then follows it again.
    """
    query: dict[str, object] = {"to": node, "from": source}
    VolumeMoveWatcher(client, name, "move").start(
        "POST", f"/shoal/volumes/{name}/move", query, detach=detach
    )


@click.command()
@click.option(
    "--version",
    default="latest",
    callback=reject_empty_value,
    show_default=True,
    help=(
        "Version to restore, such as the id of a snapshot; the restore command gets it "
        "as $SHOAL_BACKUP_VERSION."
    ),
)
@to_option
@machine_is_off_option
@old_host_option
@allow_empty_option
@detach_option
@click.argument("service")
@pass_client
def restore(
    client: Client,
    version: str,
    to: str,
    is_off: bool,
    old_host: str,
    allow_empty: tuple[str, ...],
    detach: bool,
    service: str,
) -> None:
    """Restore a service's volumes with its own backup job.

    The service is stopped, and its backup program fills new volumes. Then the service starts with
    these. If anything fails, or you press Ctrl-C, the service starts again with its old volumes.
    After a successful restore, the old volumes stay under other names until you remove them.

    The restore goes on if the connection is lost; `shoal volume wait` then follows it again.

    The label shoal.backup.by of the service contains the name of the job with the backup program.
    Without that label, this is `shoal backup restore`. SERVICE may also be a volume or a stack.
    """
    query: dict[str, object] = {"version": version, "to": to, "allowEmpty": list(allow_empty)}
    query |= old_home_query(old_host, is_off=is_off)
    asked = query | {"name": service, "job": True}
    query["stopped"] = stop_silent_homes(client, asked, old_host, is_off=is_off)
    path = f"/shoal/services/{service}/restore"
    VolumeMoveWatcher(client, service, "restore").start("POST", path, query, detach=detach)


@click.command()
@click.argument("name")
@pass_client
def wait(client: Client, name: str) -> None:
    """Follow a move or restore, or show how the last one has ended.

    NAME is a volume, a service or a stack. The exit code is 0 if it has succeeded. Ctrl-C only
    ends this command.
    """
    VolumeMoveWatcher(client, name).wait()


@click.command()
@click.argument("name")
@pass_client
def cancel(client: Client, name: str) -> None:
    """Cancel a move or restore.

    NAME is a volume or a service, which starts again with its old files. If the move or restore
    has failed already, `shoal why` stops reporting that.
    """
    click.echo(client.delete(operation_api_path(name))["Message"])


@click.command("set-home")
@click.option(
    "--from",
    "source",
    metavar="NODE",
    default="",
    help="Current home; needed if services have volumes of this name on different nodes.",
)
@click.option(
    "--copy",
    "copies",
    metavar="COPY",
    multiple=True,
    help="Files that a move or restore has set aside on NODE, such as data.before-restore.",
)
@click.argument("name")
@click.argument("node")
@pass_client
def set_home(client: Client, source: str, copies: tuple[str, ...], name: str, node: str) -> None:
    """Let services use the copy of a volume that a node has.

    This also applies to the other volumes of these services. Nothing is copied or deleted. Tasks
    that have the volume on another node are replaced.

    If NODE only has a copy that a move or restore has set aside, or with --copy, that copy gets the
    volume's name again, which undoes the move or restore. Files that NODE has under this name are
    set aside in turn. The present home may be down.
    """
    # A leader of an earlier release would ignore `copy`, so that has a route of its own.
    method, last = ("POST", "return") if copies else ("PUT", "home")
    query: dict[str, object] = {"node": node, "from": source, "copy": list(copies)}
    path = f"/shoal/volumes/{name}/{last}"
    if not VolumeMoveWatcher(client, name, "switch").start(method, path, query, detach=False):
        click.echo(name)
