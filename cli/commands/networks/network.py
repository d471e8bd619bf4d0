"""Implements `shoal network`, which manages networks."""

from ipaddress import ip_network
from typing import Any

import click

from cli.client.client import Client
from cli.commands.host.prune import networks as prune
from cli.flags import flag_types
from cli.flags.network import build_endpoint_config
from cli.output import format as fmt
from cli.output.command_helpers import (
    for_each_ref,
    inspect_each,
    list_options,
    pass_client,
    template_option,
)


@click.group()
def network() -> None:
    """Create, show, connect and remove networks."""


@network.command()
@click.option(
    "-d",
    "--driver",
    help=(
        "Kind of network: overlay connects all nodes of the cluster; bridge, macvlan "
        "and ipvlan exist on this node only (default: overlay; with --config-only, "
        "--config-from or --scope local: bridge)."
    ),
)
@click.option(
    "--ipv4/--no-ipv4", default=None, help="Whether containers get IPv4 addresses (default: yes)."
)
@click.option("--ipv6", is_flag=True, help="Give containers IPv6 addresses, too.")
@click.option(
    "--subnet",
    multiple=True,
    metavar="CIDR",
    help="Address range of the network, such as 10.9.0.0/24 (default: a free one).",
)
@click.option(
    "--gateway",
    multiple=True,
    metavar="ADDR",
    help="Address of the gateway in the subnet (default: the first one).",
)
@click.option(
    "--ip-range",
    multiple=True,
    metavar="CIDR",
    help="Part of the subnet from which containers get their addresses (default: all of it).",
)
@click.option(
    "--aux-address",
    multiple=True,
    metavar="NAME=ADDR",
    help="Address in the subnet that no container may get, such as that of a printer.",
)
@click.option("--internal", is_flag=True, help="Do not route traffic out of this network.")
@click.option(
    "--attachable",
    is_flag=True,
    help="Let containers that do not belong to a service connect, too.",
)
@click.option(
    "--ingress",
    is_flag=True,
    help="Create the network for published ports again, after it was removed.",
)
@click.option(
    "--scope",
    metavar="local|swarm",
    help="Where the network exists: on this node (local), or in the whole cluster (swarm).",
)
@click.option(
    "--config-only",
    is_flag=True,
    help="Create no network; only save these settings for --config-from.",
)
@click.option(
    "--config-from",
    metavar="NETWORK",
    help="Use the settings that --config-only saved under this name.",
)
@click.option("--ipam-driver", default="default", hidden=True)  # the daemon refuses other drivers
@click.option("--ipam-opt", multiple=True, hidden=True)
@click.option(
    "-o", "--opt", multiple=True, metavar="NAME=VALUE", help="Set an option of the driver."
)
@click.option("--label", multiple=True, metavar="NAME=VALUE", help="Set a label of the network.")
@click.argument("name")
@pass_client
def create(
    client: Client,
    /,
    driver: str | None,
    ipv4: bool | None,
    ipv6: bool,
    subnet: tuple[str, ...],
    gateway: tuple[str, ...],
    ip_range: tuple[str, ...],
    aux_address: tuple[str, ...],
    internal: bool,
    attachable: bool,
    ingress: bool,
    scope: str | None,
    config_only: bool,
    config_from: str | None,
    ipam_driver: str,
    ipam_opt: tuple[str, ...],
    opt: tuple[str, ...],
    label: tuple[str, ...],
    name: str,
) -> None:
    """Create a network."""
    ranges: list[dict[str, Any]] = [{"Subnet": text} for text in subnet]
    for option, field, texts in (
        ("--gateway", "Gateway", gateway),
        ("--ip-range", "IPRange", ip_range),
    ):
        for text in texts:
            entry = _around(ranges, option, text)
            if field in entry:
                raise click.UsageError(
                    f"{option} {entry[field]} and {text} are both in the subnet {entry['Subnet']}; "
                    "give only one for each subnet"
                )
            entry[field] = text
    for key, text in flag_types.parse_key_values(aux_address, "--aux-address").items():
        _around(ranges, "--aux-address", text).setdefault("AuxiliaryAddresses", {})[key] = text
    is_on_node = config_only or config_from or scope == "local"  # which no overlay can be
    answer = client.post(
        "/networks/create",
        {
            "Name": name,
            "Driver": driver or ("bridge" if is_on_node else "overlay"),
            "CheckDuplicate": True,
            "Internal": internal,
            "Attachable": attachable,
            "Ingress": ingress,
            "EnableIPv4": ipv4,
            "EnableIPv6": ipv6,
            "Scope": scope or "",
            "ConfigOnly": config_only,
            "ConfigFrom": {"Network": config_from} if config_from else None,
            "IPAM": {
                "Driver": ipam_driver,
                "Config": ranges,
                "Options": flag_types.parse_key_values(ipam_opt, "--ipam-opt") or None,
            },
            "Options": flag_types.parse_key_values(opt, "--opt"),
            "Labels": flag_types.parse_key_values(label, "--label"),
        },
    )
    if answer.get("Warning"):
        click.echo(f"WARNING: {answer['Warning']}", err=True)
    click.echo(answer["Id"])


