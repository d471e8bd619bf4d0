"""Implements `shoal volume`, which manages the volumes of this node and of the cluster."""

from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import CliError
from cli.commands.host.prune import volumes as prune
from cli.commands.volumes import volume_copies, volume_moves
from cli.flags import cluster_volume, flag_types
from cli.flags.option_groups import GroupedCommand, option_group
from cli.output import format as fmt
from cli.output.command_helpers import (
    for_each_ref,
    inspect_each,
    list_options,
    output_option,
    pass_client,
    quiet_option,
    template_option,
)
from cli.output.views.backup_lists import format_age, try_fetch_overview


@click.group()
def volume() -> None:
    """Create, show, move, restore and remove volumes."""


@volume.command(cls=GroupedCommand)
@click.option(
    "-d",
    "--driver",
    default="local",
    show_default=True,
    help="Volume driver or storage plugin that creates the volume.",
)
@click.option(
    "-o", "--opt", multiple=True, metavar="NAME=VALUE", help="Set an option of the driver."
)
@click.option("--label", multiple=True, metavar="NAME=VALUE", help="Set a label of the volume.")
@option_group("Cluster volumes", cluster_volume.cluster_options)
@click.argument("name", required=False, default="")
@pass_client
def create(
    client: Client,
    /,
    driver: str,
    opt: tuple[str, ...],
    label: tuple[str, ...],
    name: str,
    **cluster: Any,
) -> None:
    """Create a volume (default name: a random one).

    With --type or another option for cluster volumes, create a cluster volume, which the storage
    plugin of --driver provides to the nodes that need it. A cluster volume needs a NAME.

    If the record of a volume is damaged, create the volume again with the same name. Its files are
    kept.
    """
    request = {
        "Name": name,
        "Driver": driver,
        "DriverOpts": flag_types.parse_key_values(opt, "--opt"),
        "Labels": flag_types.parse_key_values(label, "--label"),
        "ClusterVolumeSpec": cluster_volume.build_spec(cluster),
    }
    click.echo(client.post("/volumes/create", request)["Name"])


@volume.command()
@click.option(
    "--availability",
    type=click.Choice(cluster_volume.AVAILABILITIES),
    required=True,
    help="Allow the volume for all tasks (active), for no new ones (pause), or for none (drain).",
)
@click.argument("name")
@pass_client
def update(client: Client, availability: str, name: str) -> None:
    """Allow or forbid the use of a cluster volume."""
    found = client.get(f"/volumes/{name}").get("ClusterVolume")
    if found is None:
        raise CliError(
            f"volume {name} exists only on this node; only cluster volumes have an availability"
        )
    body = {"Spec": {"Availability": availability}}
    version = found["Version"]["Index"]
    client.call("PUT", f"/volumes/{found['ID']}", body=body, query={"version": version})


@volume.command("ls")
@click.option("--cluster", is_flag=True, help="List only cluster volumes, with their status.")
@click.option(
    "--all-nodes",
    is_flag=True,
    help="List the copies of named volumes on all nodes, with their states, sizes and users.",
)
@list_options
@pass_client
def list_volumes(
    client: Client,
    cluster: bool,
    all_nodes: bool,
    wanted: tuple[str, ...],
    quiet: bool,
    output: str,
) -> None:
    """List the volumes of this node.

    On managers, cluster volumes are listed, too.

    With --all-nodes, the filters are name, node, service, stack and state. STATE is home (services
    run where this copy is), in use (by tasks away from a home), per node, left behind (tasks had to
    go on without it), older, set aside (by a move or restore), lost, mounted (it has
    options or a driver), or unclaimed (no service has its home there). A size with ~ is the last
    one known. Services in parentheses were removed.
    """
    if all_nodes:
        if cluster:
            raise click.UsageError("--cluster and --all-nodes cannot be combined; give one of them")
        volume_copies.show_copies(
            client, flag_types.parse_filters(wanted), quiet=quiet, output=output
        )
        return
    answer = client.get("/volumes", filters=flag_types.parse_filters(wanted))
    for warning in answer.get("Warnings") or ():
        click.echo(f"WARNING: {warning}", err=True)
    found: list[dict[str, Any]] = sorted(answer["Volumes"] or [], key=lambda item: item["Name"])
    if cluster:
        found = [item for item in found if "ClusterVolume" in item]
        rows = [cluster_volume.table_row(item) for item in found]
        fmt.show_list(cluster_volume.HEADINGS, rows, found, quiet=quiet, output=output)
        return
    rows = [(item["Name"], item["Driver"], item["Mountpoint"]) for item in found]
    fmt.show_list(("NAME", "DRIVER", "MOUNTPOINT"), rows, found, quiet=quiet, output=output)


