"""Shows lists of tasks, for services and for nodes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import click

from cli.client.client import Client
from cli.client.errors import ApiError
from cli.client.status_reasons import task_reason_code
from cli.flags.option_groups import combine_options
from cli.flags.resolve_image import short_image_name
from cli.output import format as fmt
from cli.output.command_helpers import list_options
from common.reason_codes import Reason

if TYPE_CHECKING:
    from cli.client.api_types import Task

_HEADINGS = ("ID", "NAME", "IMAGE", "NODE", "DESIRED STATE", "CURRENT STATE", "ERROR", "PORTS")
_ON_ITS_NODE = ("assigned", "accepted", "preparing", "ready", "starting", "running")
_HEALTH = {
    Reason.HEALTHY: "healthy",
    Reason.FAILING_CHECK: "unhealthy",
    Reason.NEVER_HEALTHY: "unhealthy",
    Reason.CHECK_IGNORED: "ignored",
    Reason.RESTARTING: "starting",
}
_ERROR_WIDTH = 400  # number of characters of an error to show without --no-trunc


# --filter, and the options of `show_tasks`.
task_list_options = combine_options(
    list_options,
    click.option(
        "--no-resolve", is_flag=True, help="Show ids of services and nodes instead of names."
    ),
    click.option("--no-trunc", is_flag=True, help="Show ids and errors in full."),
)


def show_tasks(
    client: Client,
    tasks: list[Task],
    *,
    quiet: bool,
    output: str,
    no_trunc: bool = False,
    no_resolve: bool = False,
    service_ports: Mapping[str, str] | None = None,
) -> None:
    """Print a list of tasks, grouped by slot.

    The newest task of a slot comes first. The slot's earlier tasks are indented below it.
    With `service_ports`, the ports on all nodes by service id, the list has these and the health.
    """
    services, nodes = {}, {}
    found = _all(client, "/nodes")
    if not no_resolve:
        services = {item["ID"]: item["Spec"]["Name"] for item in _all(client, "/services")}
        nodes = {item["ID"]: item.get("Description", {}).get("Hostname", "") for item in found}
    down = {item["ID"] for item in found if item.get("Status", {}).get("State") == "down"}
    tasks.sort(key=lambda task: task["CreatedAt"], reverse=True)
    tasks.sort(key=lambda task: _sort_key(task, services, nodes))
    rows, above = [], ""
    for task in tasks:
        name = _slot_name(task, services, nodes)
        shown = f" \\_ {name}" if name == above and output.startswith("table") else name
        rows.append(_row(task, shown, nodes, down, no_trunc))
        above = name
    headings: tuple[str, ...] = _HEADINGS
    objects: list[Any] = list(tasks)
    if service_ports is not None:
        headings += ("HEALTH",)
        for place, task in enumerate(tasks):
            *cells, own_ports = rows[place]
            health, published = "", ""
            if task["Status"]["State"] in ("starting", "running") and task["NodeID"] not in down:
                health = _health(task)
                published = ", ".join(filter(None, (service_ports[task["ServiceID"]], own_ports)))
            # In templates, .Ports keeps Docker's meaning.
            rows[place] = (*cells, published if output == "table" else own_ports, health)
            objects[place] = {**task, "Health": health, "Published": published}
    fmt.show_list(headings, rows, objects, quiet=quiet, output=output, whole=no_trunc)


def _health(task: Task) -> str:
    """Return the health of a started task, or "" if it runs without a check."""
    otherwise = "starting" if task["Status"]["State"] == "starting" else ""
    return _HEALTH.get(task_reason_code(task), otherwise)


def task_slot(task: Task) -> int:
    """Return the number of a task's slot, or 0 if the service is global.

    The first slot has the number 1. For replicated jobs, the API counts slots from 0, as in Docker,
    so this adds 1.
    """
    number = int(task.get("Slot", 0))
    return number + 1 if "Slot" in task and "JobIteration" in task else number


def _all(client: Client, path: str) -> list[Any]:
    try:
        return list(client.get(path))
    except ApiError:
        return []  # the list shows ids instead of names


def _sort_key(task: Task, services: dict[str, str], nodes: dict[str, str]) -> tuple[str, int, str]:
    """Return the service, slot and node by which a list of tasks is sorted.

    The node is "" except for the tasks of a global service, which have no slots.
    """
    number = task_slot(task)
    node_id = task.get("NodeID", "")
    node = "" if number else nodes.get(node_id, node_id)
    return services.get(task.get("ServiceID", ""), task.get("ServiceID", "")), number, node


def _slot_name(task: Task, services: dict[str, str], nodes: dict[str, str]) -> str:
    service = services.get(task.get("ServiceID", ""), task.get("ServiceID", ""))
    return f"{service}.{task_slot(task) or task.get('NodeID', '')}"


def _row(
    task: Task, name: str, nodes: dict[str, str], down: set[str], whole: bool
) -> tuple[str, ...]:
    status = task["Status"]
    node_id = task.get("NodeID", "")
    image = task["Spec"].get("ContainerSpec", {}).get("Image", "")
    error = status.get("Err", "") or (
        status.get("Message", "") if status["State"] == "pending" else ""
    )
    if not error and node_id in down and status["State"] in _ON_ITS_NODE:
        error = "node is down"  # `status` is the last state that the node reported
    if len(error) > _ERROR_WIDTH and not whole:
        error = error[: _ERROR_WIDTH - 1] + "…"
    ports = (status.get("PortStatus") or {}).get("Ports", [])
    return (
        task["ID"] if whole else fmt.short_id(task["ID"]),
        name,
        image if whole else short_image_name(image),
        nodes.get(node_id) or node_id,
        fmt.capitalize_state(task["DesiredState"]),
        f"{fmt.capitalize_state(status['State'])} {fmt.time_since(status['Timestamp'])} ago",
        error,
        ",".join(
            f"{port.get('HostIp') or '*'}:{port['PublishedPort']}->{port['TargetPort']}"
            f"/{port['Protocol']}"
            for port in ports
        ),
    )
