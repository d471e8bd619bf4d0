"""Implements `shoal top`, which shows nodes, services, tasks and their resource use."""

from __future__ import annotations

import os
import shutil
import sys
import time
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from cli.client.client import Client
from cli.client.errors import ApiError, CliError, MalformedResponse
from cli.commands.containers.container_stats import top as container_top
from cli.commands.services.service import format_replicas
from cli.flags.flag_types import DURATION
from cli.flags.resolve_image import short_image_name
from cli.output import format as fmt
from cli.output.fit_table import strip_internal_registry
from cli.output.full_screen import Screen, alternate_screen
from cli.output.views.tasks import task_slot
from cli.waiting.drain import GONE

if TYPE_CHECKING:
    from cli.client.api_types import Node, Service, Task

PERIOD_NS = 2 * fmt.SECOND_NS
# Seconds between the first requests. The managers know the CPU use only after several requests.
_FIRST_S = 1.0
_NODES = (
    "NODE",
    "STATUS",
    "AVAILABILITY",
    "TASKS",
    "CPU",
    "TASK MEMORY",
    "TOTAL MEMORY",
    "FREE MEMORY",
)
_SERVICES = ("SERVICE", "TASKS", "CPU", "MEMORY", "IMAGE", "UPDATE")
_TASKS = ("TASK", "NODE", "STATE", "CPU", "MEMORY", "SINCE", "ERROR")
_KEYS = "q: quit   c, m, n: tasks by CPU, memory, name"


class ClusterState(NamedTuple):
    """The state of the cluster at one moment, in the API's form.

    `usage` is the resource use of tasks, by their ids. `free_memory` is what tasks can still get,
    by node id.
    """

    nodes: list[Node]
    services: list[Service]
    tasks: list[Task]
    usage: dict[str, dict[str, Any]]
    free_memory: dict[str, int]


