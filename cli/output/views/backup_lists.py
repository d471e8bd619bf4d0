"""Prints the lists of `shoal backup ls`."""

import shutil
from collections.abc import Sequence
from typing import Any

import click

from cli.daemon.client import Client
from cli.daemon.errors import CliError, HttpError
from cli.output import format as fmt
from cli.output.times import moment_of
from cli.output.wrap import wrapped

_REPOSITORY = "/repository"


def try_overview(client: Client) -> dict[str, Any]:
    """Return the state of the backups for a command that also works without it, or {}."""
    if client.was_stale:  # the request would wait for a leader
        return {}
    try:
        return dict(client.get("/shoal/backups"))
    except (CliError, HttpError, OSError):  # such as an earlier release, or no leader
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
        fmt.show(headings, rows, objects, quiet=False, output=output)
        return
    if found.get("Address"):
        upcoming = moment_of(found.get("NextAt", ""))
        when = f"; next at {upcoming.astimezone():%Y-%m-%d %H:%M %Z}" if upcoming else ""
        say(f"Repository: {found['Address']}")
        say(f"Schedule:   {found['Schedule']}{when}")
        say(f"Keep:       {found['Keep']}")
        if found.get("IsDrill"):
            say("This cluster is a drill, so it makes no backups.")
        elif found.get("IsRecovering"):
            say("No backups are made until the restored cluster has its volumes again.")
        click.echo()
        fmt.show(headings, rows, covered, quiet=False, output=output)
    else:
        say("Backups are not enabled. To enable them: shoal backup enable ADDRESS --kit FILE")
    show_uncovered(uncovered)


def show_uncovered(uncovered: Sequence[dict[str, Any]]) -> None:
    if uncovered:
        click.echo("\nNot covered:")
    for one in uncovered:
        users = f" (of {fmt.listed(one['Services'], 3)})" if one["Services"] else ""
        say(f"{one['Name']}{users}: {one['Reason']}", "  ", "    ")


def _row(covered: dict[str, Any]) -> tuple[str, ...]:
    status = covered.get("Status", {})
    titles = {"Error": "backup failed", "CheckError": "check failed", "Warning": "warning"}
    if is_repository := covered["Name"] == _REPOSITORY:
        titles["Error"] = "removal of old versions failed"
    return (
        covered["Name"],
        covered.get("Node", "-"),
        "-" if is_repository else age(status.get("MadeAt")),
        fmt.size(status.get("Size", 0)) if status.get("MadeAt") and not is_repository else "-",
        age(status.get("CheckedAt")),
        "; ".join(f"{title}: {status[key]}" for key, title in titles.items() if status.get(key)),
    )


def age(moment: str | None) -> str:
    return f"{fmt.ago(moment)} ago" if moment else "never"


def show_versions(snapshots: Sequence[dict[str, Any]], output: str) -> None:
    """Print the versions in the repository. A version is the time of its backup."""
    from common.model.backups import version_of

    rows = [
        (
            one["Name"],
            version_of(moment) if (moment := moment_of(one["MadeAt"])) else "",
            age(one["MadeAt"]) + (", by another cluster" if one.get("IsForeign") else ""),
            fmt.size(one["Size"]),
            one["ID"][:8],  # as restic shows it
        )
        for one in snapshots
    ]
    headings = ("NAME", "VERSION", "CREATED", "SIZE", "SNAPSHOT")
    fmt.show(headings, rows, snapshots, quiet=False, output=output)


def say(text: str, first: str = "", indent: str = "  ") -> None:
    """Print `text` in lines that fit the terminal."""
    width = min(shutil.get_terminal_size().columns, 100)
    click.echo("\n".join(wrapped(fmt.printable(text), width, first, indent)))
