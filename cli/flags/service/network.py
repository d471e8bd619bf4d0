"""Flags for the networks, published ports and name resolution of a service."""

import re
from ipaddress import ip_address

import click

from cli.flags import flag_types
from cli.flags.service.flag_builders import (
    CONTAINER,
    FlagGroup,
    field_flag,
    label_flag,
    list_flag,
    repeatable_flag,
)
from common.model import extension_labels

_DNS = (*CONTAINER, "DNSConfig")


def _is_address(text: str) -> bool:
    try:
        ip_address(text)
    except ValueError:
        return False
    return True


def _server(text: str) -> str:
    if not _is_address(text):
        raise click.BadParameter(f"{text!r} is not an IP address", param_hint="--dns")
    return text


def _host(text: str) -> str:
    """Return NAME:ADDR or NAME=ADDR as a line of /etc/hosts."""
    name, _, address = re.sub("^([^:=]*)=", r"\1:", text).partition(":")
    address = address.strip("[]")
    if name.split() != [name] or not (address == "host-gateway" or _is_address(address)):
        raise click.BadParameter(f"{text!r}: write NAME:ADDR, as db:10.0.0.1", param_hint="--host")
    return f"{address} {name}"


def _host_names(line: str) -> tuple[str, ...]:
    address, *names = line.split()
    forms = (address, f"[{address}]")
    return (*(f"{name}{sign}{form}" for name in names for sign in ":=" for form in forms), *names)


NETWORK = FlagGroup(
    "Network",
    (
        repeatable_flag("publish", "PUBLISHED:TARGET", "TARGET[/PROTOCOL]",
                "Open port PUBLISHED on all nodes, and forward it to port TARGET of the tasks.",
                "Stop publishing port TARGET of the tasks.",
                short=("-p",)),
        label_flag("--publish-at", extension_labels.PUBLISH_AT, multiple=True,
              metavar="ADDRESS[/BITS]",
              help="Open published ports only at node addresses in this range (default: all)."),
        list_flag("network", ("TaskTemplate", "Networks"), "NAME", "NAME",
               "Connect the tasks to this network.", "Disconnect the tasks from this network.",
               read=flag_types.parse_network, names=lambda item: (item["Target"],)),
        field_flag("--endpoint-mode", path=("EndpointSpec", "Mode"),
                type=click.Choice(["vip", "dnsrr"]),
                help="What the service's name resolves to: one virtual address (vip), or the "
                     "addresses of all tasks (dnsrr). Default: vip."),
        list_flag("host", (*CONTAINER, "Hosts"), "NAME:ADDR", "NAME[:ADDR]",
               "Add a name to /etc/hosts of the tasks.", "Remove a name from /etc/hosts.",
               read=_host, names=_host_names),
        list_flag("dns", (*_DNS, "Nameservers"), "ADDR", "ADDR",
               "Resolve names outside the cluster with this DNS server (default: the node's).",
               "Stop using this DNS server.", read=_server),
        list_flag("dns-search", (*_DNS, "Search"), "DOMAIN", "DOMAIN",
               "Look for short names in this domain, too.",
               "Stop looking for short names in this domain."),
        list_flag("dns-option", (*_DNS, "Options"), "OPTION", "OPTION",
               "Set an option of resolv.conf, such as ndots:2.",
               "Remove an option of resolv.conf."),
    ),
)  # fmt: skip
