"""Implements `shoal volume move`, `restore` and `set-home`, which give services other files."""

import click

from cli.daemon.client import Client
from cli.output.command import pass_client
from cli.output.volume_move import show_move


@click.command()
@click.option(
    "--from",
    "source",
    metavar="NODE",
    default="",
    help="Node that has the volume; needed if several nodes have a volume of this name.",
)
@click.argument("name")
@click.argument("node")
@pass_client
def move(client: Client, source: str, name: str, node: str) -> None:
    """Move a volume, and the service that uses it, to a node.

    The service's other volumes move, too. The service is stopped while the files are copied and
    checked, and then starts on NODE, which is their home from then on. If anything fails before
    that, or you press Ctrl-C, the service starts again on its old node. Repeat the command to try
    again. The old node keeps its copy under another name until you remove it.
    """
    query: dict[str, object] = {"to": node, "from": source}
    path = f"/shoal/volumes/{name}/move"
    show_move(client.objects("POST", path, body=b"", query=query))


@click.command()
@click.option(
    "--version",
    default="latest",
    show_default=True,
    help=(
        "Version to restore, such as the id of a snapshot; the restore command gets it "
        "as $SHOAL_BACKUP_VERSION."
    ),
)
@click.option(
    "--to",
    metavar="NODE",
    default="",
    help="Node that gets the restored volumes and the service (default: their home). The home may "
    "be down.",
)
@click.argument("service")
@pass_client
def restore(client: Client, version: str, to: str, service: str) -> None:
    """Restore the volumes of a service from its backup.

    The service is stopped, and its backup program fills new volumes. Then the service starts with
    these. If anything fails, or you press Ctrl-C, the service starts again with its old volumes.
    After a successful restore, the old volumes stay under other names until you remove them.

    The label shoal.backup.by of the service contains the name of the job with the backup program.
    """
    query: dict[str, object] = {"version": version, "to": to}
    show_move(client.objects("POST", f"/shoal/services/{service}/restore", body=b"", query=query))


@click.command("set-home")
@click.option(
    "--from",
    "source",
    metavar="NODE",
    default="",
    help="Present home; needed if services have volumes of this name on different nodes.",
)
@click.argument("name")
@click.argument("node")
@pass_client
def set_home(client: Client, source: str, name: str, node: str) -> None:
    """Let services use the copy of a volume that a node has.

    This also applies to the other volumes of these services. Nothing is copied or deleted. Tasks
    that have the volume on another node are replaced.
    """
    query: dict[str, object] = {"node": node, "from": source}
    client.call("PUT", f"/shoal/volumes/{name}/home", query=query)
    click.echo(name)
