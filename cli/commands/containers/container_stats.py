"""Implements `shoal container stats` and `top`, and `shoal system df`."""

import json
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import ApiError
from cli.output import format as fmt
from cli.output.closed_stdio import exit_on_broken_pipe
from cli.output.command_helpers import CONTAINER, output_option, pass_client
from cli.output.sanitize_terminal import print_unfiltered

_KINDS = {
    "Images": "ImageUsage",
    "Containers": "ContainerUsage",
    "Volumes": "VolumeUsage",
    "Build cache": "BuildCacheUsage",
    "Logs": "LogUsage",  # Docker's daemon does not measure them
    "Shared images": "SharedImageUsage",
}
_AT_ONCE = 16  # number of containers whose resource use is requested at the same time
_STATS = ("CONTAINER ID", "NAME", "CPU %", "MEM USAGE / LIMIT", "MEM %", "NET I/O", "BLOCK I/O",
          "PIDS")  # fmt: skip


@click.command(context_settings={"allow_interspersed_args": False})
@click.argument("ref", type=CONTAINER, metavar="CONTAINER")
@click.argument("ps_options", metavar="[PS OPTIONS]", nargs=-1, type=click.UNPROCESSED)
@pass_client
def top(client: Client, ref: str, ps_options: tuple[str, ...]) -> None:
    """Show the processes of a container.

    PS OPTIONS choose the columns, such as -o pid,cmd.
    """
    query = {"ps_args": " ".join(ps_options)} if ps_options else {}
    found = client.get(f"/containers/{ref}/top", **query)
    click.echo(fmt.table(found["Titles"], found["Processes"] or []))


@click.command()
@click.option("-a", "--all", "everything", is_flag=True, help="Show stopped containers, too.")
@click.option(
    "--no-stream", is_flag=True, help="Print the statistics once, instead of updating them."
)
@click.option("--no-trunc", is_flag=True, help="Show ids in full.")
@output_option
@click.argument("containers", type=CONTAINER, nargs=-1)
@pass_client
def stats(
    client: Client,
    everything: bool,
    no_stream: bool,
    no_trunc: bool,
    output: str,
    containers: tuple[str, ...],
) -> None:
    """Show CPU, memory, network and disk use of containers.

    Without CONTAINERS, show all running ones.
    """
    live = sys.stdout.isatty() and not no_stream and output == "table"
    exit_on_broken_pipe()
    with ThreadPoolExecutor(_AT_ONCE) as pool:
        while True:
            refs = list(containers) or [
                item["Id"] for item in client.get("/containers/json", all=everything)
            ]
            found = list(pool.map(lambda ref: _figures(client, ref, bool(containers)), refs))
            figures = [item for item in found if item is not None]
            rows = [stats_row(item, whole=no_trunc) for item in figures]
            if live:
                print_unfiltered("\033[H\033[J", nl=False)
            fmt.show_list(_STATS, rows, figures, quiet=False, output=output, whole=no_trunc)
            if no_stream:
                return
            if not refs:  # otherwise, the daemon has measured for a second, so do not wait again
                time.sleep(1)


def _figures(client: Client, ref: str, named: bool) -> dict[str, Any] | None:
    """Return the resource use of a container.

    If the container was removed, return None. But if the user asked for this container (`named`),
    raise ApiError.
    """
    try:
        figures: dict[str, Any] = client.get(f"/containers/{ref}/stats", stream=False)
    except ApiError as error:
        if named or error.status != 404:
            raise
        return None
    return figures


def stats_row(item: dict[str, Any], *, whole: bool = False) -> tuple[str, ...]:
    """Return a container's resource use as a row of `docker stats`.

    The row has dashes if the container does not run.
    """
    identifier = item.get("id", "")
    names = (identifier if whole else fmt.short_id(identifier), item.get("name", "").lstrip("/"))
    memory = item.get("memory_stats") or {}
    if not memory.get("usage"):
        return (*names, *["--"] * 6)
    # Do not count the page cache that the kernel can free at any time. Cgroup versions 1 and 2 have
    # different names for this value.
    details = memory.get("stats") or {}
    cache = details.get("total_inactive_file", details.get("inactive_file", 0))
    used = max(memory["usage"] - cache, 0)
    limit = memory.get("limit") or 0
    networks = (item.get("networks") or {}).values()
    blocks = (item.get("blkio_stats") or {}).get("io_service_bytes_recursive") or []
    return (
        *names,
        f"{cpu_percent(item):.2f}%",
        f"{fmt.human_size_binary(used)} / {fmt.human_size_binary(limit)}",
        f"{100 * used / limit if limit else 0:.2f}%",
        _two(sum(n["rx_bytes"] for n in networks), sum(n["tx_bytes"] for n in networks)),
        _two(*(_bytes(blocks, operation) for operation in ("read", "write"))),
        str((item.get("pids_stats") or {}).get("current", 0)),
    )