@volume.command()
@template_option
@click.argument("volumes", nargs=-1, required=True)
@pass_client
def inspect(client: Client, output: str, volumes: tuple[str, ...]) -> None:
    """Show all details of volumes."""
    inspect_each(volumes, lambda name: client.get(f"/volumes/{name}"), output)


@volume.command("rm")
@click.option(
    "-f",
    "--force",
    is_flag=True,
    help="Ignore volumes that do not exist, and forget a cluster volume even if it is in use.",
)
@click.option("--node", metavar="NODE", help="Remove the copy on NODE, through any manager.")
@click.option(
    "--all-nodes",
    is_flag=True,
    help="Remove the copies on all nodes, also those that a move or restore has set aside.",
)
@click.argument("volumes", nargs=-1, required=True)
@pass_client
def remove(
    client: Client, force: bool, node: str | None, all_nodes: bool, volumes: tuple[str, ...]
) -> None:
    """Remove unused volumes of a node, and their files.

    With --node or --all-nodes, the containers of ended tasks that have the volume are removed, too.
    Nothing is removed if a service needs the files and is not scaled to 0, if a move holds them, or
    if one of their nodes is down.
    """
    if node is not None and all_nodes:
        raise click.UsageError("--node and --all-nodes cannot be combined; give one of them")
    if node == "":
        raise click.UsageError("--node is empty; give the name or id of a node")
    if node is None and not all_nodes:
        for_each_ref(volumes, lambda name: volume_copies.remove_local(client, name, force=force))
    else:
        for_each_ref(
            volumes, lambda name: volume_copies.remove(client, name, node=node, force=force)
        )


@volume.command()
@output_option
@quiet_option
@pass_client
def homes(client: Client, quiet: bool, output: str) -> None:
    """List the nodes that have the local volumes of services.

    A service with one replica runs where its named volumes are, and so does each replica that has a
    volume of its own. POLICY says what it does if that node cannot take it: wait (home), or start
    without its files (anywhere). Services in parentheses were removed.
    """
    found = client.get("/shoal/volume-homes")
    rows: list[tuple[str, ...]] = [
        (
            home["Volume"],
            home["Service"] if home["ServiceID"] else f"({home['Service'] or 'none'})",
            home["Node"] + ("" if home["NodeState"] == "ready" else f" ({home['NodeState']})"),
            home["Policy"] or "-",
            ", ".join(home["Copies"]) or "-",
        )
        for home in found
    ]
    headings: tuple[str, ...] = ("VOLUME", "SERVICE", "HOME", "POLICY", "OTHER COPIES")
    if output == "table" and not quiet and (backups := try_fetch_overview(client)).get("Address"):
        made = {
            one["Name"]: format_age(one.get("Status", {}).get("MadeAt"))
            for one in backups.get("Covered", ())
        }
        rows = [(*row, made.get(row[0], "-")) for row in rows]
        headings += ("LAST BACKUP",)
    fmt.show_list(headings, rows, found, quiet=quiet, output=output)


_which_home = click.option(
    "--from",
    "source",
    metavar="NODE",
    default="",
    help="Current home; needed if services have volumes of this name on different nodes.",
)


@volume.command()
@_which_home
@click.argument("names", nargs=-1, required=True)
@pass_client
def forget(client: Client, source: str, names: tuple[str, ...]) -> None:
    """Let services start with a new, empty volume.

    Use this if the node with the volume is lost, and you have no backup. Nothing is deleted: if the
    node returns, it still has the files, but does not get the services back.

    After `shoal node recover NODE`, `--from NODE` gives up only the newer files on that node.
    """
    query: dict[str, object] = {"from": source}
    for_each_ref(
        names, lambda name: client.call("DELETE", f"/shoal/volumes/{name}/home", query=query)
    )


volume.add_command(prune)
volume.add_command(volume_moves.move)
volume.add_command(volume_moves.restore)
volume.add_command(volume_moves.set_home)
volume.add_command(volume_moves.wait)
volume.add_command(volume_moves.cancel)
