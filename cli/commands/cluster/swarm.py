"""Implements `shoal swarm`, which creates, joins, changes and leaves a cluster."""

import contextlib
import sys
from http import HTTPStatus
from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import ApiError, CliError
from cli.commands.cluster.swarm_backup import (
    backup,
    backup_key,
    ensure_backup_key,
    print_backup_hint,
    restore,
)
from cli.commands.cluster.swarm_ca import ca
from cli.flags.flag_types import read_pem
from cli.flags.node_options import node_options
from cli.flags.option_groups import GroupedCommand, option_group
from cli.flags.swarm_settings import apply_settings, settings
from cli.output.command_helpers import pass_client
from cli.output.views import force_new_cluster as recovery


@click.group()
def swarm() -> None:
    """Create, join, change and leave a cluster."""


swarm.add_command(ca)
swarm.add_command(backup)
swarm.add_command(backup_key)
swarm.add_command(restore)


@swarm.command(cls=GroupedCommand)
@option_group("This node", node_options)
@click.option(
    "--default-addr-pool",
    multiple=True,
    metavar="CIDR",
    help=(
        "Address range from which overlay networks get their subnets; repeatable "
        "(default: 10.0.0.0/8)."
    ),
)
@click.option(
    "--default-addr-pool-mask-length",
    type=int,
    default=24,
    show_default=True,
    help="Prefix length of the subnet of each overlay network.",
)
@click.option(
    "--data-path-port",
    type=int,
    default=0,
    help="UDP port for overlay network traffic (default: 4789).",
)
@click.option(
    "--force-new-cluster",
    is_flag=True,
    help=(
        "Continue the cluster with this node as its only manager, because the others "
        "are permanently lost."
    ),
)
@click.option(
    "--dry-run",
    is_flag=True,
    help="With --force-new-cluster: change nothing; show what would be lost.",
)
@click.option(
    "--autolock",
    is_flag=True,
    help="Lock managers when they restart, until `shoal swarm unlock` gets the unlock key.",
)
@click.option(
    "--ca-cert",
    metavar="FILE",
    help="PEM file with the root certificate of the cluster (default: a new one).",
)
@click.option("--ca-key", metavar="FILE", help="PEM file with the private key of --ca-cert.")
@option_group("Settings of the cluster, which `shoal swarm update` can change", settings)
@pass_client
def init(
    client: Client,
    /,
    advertise_addr: str,
    listen_addr: str,
    data_path_addr: str,
    availability: str,
    default_addr_pool: tuple[str, ...],
    default_addr_pool_mask_length: int,
    data_path_port: int,
    force_new_cluster: bool,
    dry_run: bool,
    autolock: bool,
    ca_cert: str | None,
    ca_key: str | None,
    **given: Any,
) -> None:
    """Create a cluster with this node as its first manager."""
    if dry_run and not force_new_cluster:
        raise click.UsageError("--dry-run needs --force-new-cluster, too")
    # If this node has no cluster to continue, the API would create a new one, as in Docker. So make
    # a dry run first, which fails in this case. The dry run also fails with a conflict, for example
    # if the Raft log is corrupt. Ignore conflicts, because the real request can still succeed.
    if force_new_cluster:
        try:
            found = client.post("/swarm/init", {"ForceNewCluster": True}, dryRun=True)
        except ApiError as error:
            if dry_run or error.status != HTTPStatus.CONFLICT:
                raise
    if dry_run:
        click.echo(recovery.describe_dry_run(found))
        return
    spec: dict[str, Any] = {}
    apply_settings(spec, given)
    for name, file, flag in (("Cert", ca_cert, "--ca-cert"), ("Key", ca_key, "--ca-key")):
        if file:
            spec.setdefault("CAConfig", {})[f"SigningCA{name}"] = read_pem(file, flag)
    if force_new_cluster and spec:
        raise click.UsageError(
            "--force-new-cluster keeps the cluster's settings; "
            "change them afterwards with `shoal swarm update`"
        )
    node_id = client.post(
        "/swarm/init",
        {
            "ForceNewCluster": force_new_cluster,
            "ListenAddr": listen_addr,
            "AdvertiseAddr": advertise_addr,
            "DataPathAddr": data_path_addr,
            "Availability": availability,
            "DefaultAddrPool": list(default_addr_pool),
            "SubnetSize": default_addr_pool_mask_length,
            "DataPathPort": data_path_port,
            "AutoLockManagers": autolock,
            "Spec": spec,
        },
    )
    if force_new_cluster:
        click.echo(f"This node ({node_id}) continues as the only manager, with all that it had.\n")
    else:
        click.echo(f"Swarm initialized: current node ({node_id}) is now a manager.\n")
    click.echo("To add a worker to this swarm, run the following command on it:\n")
    click.echo(f"{_join_command(client, 'Worker')}\n")
    click.echo("To add a manager, run: shoal swarm join-token manager")
    if not (advertise_addr or data_path_addr or force_new_cluster):
        _name_other_addresses(client.get(f"/nodes/{node_id}"))
    if given["backup"] not in (None, "0"):
        click.echo()
        print_backup_hint(client)
    if autolock:
        click.echo()
        _show_unlock_key(client)


