"""Prints the lists of `shoal backup ls`."""

import shutil
from collections.abc import Sequence
from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import CliError, MalformedResponse
from cli.output import format as fmt
from cli.output.timestamps import parse_api_time
from cli.output.word_wrap import wrap_text

_REPOSITORY = "/repository"


def try_fetch_overview(client: Client) -> dict[str, Any]:
    """Return the state of the backups for a command that also works without it, or {}."""
    if client.was_stale:  # the request would wait for a leader
        return {}
    try:
        return dict(client.get("/shoal/backups"))
    except (CliError, MalformedResponse, OSError):  # such as a role that is too low
        return {}
    finally:
        client.was_stale = False  # the command's own result is up to date


def show_overview(found: dict[str, Any], output: str) -> None:
    """Print the last backup and check of everything, and then what has no backup.

    In JSON and templates, each of both kinds is an object, and `IsCovered` tells them apart.
    """
    covered, uncovered = found.get("Covered", []), found.get("Uncovered", [])
    headings = ("NAME", "NODE", "LAST BACKUP", "SIZE", "LAST CHECK", "ERROR")
    rows = [_row(one) for one in covered]
    if output != "table":
        rows += [(one["Name"], "", "never", "-", "never", one["Reason"]) for one in uncovered]
        objects = [one | {"IsCovered": True} for one in covered]
        objects += [one | {"IsCovered": False} for one in uncovered]
        fmt.show_list(headings, rows, objects, quiet=False, output=output)
        return
    if found.get("Address"):
        upcoming = parse_api_time(found.get("NextAt", ""))
        when = f"; next at {upcoming.astimezone():%Y-%m-%d %H:%M %Z}" if upcoming else ""
        print_indented(f"Repository: {found['Address']}")
        print_indented(f"Schedule:   {found['Schedule']}{when}")
        for item in covered:
            if seconds := item.get("IntervalSeconds"):
                count, unit = (seconds, "s") if seconds % 60 else (seconds // 60, "m")
                print_indented(f"{item['Name']} also every {count}{unit}", " " * 12)
        print_indented(f"Keep:       {found['Keep']}")
        if found.get("IsDrill"):
            print_indented("This cluster is a drill, so it makes no backups.")
        elif found.get("IsRecovering"):
            print_indented("No backups are made until the restored cluster has its volumes again.")
        click.echo()
        fmt.show_list(headings, rows, covered, quiet=False, output=output)
    else:
        print_indented(
            "Backups are not enabled. To enable them: shoal backup enable ADDRESS --kit FILE"
        )
    show_not_backed_up(uncovered)


def show_not_backed_up(uncovered: Sequence[dict[str, Any]]) -> None:
    if uncovered:
        click.echo("\nNot covered:")
    for one in uncovered:
        users = f" (of {fmt.truncated_list(one['Services'], 3)})" if one["Services"] else ""
        print_indented(f"{one['Name']}{users}: {one['Reason']}", "  ", "    ")


def _row(covered: dict[str, Any]) -> tuple[str, ...]:
    status = covered.get("Status", {})
    titles = {"Error": "backup failed", "CheckError": "check failed", "Warning": "warning"}
    if is_repository := covered["Name"] == _REPOSITORY:
        titles["Error"] = "removal of old versions failed"
    remarks = [f"{title}: {status[key]}" for key, title in titles.items() if status.get(key)]
    if caveat := status.get("CheckResult", "").partition("warning: ")[2]:
        remarks.append(f"last check: {caveat}")
    return (
        covered["Name"],
        covered.get("Node", "-"),
        "-" if is_repository else format_age(status.get("MadeAt")),
        fmt.human_size(status.get("Size", 0))
        if status.get("MadeAt") and not is_repository
        else "-",
        format_age(status.get("CheckedAt")),
        "; ".join(remarks),
    )


def format_age(moment: str | None) -> str:
    return f"{fmt.time_since(moment)} ago" if moment else "never"


def show_snapshots(snapshots: Sequence[dict[str, Any]], output: str) -> None:
    """Print the versions in the repository. A version is the time of its backup."""
    from common.model.backups import backup_version

    rows = [
        (
            one["Name"],
            backup_version(moment) if (moment := parse_api_time(one["MadeAt"])) else "",
            format_age(one["MadeAt"]) + (", by another cluster" if one.get("IsForeign") else ""),
            fmt.human_size(one["Size"]),
            one["ID"][:8],  # as restic shows it
        )
        for one in snapshots
    ]
    headings = ("NAME", "VERSION", "CREATED", "SIZE", "SNAPSHOT")
    fmt.show_list(headings, rows, snapshots, quiet=False, output=output)


def print_indented(text: str, first: str = "", indent: str = "  ") -> None:
    """Print `text` in lines that fit the terminal."""
    width = min(shutil.get_terminal_size().columns, 100)
    click.echo("\n".join(wrap_text(fmt.replace_control_chars(text), width, first, indent)))
