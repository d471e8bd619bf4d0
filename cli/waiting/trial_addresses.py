"""Prints at which addresses of this computer the ports and routes of the trial cluster answer."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import click

from cli.client import trial_control
from cli.client.client import Client
from cli.client.errors import CliError
from common import trial_cluster
from common.model.proxy_network import PORTS, PROXY

Port = Mapping[str, Any]

# By the container's port. A request would tell more, but databases count it as an attack.
_SCHEMES = dict.fromkeys((80, 3000, 8000, 8080), "http") | dict.fromkeys((443, 8443), "https")


def fetch_trial_ports(client: Client) -> list[Port]:
    """Open and return the ports of the trial cluster. Any other cluster has none."""
    if client.host != trial_cluster.host():
        return []
    try:
        status = trial_control.ask("status")
    except (CliError, OSError) as error:  # the deployment itself has worked
        click.echo(f"WARNING: the ports on this computer cannot be shown: {error}", err=True)
        return []
    return status["Ports"] if status else []


def show_ports(ports: Iterable[Port], *, err: bool = False) -> None:
    for port in ports:
        click.echo(_describe(port), err=err)


def _describe(port: Port) -> str:
    name = f"{port['Owner']}: port {port['Port']}"
    if "Error" in port:
        return f"WARNING: {name}/{port['Protocol']} is not open on this computer: {port['Error']}"
    if port["Protocol"] != "tcp":
        return f"{name} is at {port['Protocol']}://127.0.0.1:{port['LocalPort']}"
    if port["Owner"] == PROXY:  # the proxy needs a route's host name in the URL
        scheme = "https" if port["Port"] == PORTS[1] else "http"
        return f"routes are at {route_url(scheme, 'HOST', [port])}"
    known = _SCHEMES.get(port.get("TargetPort", port["Port"]))  # a supervisor of 0.8.0 names none
    return f"{name} is at {f'{known}://' if known else ''}127.0.0.1:{port['LocalPort']}"


def route_url(scheme: str, name: str, ports: Sequence[Port]) -> str:
    """Return the URL of the route HOST[/PATH]. `ports` are those of a trial cluster, or empty."""
    published = PORTS[1] if scheme == "https" else PORTS[0]
    for port in ports:
        if (port["Owner"], port["Port"]) == (PROXY, published) and "LocalPort" in port:
            host, slash, path = name.partition("/")
            if host.rpartition(".")[2] != "localhost":
                host += trial_cluster.ROUTE_SUFFIX
            return f"{scheme}://{host}:{port['LocalPort']}{slash}{path}"
    return f"{scheme}://{name}"
