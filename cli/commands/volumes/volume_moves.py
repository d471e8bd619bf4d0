"""Implements `shoal volume move`, `restore` and `set-home`, which give services other files."""

import click

from cli.client.client import Client
from cli.output.command_helpers import pass_client
from cli.waiting.volume_move import VolumeMoveWatcher, operation_api_path

detach_option = click.option(
    "-d", "--detach", is_flag=True, help="Return when it has begun; see `shoal volume wait`."
)
to_option = click.option(
    "--to",
    metavar="NODE",
    default="",
    help="Node that gets the restored volumes and the service (default: their home). The home may "
    "be down.",
)
allow_empty_option = click.option(
    "--allow-empty",
    metavar="VOLUME",
    multiple=True,
    help="Replace this volume even if the backup leaves it empty.",
)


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
@allow_empty_option
@detach_option
@click.argument("service")
@pass_client
def restore(
    client: Client, version: str, to: str, allow_empty: tuple[str, ...], detach: bool, service: str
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