@swarm.command()
@click.option(
    "--token",
    default="",
    help="Secret token; `shoal swarm join-token worker` or `... manager` shows it.",
)
@node_options
@click.argument("remote", metavar="HOST:PORT", nargs=-1)
@pass_client
def join(
    client: Client,
    token: str,
    advertise_addr: str,
    listen_addr: str,
    data_path_addr: str,
    availability: str,
    remote: tuple[str, ...],
) -> None:
    """Add this node to a cluster.

    HOST:PORT is the address of a manager of that cluster. `shoal swarm join-token` shows the
    complete command with the token.
    """
    tokens = [word for word in remote if word.startswith("SWMTKN-")]
    if tokens:
        raise click.UsageError("write --token before the token")
    if not token or not remote:
        missing = "the address of a manager" if token else "the token (--token)"
        raise click.UsageError(
            f"{missing} is missing. This shows the whole command on a manager: "
            "shoal swarm join-token worker"
        )
    answer = client.post(
        "/swarm/join",
        {
            "ListenAddr": listen_addr,
            "AdvertiseAddr": advertise_addr,
            "DataPathAddr": data_path_addr,
            "Availability": availability,
            "RemoteAddrs": list(remote),
            "JoinToken": token,
        },
    )
    manager = client.get("/info")["Swarm"]["ControlAvailable"]
    click.echo(f"This node joined a swarm as a {'manager' if manager else 'worker'}.")
    for warning in (answer or {}).get("Warnings", ()):
        click.echo(f"Warning: {warning}", err=True)


@swarm.command("join-token")
@click.option(
    "--rotate",
    is_flag=True,
    help="Create a new token; new nodes can no longer join with the old one.",
)
@click.option("-q", "--quiet", is_flag=True, help="Print only the token.")
@click.argument("role", type=click.Choice(["worker", "manager"]))
@pass_client
def join_token(client: Client, rotate: bool, quiet: bool, role: str) -> None:
    """Show the command that adds a worker or a manager."""
    if rotate:
        found = client.get("/swarm")
        client.post(
            "/swarm/update",
            found["Spec"],
            version=found["Version"]["Index"],
            **{f"rotate{role.capitalize()}Token": True},
        )
        if not quiet:
            click.echo(f"Successfully rotated {role} join token.\n")
    if quiet:
        click.echo(client.get("/swarm")["JoinTokens"][role.capitalize()])
        return
    command = _join_command(client, role.capitalize())
    click.echo(f"To add a {role} to this swarm, run the following command:\n\n{command}\n")


@swarm.command()
@click.option(
    "-f",
    "--force",
    is_flag=True,
    help=(
        "Leave even if this node is a manager. If it is the last one, the cluster's state is lost."
    ),
)
@pass_client
def leave(client: Client, force: bool) -> None:
    """Remove this node from its cluster.

    The node's tasks are stopped, and other nodes replace them. Its volumes stay on this machine,
    and services that need them wait.
    """
    from cli.output.views.local_volumes import warn_before_leave

    client.require_shoal_daemon()
    with contextlib.suppress(ApiError):  # a node has to be able to leave a broken cluster
        if client.get("/info")["Swarm"]["LocalNodeState"] != "inactive":
            warn_before_leave(client)
    # The answer waits for the stop grace periods of the tasks.
    client.call("POST", "/swarm/leave", query={"force": force}, patient=True)
    click.echo("Node left the swarm.")