def cpu_percent(item: dict[str, Any]) -> float:
    """Return the CPU use between two samples in percent. 100 % is one CPU for the whole time."""
    now, before = item["cpu_stats"], item.get("precpu_stats") or {}
    spent = now["cpu_usage"]["total_usage"] - (before.get("cpu_usage") or {}).get("total_usage", 0)
    passed = now.get("system_cpu_usage", 0) - before.get("system_cpu_usage", 0)
    cpus = now.get("online_cpus") or 1
    return 100 * spent / passed * cpus if passed > 0 and spent > 0 else 0.0


def _two(first: float, second: float) -> str:
    return f"{fmt.human_size(first)} / {fmt.human_size(second)}"


def _bytes(entries: list[dict[str, Any]], operation: str) -> int:
    return sum(entry["value"] for entry in entries if entry["op"].lower() == operation)


@click.command()
@click.option(
    "-v", "--verbose", is_flag=True, help="List each image, container, volume, build step and log."
)
@output_option
@pass_client
def df(client: Client, verbose: bool, output: str) -> None:
    """Show what uses disk space on this node."""
    found = client.call("GET", "/system/df", query={"verbose": verbose or None}, patient=True)
    if output == "json":
        click.echo(json.dumps(found))
        return
    if verbose:
        if output != "table":
            raise click.UsageError("--verbose takes no template: write --format json")
        click.echo("\n\n".join(f"{title}\n{table}" for title, table in df_tables(found).items()))
    else:
        headings = ("TYPE", "TOTAL", "ACTIVE", "SIZE", "RECLAIMABLE")
        fmt.show_list(headings, df_rows(found), [], quiet=False, output=output)
    if output == "table" and "SharedImageUsage" in found:
        click.echo("\nShared images go a day after no rollback needs them, or when space is short.")
    if output == "table" and found.get("Largest"):
        click.echo(f"\nLargest: {found['Largest']}.")


def df_rows(found: dict[str, Any]) -> list[tuple[str, ...]]:
    """Return a row for each kind of object: number, number in use, size, reclaimable size."""
    return [_kind(name, found[usage]) for name, usage in _KINDS.items() if usage in found]


def df_tables(found: dict[str, Any]) -> dict[str, str]:
    """Return a table for each kind of object, which lists every object with its size."""
    tables = {}
    for title, usage in _KINDS.items():
        if usage in found:
            headings, row = _DETAILS[title]
            tables[title] = fmt.table(headings, [row(item) for item in found[usage]["Items"]])
    return tables


_DETAILS: dict[str, tuple[tuple[str, ...], Callable[[dict[str, Any]], tuple[object, ...]]]] = {
    "Images": (
        ("IMAGE ID", "NAMES", "SIZE", "SHARED", "CONTAINERS"),
        lambda item: (
            fmt.short_id(item["Id"]),
            ", ".join(item["RepoTags"] or ["<none>"]),
            fmt.human_size(item["Size"]),
            fmt.human_size(item["SharedSize"]),
            item["Containers"],
        ),
    ),
    "Containers": (
        ("CONTAINER ID", "NAMES", "IMAGE", "SIZE", "STATUS"),
        lambda item: (
            fmt.short_id(item["Id"]),
            ", ".join(name.lstrip("/") for name in item["Names"]),
            item["Image"],
            fmt.human_size(item["SizeRw"]),
            item["Status"],
        ),
    ),
    "Volumes": (
        ("NAME", "SIZE", "CONTAINERS"),
        lambda item: (
            item["Name"],
            fmt.human_size(item["UsageData"]["Size"]),
            item["UsageData"]["RefCount"],
        ),
    ),
    "Build cache": (
        ("ID", "SIZE", "LAST USED", "STEP"),
        lambda item: (
            fmt.short_id(item["ID"]),
            fmt.human_size(item["Size"]),
            f"{fmt.time_since(item['LastUsedAt'])} ago",
            item["Description"],
        ),
    ),
    "Shared images": (
        ("DIGEST", "SIZE"),
        lambda item: (fmt.short_id(item["Id"]), fmt.human_size(item["Size"])),
    ),
    "Logs": (
        ("CONTAINER ID", "NAME", "SIZE"),
        lambda item: (fmt.short_id(item["Id"]), item["Name"], fmt.human_size(item["Size"])),
    ),
}


def _kind(name: str, usage: dict[str, int]) -> tuple[str, ...]:
    free, size = usage["Reclaimable"], usage["TotalSize"]
    share = f" ({100 * free // size}%)" if size else ""
    counts = str(usage["TotalCount"]), str(usage["ActiveCount"])
    return (name, *counts, fmt.human_size(size), f"{fmt.human_size(free)}{share}")