def _around(ranges: list[dict[str, Any]], option: str, text: str) -> dict[str, Any]:
    """Return the entry of `ranges` whose subnet contains the address or range `text`.

    Raises UsageError.
    """
    try:
        wanted = ip_network(text, strict=False)
        for entry in ranges:
            subnet = ip_network(entry["Subnet"], strict=False)
            if subnet.overlaps(wanted) and subnet.prefixlen <= wanted.prefixlen:
                return entry
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    raise click.UsageError(f"{option} {text} is in no --subnet; add the --subnet that contains it")


@network.command("ls")
@click.option("--no-trunc", is_flag=True, help="Show ids in full.")
@list_options
@pass_client
def list_networks(
    client: Client, no_trunc: bool, wanted: tuple[str, ...], quiet: bool, output: str
) -> None:
    """List the networks of the cluster and of this node."""
    networks: list[dict[str, Any]] = client.get(
        "/networks", filters=flag_types.parse_filters(wanted)
    )
    networks.sort(key=lambda item: item["Name"])
    shown = str if no_trunc else fmt.short_id
    rows = [(shown(item["Id"]), item["Name"], item["Driver"], item["Scope"]) for item in networks]
    fmt.show_list(
        ("NETWORK ID", "NAME", "DRIVER", "SCOPE"), rows, networks, quiet=quiet, output=output
    )


@network.command()
@template_option
@click.option(
    "-v", "--verbose", is_flag=True, help="Show the services on the network and their tasks, too."
)
@click.argument("networks", nargs=-1, required=True)
@pass_client
def inspect(client: Client, output: str, verbose: bool, networks: tuple[str, ...]) -> None:
    """Show all details of networks."""
    inspect_each(networks, lambda ref: client.get(f"/networks/{ref}", verbose=verbose), output)


@network.command("rm")
@click.option("-f", "--force", is_flag=True, help="Ignore networks that do not exist.")
@click.argument("networks", nargs=-1, required=True)
@pass_client
def remove(client: Client, force: bool, networks: tuple[str, ...]) -> None:
    """Remove networks that no container or service uses."""
    for_each_ref(networks, lambda ref: client.delete(f"/networks/{ref}"), may_lack=force)


@network.command()
@click.option(
    "--ip",
    "address",
    metavar="ADDR",
    help="IPv4 address of the container on this network (default: a free one).",
)
@click.option(
    "--ip6",
    "address6",
    metavar="ADDR",
    help="IPv6 address of the container on this network (default: a free one).",
)
@click.option(
    "--alias",
    multiple=True,
    metavar="NAME",
    help="Another name by which containers on this network can reach this one.",
)
@click.option(
    "--link",
    multiple=True,
    metavar="CONTAINER[:NAME]",
    help="Another container, and the name by which this one can reach it.",
)
@click.option(
    "--driver-opt",
    multiple=True,
    metavar="NAME=VALUE",
    help="Set an option of the network's driver for this container.",
)
@click.option(
    "--gw-priority",
    type=int,
    default=0,
    help="The network with the highest number provides the default route (default: 0).",
)
@click.argument("ref", metavar="NETWORK")
@click.argument("container")
@pass_client
def connect(
    client: Client,
    address: str | None,
    address6: str | None,
    alias: tuple[str, ...],
    link: tuple[str, ...],
    driver_opt: tuple[str, ...],
    gw_priority: int,
    ref: str,
    container: str,
) -> None:
    """Connect a container to a network, even while it runs."""
    point = build_endpoint_config((address, address6), alias, link, gw_priority)
    point["DriverOpts"] = flag_types.parse_key_values(driver_opt, "--driver-opt")
    client.post(f"/networks/{ref}/connect", {"Container": container, "EndpointConfig": point})


@network.command()
@click.option(
    "-f",
    "--force",
    is_flag=True,
    help="Also disconnect a container whose node is down, and free its address.",
)
@click.argument("ref", metavar="NETWORK")
@click.argument("container")
@pass_client
def disconnect(client: Client, force: bool, ref: str, container: str) -> None:
    """Disconnect a container from a network, even while it runs."""
    client.post(f"/networks/{ref}/disconnect", {"Container": container, "Force": force})


network.add_command(prune)