@click.command(context_settings={"allow_interspersed_args": False})
@click.option(
    "-n",
    "--interval",
    type=DURATION,
    default=PERIOD_NS,
    metavar="DURATION",
    help="Time between two updates of the screen (default: 2s).",
)
@click.argument("container", required=False)
@click.argument("ps_options", metavar="[PS OPTIONS]", nargs=-1, type=click.UNPROCESSED)
@click.pass_context
def top(
    ctx: click.Context, interval: int, container: str | None, ps_options: tuple[str, ...]
) -> None:
    """Show tasks, their resource use, and running updates.

    The screen is updated until you press q; in a pipe, the list is printed once. With CONTAINER,
    show the processes of that container.
    """
    client: Client = ctx.obj
    if container is not None:
        ctx.invoke(container_top, ref=container, ps_options=ps_options)
        return
    if not (sys.stdin.isatty() and sys.stdout.isatty()):
        for _ in range(2):
            fetch_cluster_state(client)
            time.sleep(_FIRST_S)
        click.echo("\n".join(render_view(fetch_cluster_state(client), "name")))
        return
    with alternate_screen() as terminal:
        _watch(client, terminal, max(interval, fmt.SECOND_NS // 5) / fmt.SECOND_NS)


def fetch_cluster_state(client: Client) -> ClusterState:
    """Return the present state of the cluster. Raises CliError, OSError and MalformedResponse."""
    # The desired state of a job's task is complete, both while it runs and afterwards.
    tasks = client.get("/tasks", filters={"desired-state": ["running", "ready", "complete"]})
    return ClusterState(
        nodes=client.get("/nodes"),
        services=client.get("/services", status=True),
        tasks=[
            task
            for task in tasks
            if task["DesiredState"] != "complete" or task["Status"]["State"] not in GONE
        ],
        usage=client.get("/shoal/usage"),
        free_memory=_fetch_free_memory(client),
    )


def _fetch_free_memory(client: Client) -> dict[str, int]:
    try:
        resources = client.get("/shoal/node-resources")
    except ApiError as error:
        if error.status not in (403, 404, 409):  # a manager before 0.6.0 lacks the route
            raise
        return {}
    return {id: left["FreeMemoryBytes"] for id, left in resources.items()}


def render_view(
    state: ClusterState, order: str, *, width: int = 0, colours: bool = False
) -> list[str]:
    """Return the whole view as lines.

    `order` says how to sort the tasks: "cpu", "memory" or "name". `width` is the number of columns
    of the terminal (0: no limit).
    """
    nodes, services, tasks, usage, free_memory = state
    hosts = {node["ID"]: _hostname(node) for node in nodes}
    names = {service["ID"]: service["Spec"]["Name"] for service in services}
    ready = sum(node["Status"]["State"] == "ready" for node in nodes)
    running = [task for task in tasks if task["Status"]["State"] == "running"]
    head = (
        f"{ready} of {len(nodes)} nodes ready, {fmt.pluralize(len(services), 'service')}, "
        f"{len(running)} of {len(tasks)} tasks running"
    )
    node_rows = [
        (
            hosts[node["ID"]],
            fmt.capitalize_state(node["Status"]["State"]),
            fmt.capitalize_state(node["Spec"]["Availability"]),
            len(own := [task for task in running if task.get("NodeID") == node["ID"]]),
            *_used(own, usage),
            _total_memory(node),
            fmt.human_size_binary(free_memory[node["ID"]]) if node["ID"] in free_memory else "-",
        )
        for node in sorted(nodes, key=_hostname)
    ]
    service_rows = [
        _service_row(service, running, usage)
        for service in sorted(services, key=lambda item: str(item["Spec"]["Name"]))
    ]
    task_rows = [
        _task_row(task, names, hosts, usage) for task in _sorted(tasks, order, usage, names)
    ]
    text = [head]
    for headings, rows in ((_NODES, node_rows), (_SERVICES, service_rows), (_TASKS, task_rows)):
        table = fmt.terminal_table(headings, rows, width, colours=colours)
        text += ["", *table.split("\n")]
    return text


def _service_row(
    service: Service, running: list[Task], usage: dict[str, dict[str, Any]]
) -> tuple[object, ...]:
    spec = service["Spec"]
    own = [task for task in running if task.get("ServiceID") == service["ID"]]
    status = service.get("UpdateStatus") or {}
    state = status.get("State", "")
    update = "" if state in ("completed", "rollback_completed") else state.replace("_", " ")
    if update and update != "updating":  # add the reason why the update was paused or rolled back
        update += f": {status.get('Message', '')}"
    image = short_image_name(spec["TaskTemplate"].get("ContainerSpec", {}).get("Image", ""))
    return (
        spec["Name"],
        format_replicas(service),
        *_used(own, usage),
        strip_internal_registry(image),
        update,
    )


def _task_row(
    task: Task,
    names: dict[str, str],
    hosts: dict[str, str],
    usage: dict[str, dict[str, Any]],
) -> tuple[object, ...]:
    status = task["Status"]
    return (
        _task_name(task, names, hosts),
        hosts.get(task.get("NodeID", ""), "-"),
        fmt.capitalize_state(status["State"]),
        *_used([task], usage),
        fmt.time_since(status["Timestamp"]),
        status.get("Err", ""),
    )


def _task_name(task: Task, names: dict[str, str], hosts: dict[str, str]) -> str:
    service = names.get(task.get("ServiceID", ""), "?")
    return f"{service}.{task_slot(task) or hosts.get(task.get('NodeID', ''), '?')}"


def _sorted(
    tasks: list[Task],
    order: str,
    usage: dict[str, dict[str, Any]],
    names: dict[str, str],
) -> list[Task]:
    """Return the tasks, sorted by `order`.

    Tasks that do not run come first, because a small screen cuts off the end.
    """

    def weight(figure: dict[str, Any]) -> float:
        return {"cpu": figure.get("CPUs") or 0, "memory": _memory(figure)}.get(order, 0)

    return sorted(
        tasks,
        key=lambda task: (
            task["Status"]["State"] == "running",
            -weight(usage.get(task["ID"], {})),
            names.get(task.get("ServiceID", ""), ""),
            task.get("Slot", 0),
        ),
    )


def _used(tasks: list[Task], usage: dict[str, dict[str, Any]]) -> tuple[str, str]:
    """Return the total CPU and memory use of tasks as text, with dashes for unknown values."""
    figures = [usage[task["ID"]] for task in tasks if task["ID"] in usage]
    cpus = [figure["CPUs"] for figure in figures if figure["CPUs"] is not None]
    if not figures:
        return "-", "-"
    memory = fmt.human_size_binary(sum(map(_memory, figures)))
    return (f"{100 * sum(cpus):.1f}%" if cpus else "-"), memory


def _memory(figure: dict[str, Any]) -> int:
    """Return the bytes of a task with its swap, of which leaders before 0.9.0 say nothing."""
    return int(figure.get("MemoryBytes", 0) + figure.get("SwapBytes", 0))


def _total_memory(node: Node) -> str:
    size = node.get("Description", {}).get("Resources", {}).get("MemoryBytes")
    return fmt.human_size_binary(size) if size else "-"


def _hostname(node: Node) -> str:
    return str(node.get("Description", {}).get("Hostname") or node["ID"])


def _watch(client: Client, terminal: Screen, interval_s: float) -> None:
    order, trouble = "cpu", ""
    # An error here ends the command: there is nothing to show yet.
    state = fetch_cluster_state(client)
    due = time.monotonic() + min(interval_s, _FIRST_S)
    while True:
        width = shutil.get_terminal_size().columns
        colours = "NO_COLOR" not in os.environ
        text = render_view(state, order, width=width, colours=colours)
        terminal.draw(text, fmt.replace_control_chars(trouble) or _KEYS)
        match terminal.read_key(max(due - time.monotonic(), 0)):
            case "q" | "Q" | "\x1b":
                return
            case "c" | "m" | "n" as key:
                order = {"c": "cpu", "m": "memory", "n": "name"}[key]
        if time.monotonic() < due:
            continue
        if trouble or client.was_stale:
            client.fail_over()
            client.was_stale = False
        try:
            state, trouble = fetch_cluster_state(client), ""
        except ApiError as error:
            # 503: the cluster cannot answer now, for example while the managers elect a leader
            if error.status != 503:
                raise
            trouble = str(error)
        except (CliError, OSError, MalformedResponse) as error:
            trouble = str(error) or type(error).__name__
        due = time.monotonic() + interval_s
