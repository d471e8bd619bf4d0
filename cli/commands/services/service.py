"""Implements `shoal service`, which manages the services of the cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from cli.client.client import Client
from cli.commands.lazy_loading import LazyCommands
from cli.flags import flag_types
from cli.flags.resolve_image import short_image_name
from cli.flags.service.mode import mode_name
from cli.output import format as fmt
from cli.output.command_helpers import (
    for_each_ref,
    list_options,
    pass_client,
)

if TYPE_CHECKING:
    from cli.client.api_types import Service

_ELSEWHERE = {
    **dict.fromkeys(("create", "update", "rollback", "scale"), "services.service_create_update"),
    **dict.fromkeys(("ps", "inspect", "logs", "history"), "services.service_show"),
    "exec": "services.service_exec:exec_in_service",
    "rebalance": "services.rebalance:rebalance_services",
    "refresh": "services.service_refresh:refresh_services",
}


@click.group(commands=LazyCommands("service", _ELSEWHERE))
def service() -> None:
    """Create, show, change and remove services."""


@service.command("ls")
@list_options
@pass_client
def list_services(client: Client, wanted: tuple[str, ...], quiet: bool, output: str) -> None:
    """List the services of the cluster."""
    services = client.get("/services", filters=flag_types.parse_filters(wanted), status=True)
    show_services(services, quiet=quiet, output=output)


def show_services(services: list[Service], *, quiet: bool, output: str) -> None:
    """Print services, sorted by name. They must include the field `ServiceStatus`."""
    services.sort(key=lambda item: item["Spec"]["Name"])
    headings = ("ID", "NAME", "MODE", "REPLICAS", "IMAGE", "PORTS")
    rows = [_row(item) for item in services]
    fmt.show_list(headings, rows, services, quiet=quiet, output=output)


@service.command("rm")
@click.argument("services", nargs=-1, required=True)
@pass_client
def remove(client: Client, services: tuple[str, ...]) -> None:
    """Remove services, and stop their tasks."""
    for_each_ref(services, lambda ref: client.delete(f"/services/{ref}"))


def format_replicas(item: Service) -> str:
    """Return the numbers of running and wanted tasks as text. For a job, add the completed ones."""
    status = item.get("ServiceStatus") or {}
    desired = status.get("DesiredTasks", 0)
    text = f"{status.get('RunningTasks', 0)}/{desired}"
    if "StoppedAt" in item:
        return f"{text} (stopped)"
    mode = item["Spec"]["Mode"]
    if not mode_name(mode).endswith("-job"):
        return text
    completed = status.get("CompletedTasks", 0)
    total = mode.get("ReplicatedJob", {}).get("TotalCompletions", desired + completed)
    return f"{text} ({completed}/{total} completed)"


def format_ports(ports: list[tuple[int, int, str]]) -> str:
    """Show (published, target, protocol) as Docker does: consecutive ports form one range."""
    runs: list[list[tuple[int, int, str]]] = []
    for published, target, protocol in ports:
        if not runs or runs[-1][-1] != (published - 1, target - 1, protocol):
            runs.append([])
        runs[-1].append((published, target, protocol))
    texts = []
    for run in runs:
        published, target, protocol = run[0]
        more = len(run) - 1
        if more:
            texts.append(f"*:{published}-{published + more}->{target}-{target + more}/{protocol}")
        else:
            texts.append(f"*:{published}->{target}/{protocol}")
    return ", ".join(texts)


def ingress_ports(service: Service) -> str:
    """Return the ports that a service publishes on all nodes."""
    return format_ports(
        [
            (port.get("PublishedPort", 0), port.get("TargetPort", 0), port["Protocol"])
            for port in (service.get("Endpoint") or {}).get("Ports") or ()
            if port["PublishMode"] == "ingress"
        ]
    )


def _row(item: Service) -> tuple[str, ...]:
    return (
        fmt.short_id(item["ID"]),
        item["Spec"]["Name"],
        mode_name(item["Spec"]["Mode"]),
        format_replicas(item),
        short_image_name(item["Spec"]["TaskTemplate"].get("ContainerSpec", {}).get("Image", "")),
        ingress_ports(item),
    )