@swarm.command()
@click.option(
    "--autolock",
    type=bool,
    is_flag=False,
    flag_value=True,
    default=None,
    metavar="true|false",
    help="Lock managers when they restart, until `shoal swarm unlock` gets the unlock key.",
)
@settings
@pass_client
def update(client: Client, /, autolock: bool | None, **given: Any) -> None:
    """Change the settings of the cluster.

    Options that you do not give stay as they are.
    """
    if not apply_settings({}, given) and autolock is None:
        raise click.UsageError("no setting is given; `shoal swarm update --help` lists them")
    keeps_backups = given["backup"] not in (None, "0")
    if keeps_backups:  # managers need the key for their first scheduled backup
        ensure_backup_key(client)
    found = client.get("/swarm")
    spec = found["Spec"]
    was_locked = spec["EncryptionConfig"]["AutoLockManagers"]
    apply_settings(spec, given)
    if autolock is not None:
        spec["EncryptionConfig"]["AutoLockManagers"] = autolock
    client.post("/swarm/update", spec, version=found["Version"]["Index"])
    click.echo("Swarm updated.")
    if keeps_backups:
        print_backup_hint(client)
    if autolock and not was_locked:
        _show_unlock_key(client)


@swarm.command("unlock-key")
@click.option(
    "--rotate", is_flag=True, help="Create a new unlock key; the old one no longer works."
)
@click.option("-q", "--quiet", is_flag=True, help="Print only the key.")
@pass_client
def unlock_key(client: Client, rotate: bool, quiet: bool) -> None:
    """Show the key that unlocks managers after a restart."""
    if rotate:
        found = client.get("/swarm")
        version = found["Version"]["Index"]
        client.post("/swarm/update", found["Spec"], version=version, rotateManagerUnlockKey=True)
        if not quiet:
            click.echo("Successfully rotated manager unlock key.\n")
    if quiet:
        click.echo(_unlock_key(client))
    else:
        _show_unlock_key(client)


@swarm.command()
@pass_client
def unlock(client: Client) -> None:
    """Unlock this manager after a restart.

    Asks for the key on a terminal, or else reads it from standard input.
    """
    state = client.get("/info")["Swarm"]["LocalNodeState"]
    if state == "inactive":
        raise CliError("this node is not part of a swarm; run this on the locked manager")
    if state != "locked":
        raise CliError("swarm is not locked")
    if sys.stdin.isatty():
        key = click.prompt("Enter unlock key", hide_input=True, err=True)
    else:
        key = sys.stdin.readline()
    client.post("/swarm/unlock", {"UnlockKey": key.strip()})


def _unlock_key(client: Client) -> str:
    key: str = client.get("/swarm/unlockkey")["UnlockKey"]
    if not key:
        raise CliError("no unlock key is set: `shoal swarm update --autolock=true` sets one")
    return key


def _show_unlock_key(client: Client) -> None:
    click.echo(
        "To unlock a manager after it restarts, run `shoal swarm unlock` on it and give this "
        f"key:\n\n    {_unlock_key(client)}\n\n"
        "Keep the key in a password manager: without it the manager cannot be started again."
    )


def _name_other_addresses(node: dict[str, Any]) -> None:
    """Say so if the daemon had a choice: the default route need not lead to the other machines."""
    taken = node["ManagerStatus"]["Addr"].rpartition(":")[0]
    own = node.get("Description", {}).get("Addresses4", ())
    if taken in own and (others := [address for address in own if address != taken]):
        click.echo(
            f"\nNote: this node advertises {taken}, and not {', '.join(others)}. If the other "
            "machines reach it only at another address, set advertise_addr in "
            "/etc/shoal/shoald.toml, and run: systemctl reload shoald",
            err=True,
        )


def _join_command(client: Client, role: str) -> str:
    token = client.get("/swarm")["JoinTokens"][role]
    node = client.get(f"/nodes/{client.get('/info')['Swarm']['NodeID']}")
    address = node["ManagerStatus"]["Addr"]
    return f"    shoal swarm join --token {token} {address}"
